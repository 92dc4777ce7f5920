"""The history in a snapshot of level 3 (snapshot.py).

Each block is the length of its head, the head in MessagePack, and the records before its changes. The records after
them are left out: each is the one before the key's next change, or is in the store. So a value is written once, and is
in memory once after loading. From level 6 on the head names the removals, so loading unpacks no page.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from struct import Struct
from typing import Annotated, Final

import msgspec

from storage.chunk_stream import END_CHUNK, ChunkStream
from storage.errors import BadSnapshotError
from storage.kv.state import history
from storage.kv.state.history import History, block_of
from storage.kv.state.history_block import ELSEWHERE, HistoryBlock
from storage.kv.state.records import is_whole
from storage.kv.state.sorted_map import SortedMap
from transport.util.decoding import Decode, decoder

_LENGTH: Final = Struct(">I")
_JOINED_BYTES_MAX: Final = 4 << 20

_Natural = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class _HistoryHead(msgspec.Struct, array_like=True):
    """sizes: of the records before the changes, 0 for none. grown: relative to the store in the snapshot.

    removals: their places; None below level 6.
    """

    revisions: list[_Natural]
    keys: list[bytes]
    sizes: list[_Natural]
    time_ms: int
    grown: int
    removals: list[_Natural] | None = None


_decode_head: Decode[_HistoryHead] = decoder(_HistoryHead)


class FrozenHistory:
    """A history as of now, to be written once, while the store goes on."""

    def __init__(self, past: History, store_bytes: int, *, names_removals: bool = False) -> None:
        self._names_removals = names_removals
        self._left_out, kept = past.frozen(store_bytes)
        self._blocks = deque(kept)
        self._grown = past.grown
        self.floor = self._left_out[-1].revisions[-1] if self._left_out else past.floor
        self.tombstones = past.tombstones
        """Once all pieces are taken, these reach up to the floor."""

    def __len__(self) -> int:
        return len(self._left_out) + len(self._blocks)

    def pieces(self) -> Iterator[bytes | None]:
        """The bytes of all blocks. One that is left out has the length 0, and nothing else."""
        removals: list[tuple[bytes, int]] = []
        for block in self._left_out:
            yield _LENGTH.pack(0)
            removals += block.removals()
            if len(removals) >= history.REMOVALS_PER_STEP or block is self._left_out[-1]:
                self.tombstones, removals = self.tombstones.plus(removals), []
                yield END_CHUNK  # so that the server can work between two steps
        # A block is let go once it is written: a busy history has dropped it by then.
        while self._blocks:
            block = self._blocks.popleft()
            sizes = [len(record) if record else 0 for record in block.before]
            head = [[*block.revisions], block.keys, sizes, block.time_ms, block.grown - self._grown]
            if self._names_removals:
                head.append([] if all(block.after) else [at for at, record in enumerate(block.after) if not record])
            encoded = msgspec.msgpack.encode(head)
            yield _LENGTH.pack(len(encoded)) + encoded
            records = filter(None, block.before)
            yield from [b"".join(records)] if block.size <= _JOINED_BYTES_MAX else records


def read_blocks(stream: ChunkStream, count: int, records: SortedMap) -> list[HistoryBlock]:
    """The blocks of a snapshot whose store has these records. Raises BadSnapshotError."""
    heads = []
    for _ in range(count):
        if encoded := stream.take(*_LENGTH.unpack(stream.take(_LENGTH.size))):
            head = _head(encoded)
            before = tuple(stream.take(size) if size else None for size in head.sizes)
            if not all(map(is_whole, filter(None, before))):
                raise BadSnapshotError("a past record of the snapshot is too short")
            heads.append((head, before))
    blocks: list[HistoryBlock] = []
    later: dict[bytes, bytes | None] = {}
    while heads:
        head, before = heads.pop()
        after: list[bytes | None] = [ELSEWHERE] * len(before)
        for place in _removals(head.keys, before, later, records) if head.removals is None else head.removals:
            after[place] = None
        blocks.append(block := block_of(head.revisions, head.keys, before, after))
        block.time_ms, block.grown = head.time_ms, head.grown
    return blocks[::-1]


def _removals(
    keys: list[bytes], before: tuple[bytes | None, ...], later: dict[bytes, bytes | None], records: SortedMap
) -> Iterator[int]:
    """The places that an old head lacks. later: the record before each key's next change, which this takes back."""
    for place in reversed(range(len(keys))):
        key = keys[place]
        if not (later[key] if key in later else records.get(key)):
            yield place
        later[key] = before[place]


def _head(encoded: bytes) -> _HistoryHead:
    try:
        head = _decode_head(encoded)
    except ValueError as error:
        raise BadSnapshotError(f"the history of the snapshot does not decode: {error}") from error
    if not 0 < len(head.revisions) == len(head.keys) == len(head.sizes) > max(head.removals or [0]):
        raise BadSnapshotError("the history of the snapshot has columns of different lengths")
    return head
