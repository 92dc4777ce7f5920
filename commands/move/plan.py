"""The calculations of `quorate move`, which copies an etcd or a Quorate cluster into another. Nothing here does I/O.

- `replay` gives the writes that bring changed keys into an etcd with their revisions.
- `misfits` names the keys that are too large for Quorate.
- `differences` compares the finished copy with its source.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Final

from msgspec import Struct

from storage.kv.messages.keys import key_text
from storage.kv.messages.protocol import KEY_BYTES_MAX, TXN_OPS_MAX
from transport.util.text import shortened

BATCH_BYTES_MAX: Final = 256 << 10
"""The most bytes of keys and values in a batch. A single key with a larger value is a batch by itself."""


class EtcdKey(Struct, frozen=True, gc=False):
    """etcd's KeyValue.  Version 0 stands for a key that was deleted."""

    key: bytes
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0


def batches(keys: Iterable[EtcdKey], count_max: int) -> Iterator[list[EtcdKey]]:
    """The keys in their order, in batches that fit a request."""
    batch: list[EtcdKey] = []
    size = 0
    for item in keys:
        cost = len(item.key) + len(item.value)
        if batch and (len(batch) >= count_max or size + cost > BATCH_BYTES_MAX):
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += cost
    if batch:
        yield batch


def replay(
    copied: Mapping[bytes, EtcdKey], changes: Iterable[EtcdKey], revision: int
) -> Iterator[tuple[int, list[EtcdKey]]]:
    """Yield the transactions that make these changes in an etcd, in order, each with the revision that it should get.

    A key that was changed after its creation is put twice, because the queue of a lock goes by the order of creation.
    For example, a key that was created at revision 5 and changed at 9 is put without a value at 5, and with its value
    at 9.

    copied: the keys that the etcd has already.
    revision: the source's revision. A deleted key is deleted at this one, because its change has no revision.
    """
    writes: dict[int, list[EtcdKey]] = defaultdict(list)
    for new in changes:
        old = copied.get(new.key)
        if not new.version:
            if old is not None:
                writes[revision].append(new)
            continue
        if old is None or old.create_revision != new.create_revision:
            if old is not None:  # The key was deleted and created again.
                writes[new.create_revision - 1].append(EtcdKey(new.key))
            if new.create_revision < new.mod_revision:
                writes[new.create_revision].append(EtcdKey(new.key, version=1))
        writes[new.mod_revision].append(new)
    for at in sorted(writes):
        # Each transaction also puts the key that marks an unfinished move (target.py), which takes one operation.
        for batch in batches(writes[at], TXN_OPS_MAX - 1):
            yield at, batch


def misfits(keys: Iterable[EtcdKey], value_bytes_max: int) -> Iterator[str]:
    """The keys that are too large for Quorate, each with the reason."""
    for item in keys:
        if (size := len(key_text(item.key).encode())) > KEY_BYTES_MAX:
            yield f"key {shown(item.key)} has {size:,} bytes as text, but the limit is {KEY_BYTES_MAX:,}"
        elif len(item.value) > value_bytes_max:
            yield f"the value of {shown(item.key)} has {len(item.value):,} bytes, but the limit is {value_bytes_max:,}"


def differences(
    source: Mapping[bytes, EtcdKey], target: Mapping[bytes, EtcdKey], *, may_fall: bool = False
) -> Iterator[str]:
    """Yield a text for each way in which a copy differs from its source: in its keys, values, leases or revisions.

    The copy's revisions may be higher than the source's, but must have the same order. With `may_fall`, which is for
    --renumber, they may also be lower.
    """
    if source == target:
        return
    for key in sorted(target.keys() - source.keys()):
        yield f"{shown(key)} is not in the source"
    revisions = []
    for key, original in source.items():
        copy = target.get(key)
        if copy is None:
            yield f"{shown(key)} is missing"
        elif (copy.value, copy.lease) != (original.value, original.lease):
            yield f"{shown(key)} has a different value or lease"
        elif not may_fall and (
            copy.create_revision < original.create_revision or copy.mod_revision < original.mod_revision
        ):
            yield f"{shown(key)} has a lower revision"
        else:
            revisions += [
                (original.create_revision, copy.create_revision, key),
                (original.mod_revision, copy.mod_revision, key),
            ]
    # Of two revisions that differ in the source, the lower one must also be the lower one in the copy.
    for (first, first_copy, _), (second, second_copy, key) in pairwise(sorted(revisions)):
        if first < second and first_copy >= second_copy:
            yield f"{shown(key)} is out of order"


def has_same_revisions(source: Mapping[bytes, EtcdKey], target: Mapping[bytes, EtcdKey]) -> bool:
    """Whether a copy without `differences` has the same revisions as its source, and not only the same order."""
    return all(
        (original.create_revision, original.mod_revision) == (target[key].create_revision, target[key].mod_revision)
        for key, original in source.items()
    )


def shown(key: bytes) -> str:
    """A key for a message."""
    return shortened(key.decode(errors="backslashreplace"))


def listed(errors: Iterable[str], count_max: int = 10) -> str:
    """The first errors in one line, and how many others there are."""
    found = list(errors)
    return "; ".join(found[:count_max]) + (f"; and {len(found) - count_max:,} more" if len(found) > count_max else "")
