"""Sorts millions of pairs in short steps and little memory: an external merge sort, whose runs are compressed.

A sorted map takes pairs in order quickly. In any other order it would unpack and pack a page for each.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from heapq import heappop, heappush
from itertools import islice
from operator import itemgetter
from typing import Final, TypeAlias

from msgspec.msgpack import Decoder, encode
from zstandard import ZstdCompressor, ZstdDecompressor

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


class _SortedRun:
    """Sorted pairs: the next few in `head`, and the others in compressed chunks, each freed as it is read."""

    def __init__(self, pairs: list[Pair], first: int) -> None:
        self.head = pairs[:first]
        self._chunks: deque[bytes] = deque()
        compress = ZstdCompressor(1).compress
        for at in range(first, len(pairs), _CHUNK_PAIRS):
            # The copy is smaller: zstandard's result keeps the room of its input.
            self._chunks.append(bytes(memoryview(compress(encode(pairs[at : at + _CHUNK_PAIRS])))))

    def take_head(self, unpacker: ZstdDecompressor) -> list[Pair]:
        head, self.head = self.head, _decode_chunk(unpacker.decompress(self._chunks.popleft())) if self._chunks else []
        return head

    def take_below(self, key: bytes) -> list[Pair]:
        end = bisect_left(self.head, key, key=_KEY)
        taken, self.head = self.head[:end], self.head[end:]
        return taken


class Sorter:
    """Gets all its pairs first, and then gives them in order. Keys are text, and no value is empty."""

    def __init__(self) -> None:
        self.next_key = b""
        """The pairs before this key have been taken."""
        self._unsorted: list[Pair] = []
        self._unsorted_bytes = 0
        self._runs: list[tuple[bytes, _SortedRun]] = []
        """A heap, by the last key of each head."""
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
            self._end_run()

    def change(self, key: bytes, value: bytes | None) -> None:
        """Set or remove a key from `next_key` on."""
        self._changes.put(key, value or b"")

    def take(self, count: int) -> list[Pair]:
        """The next pairs, after the work for about so many."""
        if self._runs and self._unsorted:
            self._end_run()
        self._ahead += self._sorted()
        while self._runs and len(self._ahead) <= count:
            self._ahead += self._merge(count)
        pairs = self._ahead
        changes = [*islice(self._changes.pairs(self.next_key, _END), count + 1)]
        self.next_key = min((some[count][0] for some in (pairs, changes) if len(some) > count), default=_END)
        end = bisect_left(pairs, self.next_key, key=_KEY)
        pairs, self._ahead = pairs[:end], pairs[end:]
        if changes := changes[: bisect_left(changes, self.next_key, key=_KEY)]:
            return sorted(pair for pair in dict(pairs + changes).items() if pair[1])
        return pairs

    def _end_run(self) -> None:
        # Runs of random keys would all end their chunks in the same step.
        run = _SortedRun(self._sorted(), 1 + len(self._runs) % _CHUNK_PAIRS)
        heappush(self._runs, (run.head[-1][0], run))

    def _merge(self, count: int) -> list[Pair]:
        """About so many next pairs of the runs. One sort of their pieces is much quicker than `heapq.merge`."""
        pairs, last, unpacker = list[Pair](), b"", ZstdDecompressor()
        for _ in range(1 + count // _CHUNK_PAIRS):
            if self._runs:
                last, run = heappop(self._runs)
                pairs += run.take_head(unpacker)
                if run.head:
                    heappush(self._runs, (run.head[-1][0], run))
        for _, run in self._runs:
            pairs += run.take_below(last)
        pairs.sort(key=_KEY)
        return pairs

    def _sorted(self) -> list[Pair]:
        pairs, self._unsorted, self._unsorted_bytes = self._unsorted, [], 0
        pairs.sort(key=_KEY)
        return pairs
