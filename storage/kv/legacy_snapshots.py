"""The snapshots of the key-value store at levels 1 to 7. snapshot.py has today's format, and calls this module.

No cluster serves at these levels any more, but their formats are still written as well as read. A server that replays
an old log is at that log's level until the entry that raises it. And a backup of a program's own state machine holds
its store as at level 4 (storage/backup/restorable_machine.py). None of these bytes may ever change.

Every format begins with its name and a header of counts, and ends with a CRC-32 of all its bytes. In between, it has:

- QKV3 (level 1): the stored values, the latest changes one by one, and a `_Qkv3Footer`. Each key is written as its
  text, and the stored values are in the order of those texts. A key that is not UTF-8 is spelled with escapes in its
  text (messages/keys.py), so the texts can sort differently from the keys.
- QKV4 (level 2): the same with keys as bytes, and with a `BaseFooter`.
- QKV5, QKV6 and QKV7 (levels 3 to 7): the stored values, the history chunks, and a footer, as today. But the lists of
  leases, large deletes and indexes are in the footer, while today's format has them in front. Only their writer is
  here, because `read_snapshot` reads them as it reads today's format.

A writer is no generator. It takes hold of the state at once, and returns an iterator that encodes that state later,
piece by piece, while the store goes on changing.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from struct import Struct
from typing import Final, NamedTuple

from msgspec.msgpack import encode
from msgspec.structs import astuple

from storage.chunk_stream import ChunkStream, chunks_of
from storage.errors import BadSnapshotError
from storage.kv.history_snapshot import FrozenHistory
from storage.kv.messages.keys import all_key_bytes, key_bytes, key_text
from storage.kv.snapshot_format import (
    HEADER,
    QKV3,
    QKV4,
    QKV5,
    QKV7,
    SECTION_LENGTH,
    BaseFooter,
    Footer,
    TimedFooter,
    choose_magic,
    history_of,
    pair_pieces,
    read_footer,
    read_pairs,
    wide_integer,
)
from storage.kv.state.history import History, KeyChange, chunk_of
from storage.kv.state.index_maps import FrozenMaps
from storage.kv.state.indexes import IndexRow
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.leases import LeaseTable
from storage.kv.state.map_snapshot import map_pieces, section_of
from storage.kv.state.stored_values import is_whole
from storage.kv.state.value_map import ValueMap
from transport.util.decoding import Decode, decoder

_CHANGE_HEAD: Final = Struct(">QIII")
"""A change's revision, the length of its key, and the `_stored_length` of its stored values before and after."""
_NEVER_COMPACTED: Final = -1
"""The revision of the last compaction in a store that has had none. Level 1 has no compactions."""


class _Qkv3Footer(NamedTuple):
    time_ms: int
    last_lease_id: int
    leases: list[tuple[int, int, int, list[str]]]
    """For each lease: its id, its TTL in ms, the log's time at which it ends, and the texts of its keys."""


_decode_qkv3_footer: Decode[_Qkv3Footer] = decoder(_Qkv3Footer)
_decode_qkv4_footer: Decode[BaseFooter] = decoder(BaseFooter)


def write_legacy_snapshot(keys: Keyspace, *, with_history: bool) -> Iterator[bytes]:
    """Like `write_snapshot`, for a store below level 8.

    The store's flags choose the format instead of its level, because a store that has just loaded a snapshot of a later
    level has that level's flags before it is told the level. `has_versions` holds from level 2 on, `finishes_steps`
    from level 3 on, and `saves_pages` from level 6 on.
    """
    if keys.finishes_steps:
        return _write_qkv5_to_qkv7(keys, with_history=with_history)
    changes = keys.history.tail() if with_history else []  # These formats hold only the last few thousand changes.
    if keys.has_versions:
        return _write_qkv4(keys, changes)
    return _write_qkv3(keys, changes)


# --- level 1 ----------------------------------------------------------------------------------------------------------


def _write_qkv3(keys: Keyspace, changes: list[KeyChange]) -> Iterator[bytes]:
    header = QKV3 + HEADER.pack(keys.revision, len(keys.stored_values), len(changes))
    stored_values: Iterable[tuple[bytes, bytes]] = keys.stored_values.freeze()
    if keys.has_spelled_keys:
        stored_values = sorted((key_text(key).encode(), stored) for key, stored in stored_values)
    text_changes = [
        KeyChange(change.revision, key_text(change.key).encode(), change.before, change.after) for change in changes
    ]
    base = _base_footer(keys)

    def footer_pieces() -> Iterator[bytes]:
        leases = [(lease, ttl_ms, ends_ms, [*map(key_text, raw)]) for lease, ttl_ms, ends_ms, raw in base.leases]
        yield section_of(_Qkv3Footer(base.time_ms, base.last_lease_id, leases))

    return chunks_of(chain([header], pair_pieces(stored_values), map(_change_bytes, text_changes), footer_pieces()))


