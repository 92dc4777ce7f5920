"""What all formats of the store's snapshot have in common: their names, the header, the stored values and the footer.

snapshot.py writes and reads today's snapshots with these parts, and legacy_snapshots.py those of levels 1 to 7.

A later format does not replace an earlier one from QKV5 on. A store uses the simplest format that can hold it, so even
today's servers write QKV5 if they have no deadlines, indexes or compressed pages (`choose_magic`).
"""

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final, NamedTuple

from storage.chunk_stream import ChunkStream
from storage.errors import BadSnapshotError
from storage.kv.state.history import History
from storage.kv.state.history_chunk import HistoryChunk
from storage.kv.state.index_maps import FrozenMaps
from storage.kv.state.indexes import IndexRow
from storage.kv.state.keyspace import Keyspace, PendingDelete
from storage.kv.state.leases import LeaseRow, OwnerRow
from storage.kv.state.stored_values import is_whole
from storage.kv.state.tombstones import Tombstones
from transport.util.decoding import Decode

# A snapshot begins with a *magic* of four bytes, which names its format.
QKV3: Final = b"QKV3"
"""Level 1: keys as text, and the history as single changes."""
QKV4: Final = b"QKV4"
"""Level 2: keys as bytes."""
QKV5: Final = b"QKV5"
"""From level 3 on: the history in chunks."""
QKV6: Final = b"QKV6"
"""From level 4 on: QKV5 with a `TimedFooter` too, for deadlines and indexes."""
QKV7: Final = b"QKV7"
"""From level 6 on: QKV6 with compressed pages and the entries of indexes."""
QKV8: Final = b"QKV8"
"""From level 8 on: the lists of leases, large deletes and indexes, followed by a whole QKV5, QKV6 or QKV7."""

MAGIC_BYTES: Final = 4
HEADER: Final = Struct(">QQI")
"""Follows the magic: the store's revision, the number of keys, and the number of history chunks. QKV3 and QKV4 have the
number of changes there."""
SECTION_LENGTH: Final = Struct(">I")
"""The length in front of a section."""
_PAIR_LENGTHS: Final = Struct(">II")


class BaseFooter(NamedTuple):
    """The whole footer of QKV4, and the first part of every later one."""

    time_ms: int
    """The log's time, by which leases end."""
    last_lease_id: int
    leases: list[LeaseRow]
    compacted: int
    """The revision of the last compaction, or -1."""


class Footer(NamedTuple):
    """The footer of QKV5. That of QKV6 and QKV7 is the pair of a `Footer` and a `TimedFooter`."""

    base: BaseFooter
    deletes: list[PendingDelete]
    """The large deletes in progress."""
    history_start: tuple[int, Tombstones] | None
    """The revision after which the history has every change, and the tombstones of the removals up to there."""
    owners: list[OwnerRow]
    """Each client with limited rights that owns leases, with their ids."""


class TimedFooter(NamedTuple):
    """What level 4 has added to the footer: the state of expiry (state/overdue.py), and the indexes."""

    wall_ms: int
    """The cluster's time, by which keys expire."""
    overdue_ms: int
    """While expired keys wait for their removal, reads hide those with a deadline up to this time. Otherwise 0."""
    cutoffs: list[tuple[int, int]]
    """Pairs of a past revision and the `overdue_ms` from then on, so that reads of the past hide the same keys."""
    indexes: list[IndexRow]
    """For each index: the key of its definition, and the row with which its build goes on, or None if it is ready."""


def choose_magic(
    keys: Keyspace, ready: FrozenMaps, building: list[IndexRow], cutoffs: list[tuple[int, int]], *, with_history: bool
) -> bytes:
    """The simplest of QKV5, QKV6 and QKV7 that can hold a store.

    ready, building: its finished indexes, and those that are being built. cutoffs: as in `TimedFooter`.
    """
    # A snapshot without the history is made for comparing replicas. It must have no pages, because every server
    # packs its own. `saves_pages` holds from level 6 on.
    may_have_pages = keys.saves_pages and with_history
    if may_have_pages and (ready or keys.stored_values.has_pages()):
        return QKV7
    if (
        keys.stored_values.timed_count or cutoffs or ready or building
    ):  # `timed_count` is the number of keys with a deadline.
        return QKV6
    return QKV5


def wide_integer(number: int) -> bytes:
    """A number in MessagePack's widest form of nine bytes, so that its length does not depend on its value."""
    return b"\xcf" + number.to_bytes(8)


def history_of(history_chunks: list[HistoryChunk], revision: int) -> History:
    """The history of a loaded store that is at this revision. It reaches back to just before the first history
    chunk."""
    floor = history_chunks[0].revisions[0] - 1 if history_chunks else revision
    return History(floor, history_chunks)


def pair_pieces(stored_values: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
    """For each key: the lengths of the key and of its stored value, the key, and the stored value
    (state/stored_values.py)."""
    return (_PAIR_LENGTHS.pack(len(key), len(stored)) + key + stored for key, stored in stored_values)


def read_pairs(stream: ChunkStream, count: int) -> Iterator[tuple[bytes, bytes]]:
    """Read what `pair_pieces` wrote. Raises BadSnapshotError."""
    previous = b""
    for key, stored in stream.take_pairs(_PAIR_LENGTHS, count):
        if key <= previous:
            raise BadSnapshotError("the keys of the snapshot are not in order")
        if not is_whole(stored):
            raise BadSnapshotError("a record of the snapshot is too short")
        previous = key
        yield key, stored


def read_footer[T](stream: ChunkStream, decode: Decode[T]) -> T:
    """Read the last section, and check the checksum of the whole snapshot. Raises BadSnapshotError."""
    (length,) = SECTION_LENGTH.unpack(stream.take(SECTION_LENGTH.size))
    encoded = stream.take(length)
    stream.check("the snapshot")
    if not stream.is_at_end():
        raise BadSnapshotError("there is more data after the end of the snapshot")
    try:
        return decode(encoded)
    except ValueError as error:
        raise BadSnapshotError(f"the footer of the snapshot does not decode: {error}") from error
