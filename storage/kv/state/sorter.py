"""Sorts millions of pairs in short steps and little memory: an external merge sort, whose runs are compressed.

A sorted map takes pairs in order quickly. In any other order it would unpack and pack a page for each.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from heapq import merge
from itertools import chain, islice
from operator import itemgetter
from typing import Final, TypeAlias

from msgspec.msgpack import Decoder, encode
from zstandard import ZstdCompressor, decompress

from storage.kv.state.sorted_map import SortedMap

RUN_BYTES = 1 << 20
"""A run is sorted in one call, which stops the server's loop."""

_PAIR_BYTES: Final = 32
_CHUNK_PAIRS: Final = 128
"""A merge holds so many pairs of each run unpacked."""
_END: Final = b"\xff"
_KEY: Final = itemgetter(0)

Pair: TypeAlias = tuple[bytes, bytes]

_decode_chunk: Final = Decoder(list[Pair]).decode


class Sorter:
    """Gets all its pairs first, and then gives them in order. Keys are text, and no value is empty."""

    def __init__(self) -> None:
        self.next_key = b""
        """The pairs before this key have been taken."""
        self._unsorted: list[Pair] = []
        self._unsorted_bytes = 0
        self._runs: list[deque[bytes]] = []
        self._merged: Iterator[Pair] | None = None
        self._ahead: list[Pair] = []
        """Merged, but not yet taken."""
        self._changes = SortedMap()

    @property
    def is_done(self) -> bool:
        """Whether all pairs have been taken."""
        return self.next_key == _END

    def add(self, pairs: list[Pair]) -> None:
        """Add pairs with new keys, before the first `take`."""
        self._unsorted += pairs
        self._unsorted_bytes += sum(map(len, map(_KEY, pairs))) + _PAIR_BYTES * len(pairs)
        if self._unsorted_bytes >= RUN_BYTES:
            run, compress = self._sorted(), ZstdCompressor(1).compress
            chunks = (compress(encode(run[at : at + _CHUNK_PAIRS])) for at in range(0, len(run), _CHUNK_PAIRS))
            # Each is copied, since zstandard's result keeps the room of its input.
            self._runs.append(deque(bytes(memoryview(chunk)) for chunk in chunks))

    def change(self, key: bytes, value: bytes | None) -> None:
        """Set or remove a key from `next_key` on."""
        self._changes.put(key, value or b"")

    def take(self, count: int) -> list[Pair]:
        """The next pairs, after the work for about so many."""
        if self._merged is None:
            self._merged = merge(self._sorted(), *(chain.from_iterable(_unpacked(run)) for run in self._runs))
        pairs = [*self._ahead, *islice(self._merged, max(0, count + 1 - len(self._ahead)))]
        changes = [*islice(self._changes.pairs(self.next_key, _END), count + 1)]
        self.next_key = min((some[count][0] for some in (pairs, changes) if len(some) > count), default=_END)
        end = bisect_left(pairs, self.next_key, key=_KEY)
        pairs, self._ahead = pairs[:end], pairs[end:]
        if changes := changes[: bisect_left(changes, self.next_key, key=_KEY)]:
            return sorted(pair for pair in dict(pairs + changes).items() if pair[1])
        return pairs

    def _sorted(self) -> list[Pair]:
        pairs, self._unsorted, self._unsorted_bytes = self._unsorted, [], 0
        return sorted(pairs, key=_KEY)


def _unpacked(run: deque[bytes]) -> Iterator[list[Pair]]:
    """The chunks of a run, each freed as it is read."""
    while run:
        yield _decode_chunk(decompress(run.popleft()))