def read_qkv3(stream: ChunkStream) -> Keyspace:
    """Read a snapshot of level 1, whose magic has been read. Raises BadSnapshotError."""
    revision, key_count, change_count = HEADER.unpack(stream.take(HEADER.size))
    try:
        stored_values, has_spelled_keys = _values_by_key(read_pairs(stream, key_count))
        changes = [_read_change(stream, has_text_key=True) for _ in range(change_count)]
    except UnicodeDecodeError as error:
        raise BadSnapshotError(f"a key of the snapshot is not text: {error}") from error
    footer = read_footer(stream, _decode_qkv3_footer)
    leases = [(lease, ttl_ms, ends_ms, all_key_bytes(texts)) for lease, ttl_ms, ends_ms, texts in footer.leases]
    base = BaseFooter(footer.time_ms, footer.last_lease_id, leases, _NEVER_COMPACTED)
    keys = _keyspace_of(revision, stored_values, changes, base)
    keys.has_spelled_keys = has_spelled_keys
    return keys


def _values_by_key(values_by_text: Iterator[tuple[bytes, bytes]]) -> tuple[ValueMap, bool]:
    """The map of QKV3's stored values, and whether any of their keys differs from its text.

    `of_sorted` needs the keys in order, but a spelled key may sort elsewhere than its text does. So the spelled keys
    are put aside, and inserted after the others.
    """
    spelled = []

    def unspelled() -> Iterator[tuple[bytes, bytes]]:
        for text, stored in values_by_text:
            key = text if text.isascii() else key_bytes(text.decode())
            if key == text:
                yield key, stored
            else:
                spelled.append((key, stored))

    stored_values = ValueMap.of_sorted(unspelled())
    for key, stored in spelled:
        stored_values.put(key, stored)
    return stored_values, bool(spelled)


# --- level 2 ----------------------------------------------------------------------------------------------------------


def _write_qkv4(keys: Keyspace, changes: list[KeyChange]) -> Iterator[bytes]:
    header = QKV4 + HEADER.pack(keys.revision, len(keys.stored_values), len(changes))
    stored_values = pair_pieces(keys.stored_values.freeze())
    # The footer is gathered now, but `map` encodes it only when it is taken. It may list a million keys on leases.
    footer = map(section_of, [_base_footer(keys)])
    return chunks_of(chain([header], stored_values, map(_change_bytes, changes), footer))


def read_qkv4(stream: ChunkStream) -> Keyspace:
    """Read a snapshot of level 2, whose magic has been read. Raises BadSnapshotError."""
    revision, key_count, change_count = HEADER.unpack(stream.take(HEADER.size))
    stored_values = ValueMap.of_sorted(read_pairs(stream, key_count))
    changes = [_read_change(stream, has_text_key=False) for _ in range(change_count)]
    keys = _keyspace_of(revision, stored_values, changes, read_footer(stream, _decode_qkv4_footer))
    keys.has_versions = True
    return keys


# --- what levels 1 and 2 share ----------------------------------------------------------------------------------------


def _base_footer(keys: Keyspace) -> BaseFooter:
    return BaseFooter(keys.time_ms, keys.leases.last_id, keys.leases.rows(), keys.compacted)


def _keyspace_of(revision: int, stored_values: ValueMap, changes: list[KeyChange], footer: BaseFooter) -> Keyspace:
    """The store of a loaded snapshot. All its changes become one chunk of the history, which keeps them in columns."""
    history_chunks = []
    if changes:
        columns = zip(*map(astuple, changes), strict=True)
        history_chunks.append(chunk_of(*columns))
    return Keyspace(
        revision,
        stored_values=stored_values,
        history=history_of(history_chunks, revision),
        leases=LeaseTable(footer.last_lease_id, footer.leases),
        compacted=footer.compacted,
        time_ms=footer.time_ms,
        restored_at=revision,
        loaded_bytes=stored_values.size(),
    )


