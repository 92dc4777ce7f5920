"""Consecutive changes of the store, kept in four columns. The history (history.py) is a list of such blocks.

A change has a revision, a key, and the key's *records* (its value with its revisions) before and after. The record
before is None if the change created the key, and the record after is None if it removed the key. Making an object for
each change would cost a fifth of a put, so each of the four has a column. A *place* is a position in the columns, and a
*span* is a range of keys without its end.

A block goes through these stages:

1. The last block of a history is *open*: its columns are lists that still grow. So what a block has cached for its
   searches also notes how many changes it covers.
2. A *full* block never gains a change. Its keys and records are in tuples, which the garbage collector does not visit,
   and which a snapshot can write while the history goes on.
3. To save memory, the history may have a full block `shed` its column `after`, and `pack` its column `before`.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, compress, count
from operator import not_
from typing import Any, Final

from attrs import define, field
from msgspec import Struct, msgpack

from storage.kv.messages.keys import Span, is_one_key
from storage.kv.state import pages

ELSEWHERE: Final = b"?"
"""What `shed` leaves in place of a record after a change. The history can still find that record, because it is also
the record before the key's next change, or else the key's present record in the store."""
_RUN_RECORDS: Final = 32
"""How many records are compressed together. A read of one record has to unpack its whole run."""


class KeyChange(Struct, array_like=True, frozen=True, gc=False):
    """One key of a change, with the records before and after it; None: there was none."""

    revision: int
    key: bytes
    before: bytes | None
    after: bytes | None


class PackedRecords(Sequence[bytes | None]):
    """A column of records, compressed in short runs.

    A run with a large value stays an uncompressed tuple, because the store does not compress such a value either.
    """

    def __init__(self, records: Sequence[bytes | None]) -> None:
        runs = (tuple(records[at : at + _RUN_RECORDS]) for at in range(0, len(records), _RUN_RECORDS))
        self._runs = tuple(map(_packed, runs))
        self._count = len(records)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes | None]:
        return chain.from_iterable(map(self._run, range(len(self._runs))))

    def __getitem__(self, place: Any) -> Any:
        if isinstance(place, slice):
            return [*self][place]
        return self._run(place // _RUN_RECORDS)[place % _RUN_RECORDS]

    def _run(self, number: int) -> tuple[bytes | None, ...]:
        run = self._runs[number]
        return _unpacked(run) if isinstance(run, bytes) else run


def _packed(run: tuple[bytes | None, ...]) -> bytes | tuple[bytes | None, ...]:
    if any(record and len(record) >= pages.LARGE_BYTES for record in run):
        return run
    # The copy is smaller than zstandard's result, which keeps the room of its input.
    return bytes(memoryview(pages.this_thread.compress(msgpack.encode(run))))


@lru_cache(4)
def _unpacked(frame: bytes) -> tuple[bytes | None, ...]:
    return tuple(msgpack.decode(pages.this_thread.decompress(frame)))


@define(eq=False)
class HistoryBlock:
    """The changes of some revisions. A revision is never divided between two blocks.

    The private fields are caches. The first search that needs one fills it, so they cost a put nothing.
    """

    revisions: Sequence[int]
    keys: Sequence[bytes]
    before: Sequence[bytes | None]
    after: Sequence[bytes | None]
    size: int = 0
    """About how many bytes the block keeps in memory. The records in `after` do not count, because each is also in the
    store, or in `before` of a later change."""
    time_ms: int = 0
    """The log's time when the block became full."""
    grown: int = 0
    """By how many bytes all changes up to its end have grown the store. It tells how large the store was then."""
    _first_places: dict[bytes, int] = field(factory=dict, init=False)
    """The place of each key's first change, among the first `_indexed` changes."""
    _indexed: int = field(default=0, init=False)
    _next_places: array[int] | None = field(default=None, init=False)
    """For each place, the place of the same key's next change, or 0 if it has none in this block."""
    _removed: tuple[bytes, ...] = field(default=(), init=False)
    """The keys that the first `_sorted` changes have removed, in order."""
    _sorted: int = field(default=0, init=False)
    _bounds: tuple[bytes, bytes] | None = field(default=None, init=False)
    """The lowest and the highest key of a full block."""

    def change(self, place: int) -> KeyChange:
        """The change at a place."""
        return KeyChange(self.revisions[place], self.keys[place], self.before[place], self.after[place])

    def shed(self) -> None:
        """Replace each record in `after` by ELSEWHERE. A removal keeps its None, so that it can still be recognized."""
        has_no_removal = all(self.after)
        if has_no_removal:
            self.after = (ELSEWHERE,) * len(self.keys)
        else:
            self.after = tuple(record and ELSEWHERE for record in self.after)

    def pack(self) -> None:
        """Compress `before`. The store had those records compressed, so a delete could otherwise need more memory."""
        self.before = PackedRecords(self.before)

    def places(self, span: Span, first: int) -> Iterable[int]:
        """The places of the changes of a span, from `first` on."""
        start, end = span
        if is_one_key(span):
            return self._places_of(start, first)
        # Before a search of a whole block, see whether the span lies beyond all its keys. Only a full block, whose keys
        # are a tuple, can cache its bounds for that.
        if not first and self.keys and isinstance(self.keys, tuple):
            lowest, highest = self._bounds = self._bounds or (min(self.keys), max(self.keys))
            if highest < start or end <= lowest:
                return []
        return [place for place, key in enumerate(self.keys[first:], first) if start <= key < end]

    def find(self, key: bytes, first: int) -> int | None:
        """The place of a key's next change, from `first` on."""
        if self._indexed < len(self.keys):
            # Index the new changes. The empty deque only runs the `map`, which is quicker than a loop.
            deque(map(self._first_places.setdefault, self.keys[self._indexed :], count(self._indexed)), maxlen=0)
            self._indexed = len(self.keys)
        place = self._first_places.get(key)
        if place is None or place >= first:
            return place
        # The key's first change lies before `first`. Later changes are not cached, so search the column for one.
        with suppress(ValueError):
            return self.keys.index(key, first)
        return None

    def next_place(self, place: int) -> int | None:
        """The place of the next change of the same key, in a full block."""
        # 0 can stand for "none", because place 0 never follows another place.
        if self._next_places is None:
            self._next_places, last = array("I", [0]) * len(self.keys), dict[bytes, int]()
            for at, key in enumerate(self.keys):
                if key in last:
                    self._next_places[last[key]] = at
                last[key] = at
        return self._next_places[place] or None

    def growth(self, span: Span, first: int) -> int:
        """How many keys of a span were created from `first` on, less those that were removed."""
        # None in `before` marks a creation, and None in `after` a removal.
        (start, end), keys = span, self.keys[first:]
        created, removed = (
            len([key for key in compress(keys, map(not_, records[first:])) if start <= key < end])
            for records in (self.before, self.after)
        )
        return created - removed

    def removals(self) -> list[tuple[bytes, int]]:
        """The keys that were removed, each with the revision."""
        if all(self.after):
            return []
        return [*compress(zip(self.keys, self.revisions, strict=True), map(not_, self.after))]

    def removed(self, span: Span, *, reverse: bool) -> Iterator[bytes]:
        """The keys of a span that the block's changes have removed, in key order. A key comes once for each removal."""
        if self._sorted < len(self.keys):
            self._removed, self._sorted = tuple(sorted(compress(self.keys, map(not_, self.after)))), len(self.keys)
        places = range(bisect_left(self._removed, span[0]), bisect_left(self._removed, span[1]))
        return map(self._removed.__getitem__, reversed(places) if reverse else places)

    def _places_of(self, key: bytes, first: int) -> Iterator[int]:
        while (place := self.find(key, first)) is not None:
            yield place
            first = place + 1
