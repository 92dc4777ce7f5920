"""Sorts millions of pairs in short steps and little memory: an external merge sort, whose runs are compressed.

The build of an index uses it (indexes.py), because the rows yield their entries in no useful order. A sorted map takes
pairs in order quickly, but in any other order it would unpack and compress a page for each. A sorter has two phases:

1. `add` collects keys. Each RUN_BYTES of them are sorted and compressed, and form a run.
2. `take` merges the runs, and returns the next few pairs in order. `next_key` says how far it has come.

The table is written to meanwhile. In both phases, `change` keeps such a write aside, and `take` lays it over the
output.

Bare keys sort and pack much quicker than pairs, so only the values that differ from the usual one are kept.
"""

from bisect import bisect_left
from collections import deque
from heapq import heappop, heappush
from itertools import islice, repeat
from typing import Final

from msgspec.msgpack import Decoder, encode
from zstandard import ZstdCompressor, ZstdDecompressor

from storage.kv.state.sorted_map import SortedMap

RUN_BYTES = 1 << 20
"""The size of a run. It is small because a run is sorted in one call, which blocks the server's event loop."""

_PAIR_BYTES: Final = 32
"""What a key counts towards RUN_BYTES beside its length."""
_CHUNK_PAIRS: Final = 128
"""A merge holds so many pairs of each run unpacked."""
_END: Final = b"\xff"
"""A key above all others, because no text has this byte."""

_decode_chunk: Final = Decoder(tuple[list[bytes], dict[bytes, bytes]]).decode


class _SortedRun:
    """Sorted keys: the next few are in `head`, and the others in compressed chunks, each of which is freed when read.

    values: the sorter's dict of unusual values, which all runs share. A chunk takes the values of its keys out of that
    dict to compress them too, and puts them back when it becomes the head.
    first: how many keys the first head has.
    """

    def __init__(self, keys: list[bytes], values: dict[bytes, bytes], first: int) -> None:
        self.head = keys[:first]
        self._values = values
        self._chunks: deque[bytes] = deque()
        compress = ZstdCompressor(1).compress
        for at in range(first, len(keys), _CHUNK_PAIRS):
            some = keys[at : at + _CHUNK_PAIRS]
            chunk = some, {key: values.pop(key) for key in some if key in values} if values else {}
            # The copy is smaller: zstandard's result keeps the room of its input.
            self._chunks.append(bytes(memoryview(compress(encode(chunk)))))

    def take_head(self, unpacker: ZstdDecompressor) -> list[bytes]:
        """Take all keys of the head, and unpack the next chunk as the new head."""
        head, self.head = self.head, []
        if self._chunks:
            self.head, values = _decode_chunk(unpacker.decompress(self._chunks.popleft()))
            self._values.update(values)
        return head

    def take_below(self, key: bytes) -> list[bytes]:
        """Take the head's keys below this key. The head must end at or above the key, so it never gets empty."""
        taken = self.head[: bisect_left(self.head, key)]
        del self.head[: len(taken)]
        return taken


class Sorter:
    """Gets all its pairs first, and then gives them in order. Keys are text, and no value is empty.

    usual_value: the value of nearly all keys, which is not stored with each.
    """

    def __init__(self, usual_value: bytes) -> None:
        self._usual_value = usual_value
        self._values: dict[bytes, bytes] = {}
        """The values that differ from the usual one, for the keys that are not in a compressed chunk just now."""
        self.next_key = b""
        """The pairs before this key have been taken."""
        self._unsorted: list[bytes] = []
        self._unsorted_bytes = 0
        self._runs: list[tuple[bytes, _SortedRun]] = []
        """A heap of the runs, by the last key of each run's head. The run on top needs its next chunk first."""
        self._ahead: list[bytes] = []
        """The keys that are merged, but not taken yet."""
        self._changes = SortedMap()
        """What `change` has set. An empty value stands for a removal."""

    @property
    def is_done(self) -> bool:
        """Whether all pairs have been taken."""
        return self.next_key == _END

    def add(self, keys: list[bytes], values: dict[bytes, bytes]) -> None:
        """Add new keys, before the first `take`. Those that are not in `values` have the usual value."""
        self._unsorted += keys
        self._values.update(values)
        self._unsorted_bytes += sum(map(len, keys)) + _PAIR_BYTES * len(keys)
        if self._unsorted_bytes >= RUN_BYTES:
            self._end_run()

    def change(self, key: bytes, value: bytes | None) -> None:
        """Set a key, or remove it if the value is None. The key must not be below `next_key`."""
        self._changes.put(key, value or b"")

    def take(self, count: int) -> tuple[list[bytes], list[bytes]]:
        """The next `count` keys or so, with their values. Fewer may come, because some may have been removed."""
        # The keys that were added last become a run too. But if there is no run at all, they are all the keys, and go
        # straight to `_ahead` without being compressed. In later calls, `_sorted` returns nothing.
        if self._runs and self._unsorted:
            self._end_run()
        self._ahead += self._sorted()
        # Both sources have to give one key more than `count` if they can, because that key may become `next_key`.
        while self._runs and len(self._ahead) <= count:
            self._ahead += self._merge(count)
        changes = dict(islice(self._changes.pairs(self.next_key, _END), count + 1))
        # The output ends where either the merged keys or the changes have given `count` keys.
        self.next_key = min((some[count] for some in (self._ahead, [*changes]) if len(some) > count), default=_END)
        keys = self._ahead[: bisect_left(self._ahead, self.next_key)]
        del self._ahead[: len(keys)]
        values = [*map(self._values.pop, keys, repeat(self._usual_value))]
        changes = {key: value for key, value in changes.items() if key < self.next_key}
        if changes:
            pairs = dict(zip(keys, values, strict=True)) | changes
            keys = sorted(filter(pairs.get, pairs))  # This leaves out the removed keys.
            values = [pairs[key] for key in keys]
        return keys, values

    def _end_run(self) -> None:
        # Each run gets a first head of another length. Otherwise runs of random keys would all need their next chunk
        # in the same step.
        run = _SortedRun(self._sorted(), self._values, 1 + len(self._runs) % _CHUNK_PAIRS)
        heappush(self._runs, (run.head[-1], run))

    def _merge(self, count: int) -> list[bytes]:
        """About so many next keys of the runs. One sort of their pieces is much quicker than `heapq.merge`."""
        keys, last, unpacker = list[bytes](), b"", ZstdDecompressor()
        # Take the whole heads that end first, and let `last` be the highest of their keys. Every other run's head ends
        # at or above `last`. So no chunk has a lower key, and `take_below` finds all that are missing.
        for _ in range(1 + count // _CHUNK_PAIRS):
            if self._runs:
                last, run = heappop(self._runs)
                keys += run.take_head(unpacker)
                if run.head:
                    heappush(self._runs, (run.head[-1], run))
        for _, run in self._runs:
            keys += run.take_below(last)
        keys.sort()
        return keys

    def _sorted(self) -> list[bytes]:
        """Take all keys out of `_unsorted`, and return them in order."""
        keys, self._unsorted, self._unsorted_bytes = self._unsorted, [], 0
        keys.sort()
        return keys
