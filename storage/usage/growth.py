"""Counts the memory of the key-value store, and estimates what a command would add to it.

When the store has used up its memory budget, the leader refuses the commands that would make it grow, and lets the
others through (actors/raft/memory/budget.py). For example, a put that replaces a value by a shorter one has a negative
`Growth.added`. The leader asks before it appends a command to the log, so the estimate need not be the same on every
server.

`growth_of` reduces each kind of command, of Quorate's API or of etcd's, to a list of `_Write`s, and compares those with
the present values. It counts uncompressed bytes, as `size_of` does, while `memory_of` counts what is really held.
"""

import zlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Commit, TopicCommit, appended_key
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.restore_protocol import RestoreInstance
from storage.kv.state.deadlines import is_claim
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.pages import LARGE_BYTES
from storage.kv.state.stored_values import is_lock, value_of
from storage.kv.tables.keyed_commits import jobs_error, plain_writes
from storage.kv.tables.topic_commits import with_messages_as_rows

KEY_OVERHEAD_BYTES: Final = 100
LOCK_BYTES_MAX: Final = 1 << 10
"""The key of a lock counts as no growth if its value is at most this long, so that locks work in a full store."""
_SWEEP_BYTES: Final = 200
"""The memory of a large delete in progress, beside the two keys that bound its range."""
_PAGES_PER_PART: Final = 3
"""Restored rows take about so many times the size of their upload, because the store compresses them in small pages,
which works less well than in the upload's large parts."""
_COMPARED_BYTES: Final = 64 << 10
"""So much of the old and of the new values is compressed, to see whether the new ones take more memory."""
_NOISE_BYTES: Final = 32
_NOISE_SHARE: Final = 0.1
"""New values count as larger only if they compress worse by more than this share plus _NOISE_BYTES. Two ordinary
versions of a value differ by that much."""


class Growth(NamedTuple):
    """What one command does to the store's size."""

    added: int
    """The bytes that it adds, less those that it removes. A lock adds none."""
    written: int
    """The bytes of all values that it writes, whatever they replace."""
    is_work: bool = False
    """Whether it belongs to work that is under way: a job sends it under its claim, or all its keys end with a lease.
    A full store lets such commands add a little, so that the work can finish."""
    adds_to_leases: bool = False
    """Whether it grants a lease, or gives a lease to a key that has none. `added` does not show that memory."""


class _Write(NamedTuple):
    key: bytes
    value: bytes | int | None
    """A number adds to a counter, and None deletes."""
    lease: int = 0


def size_of(keys: Keyspace) -> int:
    """The uncompressed bytes of a store's keys, stored values and index entries, with an overhead for each key."""
    return keys.charged_bytes + KEY_OVERHEAD_BYTES * len(keys.stored_values)


def memory_of(keys: Keyspace) -> int:
    """The memory of a store's data: its packed stored values, deadlines, indexes, leases and large deletes in progress.

    Queues, claims and reservations are stored values. The history has its own size, and the sessions count themselves.
    """
    sweeps = sum(_SWEEP_BYTES + len(delete.start) + len(delete.end) for delete in keys.sweeps)
    indexes = keys.indexes.memory() + keys.indexes.long_name_bytes()
    return keys.stored_values.memory() + indexes + keys.leases.memory() + sweeps


def growth_of(command: object, keys: Keyspace) -> Growth:
    """The growth by a decoded command. Of a transaction, the worse branch counts."""
    if isinstance(command, RestoreInstance):
        return Growth(len(command.data), len(command.data))
    # A commit is reduced to plain writes. Messages become rows, and a job with a key also deletes the waiting job that
    # it replaces, so it adds little or nothing. Only sizes matter here, so the revision can be 0.
    if isinstance(command, TopicCommit):
        command = with_messages_as_rows(keys, command)
    if isinstance(command, Commit) and command.jobs and not jobs_error(command):
        command = Commit(counts=command.counts, writes=plain_writes(keys, command, {}, 0))
    branches = _branches(command)
    puts = [write for writes in branches for write in writes if write.value is not None]
    if not puts:
        return Growth(0, 0, adds_to_leases=isinstance(command, kv.Grant | etcd.LeaseGrantRequest))
    # The set makes a write count once, or a command could offset its puts by deleting one key many times.
    added = max(sum(_added(write, keys) for write in set(writes)) for writes in branches)
    written = sum(len(write.value) for write in puts if isinstance(write.value, bytes))
    if added <= 0:
        # Values of the same length can still take more memory, if they compress worse than the old ones.
        added = _added_when_packed(puts, keys) or added
    adds_to_leases = any(write.lease and write.key not in keys.leases.of_key for write in puts)
    return Growth(added, written, _is_of_job(command) or all(write.lease for write in puts), adds_to_leases)


