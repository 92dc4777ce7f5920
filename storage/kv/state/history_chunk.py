"""Consecutive changes of the store, kept in four columns. The history (history.py) is a list of such chunks.

A change has a revision, a key, and the key's stored values before and after. The one before is None if the change
created the key, and the one after is None if it removed the key. Making an object for each change would cost a fifth of
a put, so each of the four has a column.

A chunk goes through these stages:

1. The last chunk of a history is open: its columns are lists that still grow. So what a chunk has cached for its
   searches also notes how many changes it covers.
2. A full chunk never gains a change. Its keys and stored values are in tuples, which the garbage collector does not
   visit, and which a snapshot can write while the history goes on.
3. To save memory, the history may have a full chunk `shed` its column `after`, and `pack` its column `before`.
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
"""What `shed` leaves in place of a stored value after a change. The history can still find that, because it is also the
one before the key's next change, or else the key's present one in the store."""
_RUN_VALUES: Final = 32
"""How many stored values are compressed together. A read of one has to unpack its whole run."""


class KeyChange(Struct, array_like=True, frozen=True, gc=False):
    """One key of a change, with the stored values before and after it; None: there was none."""

    revision: int
    key: bytes
    before: bytes | None
    after: bytes | None


class PackedValues(Sequence[bytes | None]):
    """A column of stored values, compressed in short runs.

    A run with a large value stays an uncompressed tuple, because the store does not compress such a value either.
    """

    def __init__(self, stored_values: Sequence[bytes | None]) -> None:
        runs = (tuple(stored_values[at : at + _RUN_VALUES]) for at in range(0, len(stored_values), _RUN_VALUES))
        self._runs = tuple(map(_packed, runs))
        self._count = len(stored_values)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes | None]:
        return chain.from_iterable(map(self._run, range(len(self._runs))))

    def __getitem__(self, position: Any) -> Any:
        if isinstance(position, slice):
            return [*self][position]
        return self._run(position // _RUN_VALUES)[position % _RUN_VALUES]

    def _run(self, number: int) -> tuple[bytes | None, ...]:
        run = self._runs[number]
        return _unpacked(run) if isinstance(run, bytes) else run


def _packed(run: tuple[bytes | None, ...]) -> bytes | tuple[bytes | None, ...]:
    if any(stored and len(stored) >= pages.LARGE_BYTES for stored in run):
        return run
    # The copy is smaller than zstandard's result, which keeps the room of its input.
    return bytes(memoryview(pages.this_thread.compress(msgpack.encode(run))))


@lru_cache(4)
def _unpacked(compressed: bytes) -> tuple[bytes | None, ...]:
    return tuple(msgpack.decode(pages.this_thread.decompress(compressed)))


@define(eq=False)
class HistoryChunk:
    """The changes of some revisions. A revision is never divided between two chunks.

    The private fields are caches. The first search that needs one fills it, so they cost a put nothing.
    """

    revisions: Sequence[int]
    keys: Sequence[bytes]
    before: Sequence[bytes | None]
    after: Sequence[bytes | None]
    size: int = 0
    """About how many bytes the chunk keeps in memory. The stored values in `after` do not count, because each is also
    in the store, or in `before` of a later change."""
    time_ms: int = 0
    """The log's time when the chunk became full."""
    grown: int = 0
    """By how many bytes all changes up to its end have grown the store. It tells how large the store was then."""
    _first_positions: dict[bytes, int] = field(factory=dict, init=False)
    """The position of each key's first change, among the first `_indexed` changes."""
    _indexed: int = field(default=0, init=False)
    _next_positions: array[int] | None = field(default=None, init=False)
    """For each position, the position of the same key's next change, or 0 if it has none in this chunk."""
    _removed: tuple[bytes, ...] = field(default=(), init=False)
    """The keys that the first `_sorted` changes have removed, in order."""
    _sorted: int = field(default=0, init=False)
    _bounds: tuple[bytes, bytes] | None = field(default=None, init=False)
    """The lowest and the highest key of a full chunk."""

    def change(self, position: int) -> KeyChange:
        """The change at a position."""
        return KeyChange(self.revisions[position], self.keys[position], self.before[position], self.after[position])

    def shed(self) -> None:
        """Replace each stored value in `after` by ELSEWHERE. A removal keeps its None, so that it can still be
        recognized."""
        has_no_removal = all(self.after)
        if has_no_removal:
            self.after = (ELSEWHERE,) * len(self.keys)
        else:
            self.after = tuple(stored and ELSEWHERE for stored in self.after)

    def pack(self) -> None:
        """Compress `before`. The store had those stored values compressed, so a delete could otherwise need more
        memory."""
        self.before = PackedValues(self.before)

    def positions(self, span: Span, first: int) -> Iterable[int]:
        """The positions of the changes of a span, from `first` on."""
        start, end = span
        if is_one_key(span):
            return self._positions_of(start, first)
        # Before a search of a whole chunk, see whether the span lies beyond all its keys. Only a full chunk, whose keys
        # are a tuple, can cache its bounds for that.
        if not first and self.keys and isinstance(self.keys, tuple):
            lowest, highest = self._bounds = self._bounds or (min(self.keys), max(self.keys))
            if highest < start or end <= lowest:
                return []
        return [position for position, key in enumerate(self.keys[first:], first) if start <= key < end]

    def find(self, key: bytes, first: int) -> int | None:
        """The position of a key's next change, from `first` on."""
        if self._indexed < len(self.keys):
            # Index the new changes. The empty deque only runs the `map`, which is quicker than a loop.
            deque(map(self._first_positions.setdefault, self.keys[self._indexed :], count(self._indexed)), maxlen=0)
            self._indexed = len(self.keys)
        position = self._first_positions.get(key)
        if position is None or position >= first:
            return position
        # The key's first change lies before `first`. Later changes are not cached, so search the column for one.
        with suppress(ValueError):
            return self.keys.index(key, first)
        return None

    def next_position(self, position: int) -> int | None:
        """The position of the next change of the same key, in a full chunk."""
        # 0 can stand for "none", because position 0 never follows another position.
        if self._next_positions is None:
            self._next_positions, last = array("I", [0]) * len(self.keys), dict[bytes, int]()
            for at, key in enumerate(self.keys):
                if key in last:
                    self._next_positions[last[key]] = at
                last[key] = at
        return self._next_positions[position] or None

    def growth(self, span: Span, first: int) -> int:
        """How many keys of a span were created from `first` on, less those that were removed."""
        # None in `before` marks a creation, and None in `after` a removal.
        (start, end), keys = span, self.keys[first:]
        created, removed = (
            len([key for key in compress(keys, map(not_, stored_values[first:])) if start <= key < end])
            for stored_values in (self.before, self.after)
        )
        return created - removed

    def removals(self) -> list[tuple[bytes, int]]:
        """The keys that were removed, each with the revision."""
        if all(self.after):
            return []
        return [*compress(zip(self.keys, self.revisions, strict=True), map(not_, self.after))]

    def removed(self, span: Span, *, reverse: bool) -> Iterator[bytes]:
        """The keys of a span that the chunk's changes have removed, in key order. A key comes once for each removal."""
        if self._sorted < len(self.keys):
            self._removed, self._sorted = tuple(sorted(compress(self.keys, map(not_, self.after)))), len(self.keys)
        positions = range(bisect_left(self._removed, span[0]), bisect_left(self._removed, span[1]))
        return map(self._removed.__getitem__, reversed(positions) if reverse else positions)

    def _positions_of(self, key: bytes, first: int) -> Iterator[int]:
        while (position := self.find(key, first)) is not None:
            yield position
            first = position + 1