def _change_bytes(change: KeyChange) -> bytes:
    before, after = change.before, change.after
    head = _CHANGE_HEAD.pack(change.revision, len(change.key), _stored_length(before), _stored_length(after))
    return head + change.key + (before or b"") + (after or b"")


def _stored_length(stored: bytes | None) -> int:
    """One more than the length, so that 0 can stand for None."""
    return 0 if stored is None else len(stored) + 1


def _read_change(stream: ChunkStream, *, has_text_key: bool) -> KeyChange:
    revision, key_length, before_length, after_length = _CHANGE_HEAD.unpack(stream.take(_CHANGE_HEAD.size))
    key = stream.take(key_length)
    if has_text_key:
        key = key_bytes(key.decode())
    return KeyChange(revision, key, _read_past_stored(stream, before_length), _read_past_stored(stream, after_length))


def _read_past_stored(stream: ChunkStream, stored_length: int) -> bytes | None:
    if not stored_length:
        return None
    stored = stream.take(stored_length - 1)
    if not is_whole(stored):
        raise BadSnapshotError("a past record of the snapshot is too short")
    return stored


# --- levels 3 to 7 ----------------------------------------------------------------------------------------------------


def _write_qkv5_to_qkv7(keys: Keyspace, *, with_history: bool) -> Iterator[bytes]:
    stored_values = keys.stored_values.freeze()
    history = FrozenHistory(keys.history if with_history else History(), keys.size, names_removals=keys.saves_pages)
    ready, building = keys.indexes.frozen()
    cutoffs = keys.cutoffs.after(history.floor) if with_history else []

    magic = choose_magic(keys, ready, building, cutoffs, with_history=with_history)
    header = magic + HEADER.pack(keys.revision, len(keys.stored_values), len(history))
    if magic == QKV7:
        body: Iterator[bytes] = chain(map_pieces(keys.stored_values), _index_size_pieces(ready), ready.pieces())
    else:
        body = pair_pieces(stored_values)
    base, deletes, owners = _base_footer(keys), [*keys.sweeps], keys.leases.owner_rows()
    timed_footer = TimedFooter(keys.wall_ms, keys.overdue_ms, cutoffs, indexes=[])

    def footer_pieces() -> Iterator[bytes]:
        # The footer is made last, because the tombstones are complete only once the history has been written.
        footer = Footer(base, deletes, (history.floor, history.tombstones), owners)
        if magic == QKV5:
            yield section_of(footer)
        else:
            yield from _timed_footer_pieces(footer, timed_footer, ready, building)

    return chunks_of(chain([header], body, history.pieces(), footer_pieces()))


def _timed_footer_pieces(
    footer: Footer, timed_footer: TimedFooter, ready: FrozenMaps, building: list[IndexRow]
) -> Iterator[bytes]:
    """The section of both footers, with a row for each index in place of the empty `timed_footer.indexes`.

    There may be too many indexes to encode in one turn, but a section begins with its length. So this function works
    out that length in advance, and then yields the rows one by one. The row of a ready index is (its key, None).
    """
    # The empty list of indexes is the last byte of the encoding, so replace that byte by the head of the real list.
    start = encode((footer, timed_footer))[:-1] + _collection_head(len(ready) + len(building), is_map=False)
    # `key_bytes` is the encoded size of all keys. Beside its key, a row has an array's head and a None, as (None,) has.
    ready_bytes = ready.key_bytes + len(encode((None,))) * len(ready)
    building_rows = b"".join(map(encode, building))
    yield SECTION_LENGTH.pack(len(start) + ready_bytes + len(building_rows)) + start
    for key in ready.keys():  # noqa: SIM118 - it is no dict
        yield encode((key, None))
    yield building_rows


def _index_size_pieces(ready: FrozenMaps) -> Iterator[bytes]:
    """The section with the size of each ready index by its key. Sizes have a fixed width, so its length is known."""
    start = _collection_head(len(ready), is_map=True)
    yield SECTION_LENGTH.pack(len(start) + ready.key_bytes + len(wide_integer(0)) * len(ready)) + start
    for key, size in ready.sizes():
        yield encode(key) + wide_integer(size)


def _collection_head(count: int, *, is_map: bool) -> bytes:
    """How a map or an array with so many items begins in MessagePack."""
    if count < 16:
        return bytes([(0x80 if is_map else 0x90) + count])
    if count < 1 << 16:
        return (b"\xde" if is_map else b"\xdc") + count.to_bytes(2)
    return (b"\xdf" if is_map else b"\xdd") + count.to_bytes(4)