def room_for_restore(begin: RestoreInstance, *, for_quota: bool) -> int:
    """The room that the restore of an instance needs beside its present rows: for the upload, and for the new rows.

    `begin.size` is the uncompressed size of the rows, which a quota counts. `begin.packed_size` is that of the upload.
    """
    in_pages = min(begin.size, _PAGES_PER_PART * begin.packed_size)
    return begin.packed_size + (begin.size if for_quota else in_pages)


def puts_of(command: object) -> Iterator[tuple[bytes, bytes]]:
    """The keys and values that a decoded command may write."""
    return ((key, value) for writes in _branches(command) for key, value, _ in writes if isinstance(value, bytes))


def _added_when_packed(puts: list[_Write], keys: Keyspace) -> int:
    """How much more memory these values take than the ones that they replace, if that is clearly more; else 0."""
    stored_values = ((keys.stored(key), value) for key, value, _ in puts)
    pairs = [(value_of(stored), value) for stored, value in stored_values if stored and isinstance(value, bytes)]
    old = _packed_bytes([old_value for old_value, _ in pairs])
    new = _packed_bytes([new_value for _, new_value in pairs])
    return new - old if new > old * (1 + _NOISE_SHARE) + _NOISE_BYTES else 0


def _packed_bytes(values: list[bytes]) -> int:
    """About how much memory these values take in the store, which compresses all but the large ones."""
    small = b"".join(value for value in values if len(value) < LARGE_BYTES)
    sample = small[:_COMPARED_BYTES]
    packed = len(zlib.compress(sample, 1)) * len(small) // len(sample) if sample else 0
    return packed + sum(map(len, values)) - len(small)


def _added(write: _Write, keys: Keyspace) -> int:
    """The bytes that one write adds, or a negative number for those that it frees."""
    key, value, lease = write
    stored, overhead = keys.stored(key), KEY_OVERHEAD_BYTES + len(key)
    before = overhead + len(value_of(stored)) if stored else 0
    if value is None:
        return -before
    if isinstance(value, int):
        return 0 if stored else overhead  # A counter's few digits do not count.
    if lease and is_lock(key, lease) and len(value) <= LOCK_BYTES_MAX:
        return 0
    return overhead + len(value) - before


def _branches(command: object) -> list[list[_Write]]:
    """The writes of each way that a command can go: two for a transaction, and one for any other command."""
    match command:
        case kv.Txn():
            return [[write for op in ops for write in _writes(op)] for ops in (command.then, command.otherwise)]
        case etcd.TxnRequest():
            both = command.success, command.failure
            return [[write for op in ops for write in _writes(etcd.operation_of(op))] for ops in both]
    return [[*_writes(command)]]


def _writes(command: object) -> Iterator[_Write]:
    match command:
        case kv.Put():
            yield _Write(key_bytes(command.key), command.value, command.lease)
        case kv.PutIf(key=key, value=value) | kv.Cas(key=key, new=value):
            yield _Write(key_bytes(key), value)
        case kv.PutMany():
            yield from map(_Write, map(key_bytes, command.keys), command.values)
        case kv.Delete():
            yield _Write(key_bytes(command.key), None)
        case Commit():
            yield from map(_Write, map(key_bytes, command.writes), command.writes.values())
            for position, (prefix, item) in enumerate(command.appends):
                yield _Write(key_bytes(appended_key(prefix, 0, position)), item)
        case _:
            yield from _etcd_writes(command)


def _etcd_writes(command: object) -> Iterator[_Write]:
    match command:
        case etcd.PutRequest(ignore_value=False):
            yield _Write(command.key, command.value, command.lease)
        case etcd.DeleteRangeRequest(range_end=b""):
            yield _Write(command.key, None)
        case etcd.LoadRequest():
            yield from (_Write(pair.key, pair.value if pair.version else None) for pair in command.kvs)
        case etcd.TxnRequest():
            # Either branch of a nested one may run, so only its puts count.
            for part in etcd.parts_of(command):
                if isinstance(part, etcd.PutRequest):
                    yield from _etcd_writes(part)


def _is_of_job(command: object) -> bool:
    """Whether a job sends this command. Such a command names the key of the job's claim, as a condition or a write."""
    match command:
        case Commit():
            named = [*command.writes, *(start for start, _, _ in command.counts)]
        case kv.Txn():
            named = [compare.key for compare in command.when]
        case _:
            return False
    return any(is_claim(key_bytes(key)) for key in named)
