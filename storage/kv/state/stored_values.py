"""The binary format of a key's value, revisions, lease and deadline.

The store keeps one bytes object for each key, because the garbage collector never looks at bytes. The head of such a
stored value has one of five forms, which are told apart by its first byte:

    first    8 bytes   revision: the key has version 1, so it was created at this revision
    short   13 bytes   0x80, revision, create_revision, version: without a lease, and while each fits into 32 bits
    wide    21 bytes   0x82, the same with revisions of 64 bits, as after a restore; from level 3 on
    full    33 bytes   0x81, revision, create_revision, version, lease
    timed   41 bytes   0x83, the same and the deadline, in milliseconds (deadlines.py); from level 4 on

The form "first" is for a key's first put, and has no marker. Its revision is big-endian and at most REVISION_MAX, so
its first byte is below 0x80. The other forms are little-endian. A timed head begins like a full one, so `_FULL` can
read both. `revision` is that of the key's last change, and `version` counts its puts since it was created.

Level 1 (storage/levels.py) had no versions, and writes the form "first" for every put. At later levels those stored
values simply read as version 1, so they need no rewrite, and all servers agree on the versions.
"""

from collections.abc import Iterable, Sequence
from struct import Struct, error
from typing import Final

from storage.kv.messages.etcd_protocol import KeyValue
from storage.kv.messages.keys import key_text
from storage.kv.messages.protocol import Found
from storage.kv.state.sorted_map import SortedMap

REVISION_MAX: Final = (1 << 62) - 1

_FIRST: Final = Struct(">Q")
_SHORT: Final = Struct("<BIII")
_FULL: Final = Struct("<BQQQq")
_WIDE: Final = Struct("<BQQI")
_TIMED: Final = Struct("<BQQQqQ")
_DEADLINE: Final = Struct("<Q")
_IS_SHORT: Final = 0x80
_IS_FULL: Final = 0x81
_IS_WIDE: Final = 0x82
IS_TIMED: Final = 0x83
_SHORT_MAX: Final = (1 << 32) - 1
_HEAD_BYTES: Final = (_FIRST.size,) * _IS_SHORT + (_SHORT.size, _FULL.size, _WIDE.size, _TIMED.size)
"""The length of a head, indexed by its first byte."""
_READ_REVISION: Final = tuple(Struct(form).unpack_from for form in (">Q",) * _IS_SHORT + ("<xI", "<xQ", "<xQ", "<xQ"))
"""The function that reads the revision in a head, indexed by its first byte."""

first_head = _FIRST.pack
"""The head of a new key without a lease, made of its revision."""


def next_stored(before: bytes | None, revision: int, value: bytes, lease: int = 0, *, wide: bool = False) -> bytes:
    """A key's stored value after a put. It keeps the deadline of `before`, but not its lease.

    wide: whether the cluster's level allows the wide form.
    """
    if before is None:
        if not lease:
            return first_head(revision) + value
        created, version = revision, 0
    elif before[0] == _IS_SHORT:
        _, _, created, version = _SHORT.unpack_from(before)
    elif before[0] == _IS_WIDE:
        _, _, created, version = _WIDE.unpack_from(before)
    elif before[0] == _IS_FULL:
        _, _, created, version, _ = _FULL.unpack_from(before)
    elif before[0] == IS_TIMED:
        _, _, created, version, _, deadline = _TIMED.unpack_from(before)
        return _TIMED.pack(IS_TIMED, revision, created, version + 1, lease, deadline) + value
    else:
        created, version = _FIRST.unpack_from(before)[0], 1
    if not lease:
        try:
            if wide and revision > _SHORT_MAX:
                return _WIDE.pack(_IS_WIDE, revision, created, version + 1) + value
            return _SHORT.pack(_IS_SHORT, revision, created, version + 1) + value
        except error:
            pass  # `struct` has refused a number that is too large for its field, so use the full form.
    return _FULL.pack(_IS_FULL, revision, created, version + 1, lease) + value


def with_deadline(stored: bytes, deadline: int) -> bytes:
    """The same stored value with this deadline; 0: without one."""
    if deadline == deadline_of(stored):
        return stored
    return stored_of(key_value(b"", stored), deadline)


def deadline_of(stored: bytes | None) -> int:
    """When a key ends, in milliseconds since 1970 or as a claim does (deadlines.py); 0 for never, and for no stored
    value."""
    return _DEADLINE.unpack_from(stored, _FULL.size)[0] if stored and stored[0] == IS_TIMED else 0


def deadlines_in(stored_values: Iterable[bytes]) -> list[int]:
    """The deadlines of the stored values that have one."""
    read, offset = _DEADLINE.unpack_from, _FULL.size
    return [read(stored, offset)[0] for stored in stored_values if stored[0] == IS_TIMED]


def put_values(
    stored_values: SortedMap,
    revisions: Sequence[int],
    keys: Sequence[bytes],
    values: Sequence[bytes],
    *,
    wide: bool = False,
) -> tuple[list[bytes | None], list[bytes]]:
    """Give each key its `next_stored`, without a call in the usual cases. Returns the stored values before and after.

    This is the hot path of a batch of puts. `segment_for` gives the dict in which the map wants a key to be set, and
    `grew` afterwards tells the map by how much the values have grown.
    """
    # The usual cases are a new key, and a key whose stored value already has the form that these revisions need.
    first_byte, form = (_IS_WIDE, _WIDE) if wide and revisions[0] > _SHORT_MAX else (_IS_SHORT, _SHORT)
    pack, unpack, segment_for = form.pack, form.unpack_from, stored_values.segment_for
    olds, news = [], []
    segment: dict[bytes, bytes] = {}
    for revision, key, value in zip(revisions, keys, values, strict=True):
        # Keys that are written together are often neighbours, so try the last key's dict before searching the map.
        before = segment.get(key) or (segment := segment_for(key)).get(key)
        if before is None:
            stored = first_head(revision) + value
        elif before[0] == first_byte:
            _, _, created, version = unpack(before)
            try:
                stored = pack(first_byte, revision, created, version + 1) + value
            except error:
                stored = next_stored(before, revision, value, wide=wide)
        else:
            stored = next_stored(before, revision, value, wide=wide)
        segment[key] = stored
        olds.append(before)
        news.append(stored)
    stored_values.grew(sum(map(len, news)) - sum(map(len, filter(None, olds))))
    return olds, news


