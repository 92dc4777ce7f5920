"""Where the entries of ready indexes are kept, so that a hundred thousand small indexes cost little.

A sorted map is several objects. With a map for every index, the garbage collector would visit millions of objects in
one pause, and a snapshot would have to copy every map in one turn. So only large and recently used indexes are open
maps. Every other index is closed into the bytes that a snapshot has for it.

Which indexes are open differs between servers. No result depends on it.

An index is named by the store's key that holds its definition. `_closed` has that name in each of three states:

- Closed: the index's bytes are its value in `_closed`, and a read has to open it first.
- Open and unchanged: its bytes are still in `_closed`, and its map is in `_recent`. When the map drops out of
  `_recent`, it is simply forgotten.
- Open and changed: its value in `_closed` is empty, and its map is in `_changed`. When the map drops out of `_recent`,
  it is written back to `_closed`. A large index stays in `_changed` instead, for as long as it exists.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from struct import Struct
from sys import maxsize
from typing import Final
from zlib import crc32

from storage.chunk_stream import ChunkStream
from storage.kv.state.map_snapshot import map_pieces, read_map
from storage.kv.state.pages import report_damage
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.stored_values import IS_TIMED, deadline_of, first_head, with_deadline
from storage.kv.state.value_map import ValueMap

OPEN_MAX = 2_048
"""How many of the most recently used indexes stay open."""
CLOSED_ENTRIES_MAX: Final = 4_096
"""A larger index is never closed, because closing it and opening it again would take too long."""
LASTING: Final = b"\0"
"""The stub of a row that has no deadline."""

_UNPACKED_ENTRIES_MAX: Final = 64
"""An index with at most so many entries is closed without being compressed, unless it has compressed pages already. The
shared map compresses it together with its neighbours."""
_ENTRY_BYTES: Final = 8
"""What an entry counts towards the quota beside its key. It is the size of the shortest head of a stored value."""
_TIMED_STUB_BYTES: Final = len(with_deadline(first_head(0), 1))
_HEAD: Final = Struct(">QI")
"""A closed index begins with its `charged_bytes`, and a CRC-32 of the rest."""


class Entries(ValueMap):
    """The entries of one index. A key is a row's indexed values as text and then the row's name, and has a stub."""

    # Segments are an eighth of the usual size, because the first read of a range sorts all uncompressed keys of its
    # segment. In a large index, each of those keys is a miss of the processor's cache.
    SEGMENTS_SMALLER_BY = 8
    # Entries are read as ranges, so small pages would not make a read quicker.
    PAGE_PAIRS = maxsize
    # An entry needs no timer of its own, because it is removed when its row expires.
    HAS_TIMERS = False

    @property
    def charged_bytes(self) -> int:
        """What the entries count towards the quota."""
        # `_size` is the bytes of all keys and stubs, and `timed_count` the number of stubs with a deadline. Every entry
        # counts _ENTRY_BYTES in place of its stub, whatever the stub's real size.
        stub_bytes = len(LASTING) * (self._count - self.timed_count) + _TIMED_STUB_BYTES * self.timed_count
        return self._size - stub_bytes + _ENTRY_BYTES * self._count


def stub_of(stored: bytes) -> bytes:
    """What an index keeps of a row's stored value: an empty one with the row's deadline, or LASTING if it has none."""
    return with_deadline(first_head(0), deadline_of(stored)) if stored[0] == IS_TIMED else LASTING


class FrozenMaps:
    """The ready indexes as of one moment, for a snapshot. Each method goes through them in the order of their keys.

    It holds copies of `IndexMaps._closed` and `_changed`. An empty value in the first means "look in the second".
    """

    def __init__(self, closed: SortedMap, changed: dict[bytes, Entries], key_bytes: int) -> None:
        self._closed, self._changed = closed, changed
        self.key_bytes = key_bytes
        """The size of all keys in MessagePack."""

    def __len__(self) -> int:
        return len(self._closed)

    def keys(self) -> Iterator[bytes]:
        """The keys of the definitions."""
        return (key for key, _ in self._closed.freeze())

    def sizes(self) -> Iterator[tuple[bytes, int]]:
        """Each key with the `charged_bytes` of its index."""
        for key, data in self._closed.freeze():
            yield key, _HEAD.unpack_from(data)[0] if data else self._changed[key].charged_bytes

    def maps(self) -> Iterator[tuple[bytes, Entries]]:
        """Each key with the entries of its index."""
        for key, data in self._closed.freeze():
            yield key, _opened(data) if data else self._changed[key]

    def pieces(self) -> Iterator[bytes]:
        """The maps as a snapshot has them."""
        for key, data in self._closed.freeze():
            yield from [_checked(data)] if data else map_pieces(self._changed[key])


class IndexMaps:
    """The entries of all ready indexes, by the keys of their definitions.

    A map that a method returns may be closed by the next call, so finish changing one index before asking for another.
    """

    def __init__(self) -> None:
        self._closed = SortedMap()
        """The shared map, which has the key of every index. Its value is empty while the index is in `_changed`."""
        self._changed: dict[bytes, Entries] = {}
        self._recent: OrderedDict[bytes, Entries] = OrderedDict()
        """The open indexes, of which the most recently used comes last."""
        self.key_bytes = 0
        """The size of all keys in MessagePack. A snapshot below level 8 states it before it writes those keys."""

    def to_read(self, key: bytes) -> Entries:
        """The entries of an index, which the caller must not change."""
        if (entries := self._recent.get(key)) is not None:
            self._recent.move_to_end(key)
            return entries
        if (entries := self._changed.get(key)) is None:
            entries = _opened(self._closed.get(key) or b"")
        self._keep_open(key, entries)
        return entries

    def to_change(self, key: bytes) -> Entries:
        """The entries of an index, which the caller may change."""
        entries = self.to_read(key)
        if key not in self._changed:
            self._changed[key] = entries
            self._closed.put(key, b"")
        return entries

    def add(self, key: bytes, entries: Entries) -> None:
        """Take over an index that has become ready."""
        self._closed.put(key, b"")
        self._changed[key] = entries
        self.key_bytes += _encoded_bytes(key)
        self._keep_open(key, entries)

    def remove(self, key: bytes) -> None:
        """Drop an index if it is here. None of its pages is unpacked."""
        if self._closed.delete(key) is not None:
            self.key_bytes -= _encoded_bytes(key)
            self._changed.pop(key, None)
            self._recent.pop(key, None)

    def memory(self) -> int:
        """About how many bytes all entries take once they are packed."""
        return self._closed.memory() + sum(entries.memory() for entries in self._changed.values())

    @property
    def closed(self) -> SortedMap:
        """The shared map, to be read only. It has the key of every index."""
        return self._closed

    def open_sizes(self) -> list[tuple[bytes, int]]:
        """The key and the memory of each index whose entries are not in the shared map."""
        return [(key, entries.memory()) for key, entries in self._changed.items()]

    def frozen(self) -> FrozenMaps:
        """All indexes as of now. Only the open ones that have changed are copied."""
        changed = {key: entries.copy() for key, entries in self._changed.items()}
        return FrozenMaps(self._closed.copy(), changed, self.key_bytes)

    def _keep_open(self, key: bytes, entries: Entries) -> None:
        """Add an index to the recently used ones, and close the least recently used one if there are too many."""
        self._recent[key] = entries
        if len(self._recent) > OPEN_MAX:
            oldest, entries = self._recent.popitem(last=False)
            if oldest in self._changed and len(entries) <= CLOSED_ENTRIES_MAX:
                # `pack` moves all entries into compressed pages, which are then saved as they are.
                if len(entries) > _UNPACKED_ENTRIES_MAX or entries.has_pages():
                    entries.pack()
                self._closed.put(oldest, _closed(entries.charged_bytes, map_pieces(entries)))
                del self._changed[oldest]


def _closed(charged_bytes: int, pieces: Iterable[bytes]) -> bytes:
    """The value of a closed index, made of the pieces that a snapshot has for its map."""
    saved = b"".join(pieces)
    return _HEAD.pack(charged_bytes, crc32(saved)) + saved


def _checked(data: bytes) -> bytes:
    """The saved map in a closed index. Raises DamagedPageError, so that no damage reaches a disk."""
    saved = data[_HEAD.size :]
    if crc32(saved) != _HEAD.unpack_from(data)[1]:
        report_damage()
    return saved


def _opened(data: bytes) -> Entries:
    return read_map(ChunkStream([_checked(data)]), Entries)


def _encoded_bytes(key: bytes) -> int:
    """The size of a key in MessagePack, which puts a type byte and a length of one or two bytes before it."""
    return len(key) + (2 if len(key) < 256 else 3)