def stored_of(kv: KeyValue, deadline: int = 0) -> bytes:
    """The stored value of a key from another store."""
    numbers = kv.mod_revision, kv.create_revision, kv.version
    if deadline:
        return _TIMED.pack(IS_TIMED, *numbers, kv.lease, deadline) + kv.value
    if kv.lease or max(numbers) >> 32:
        return _FULL.pack(_IS_FULL, *numbers, kv.lease) + kv.value
    return _SHORT.pack(_IS_SHORT, *numbers) + kv.value


def lease_of(stored: bytes) -> int:
    """The lease that a stored value names; 0 for none."""
    return _FULL.unpack_from(stored)[-1] if stored[0] in (_IS_FULL, IS_TIMED) else 0


def leases_in(keys: Sequence[bytes], stored_values: Sequence[bytes]) -> dict[bytes, int]:
    """The lease of each key whose stored value names one. Raises ValueError unless each key has a stored value."""
    pairs = zip(keys, stored_values, strict=True)
    full = _IS_FULL, IS_TIMED
    return {key: lease for key, stored in pairs if stored[0] in full and (lease := _FULL.unpack_from(stored)[-1])}


def is_lock(key: bytes, lease: int) -> bool:
    """Whether this is the key of a lock or an election: both APIs name it after its lease."""
    return key.endswith((b"/%x" % lease, b"/%016x" % lease))


def is_whole(stored: bytes) -> bool:
    """Whether these bytes, which may come from a damaged file, begin with a complete head of a known form."""
    if stored and stored[0] <= _IS_WIDE:
        return len(stored) >= _HEAD_BYTES[stored[0]]
    # Only the timed form is left. An unknown first byte has the deadline 0, and so fails too.
    return len(stored) >= _TIMED.size and 0 < deadline_of(stored) <= REVISION_MAX


def are_whole(stored_values: Sequence[bytes]) -> bool:
    """Whether each of these has a whole head."""
    if not all(stored_values):
        return False
    # Usually even the shortest stored value is longer than every head, and then none needs a call of its own.
    shortest, forms = min(map(len, stored_values), default=0), {stored[0] for stored in stored_values}
    return all(form <= _IS_WIDE and _HEAD_BYTES[form] <= shortest for form in forms) or all(
        map(is_whole, stored_values)
    )


def value_of(stored: bytes) -> bytes:
    """The value without its head."""
    return stored[_HEAD_BYTES[stored[0]] :]


def revision_of(stored: bytes | None) -> int:
    """The revision of a key's last change, 0 for no stored value."""
    return 0 if stored is None else _READ_REVISION[stored[0]](stored)[0]


def any_revision_between(stored_values: Iterable[bytes], after: int, until: int) -> bool:
    """Whether the last change of one of these stored values was after one revision, and not after another."""
    # Compared as bytes, stored values of the form "first" sort by their revisions, and below all other forms. So one
    # comparison with the head of revision `after + 1` drops the old stored values of that form without decoding them.
    suspects = filter(first_head(max(0, after + 1)).__le__, stored_values)
    return any(after < _READ_REVISION[stored[0]](stored)[0] <= until for stored in suspects)


# The next functions repeat `value_of` and `revision_of`, because a call for each stored value would slow every read
# down.


def rows_of(stored_values: Iterable[bytes | None]) -> list[tuple[bytes | None, int]]:
    """The value and the revision of each stored value; None and 0 for None."""
    return [
        (stored[_HEAD_BYTES[stored[0]] :], _READ_REVISION[stored[0]](stored)[0]) if stored else (None, 0)
        for stored in stored_values
    ]


def text_rows(pairs: Iterable[tuple[bytes, bytes]]) -> list[tuple[str, bytes]]:
    """The text of each key, and the value in its stored value."""
    return [
        (key.decode() if key.isascii() else key_text(key), stored[_HEAD_BYTES[stored[0]] :]) for key, stored in pairs
    ]


def found(key: str, stored: bytes) -> Found:
    """A key and its stored value as Quorate's own API shows them."""
    return Found(key, stored[_HEAD_BYTES[stored[0]] :], _READ_REVISION[stored[0]](stored)[0])


def key_value(key: bytes, stored: bytes, *, with_value: bool = True) -> KeyValue:
    """A key and its stored value as etcd shows them."""
    size, lease = _HEAD_BYTES[stored[0]], 0
    if size == _FIRST.size:
        revision = created = _FIRST.unpack_from(stored)[0]
        version = 1
    elif size == _SHORT.size:
        _, revision, created, version = _SHORT.unpack_from(stored)
    elif size == _WIDE.size:
        _, revision, created, version = _WIDE.unpack_from(stored)
    else:
        _, revision, created, version, lease = _FULL.unpack_from(stored)
    return KeyValue(key, created, revision, version, stored[size:] if with_value else b"", lease)
