"""Writes and reads the history in a snapshot, from level 3 on (snapshot.py).

In a snapshot, each history chunk has the length of its head, the head in MessagePack, and then the stored value that
each of its changes has replaced.

The stored value after a change is not written, because it is either the one before that key's next change, or the key's
present one. For example, if a key had the values 1, 2 and 3, the history holds 1 and 2, and the store holds 3. So each
value is written once, and is in memory once after loading.

The loader still has to know which changes were removals. From level 6 on the head lists them. For an older head, the
loader works them out by looking up the keys in the store.

A snapshot may leave out the oldest chunks, for example if they are full of deleted data. Its history then has a later
floor. Only tombstones remain of those chunks, by which a server can still tell that a watch has missed nothing. The
snapshot's footer has both.
"""

from collections import deque
from collections.abc import Iterator
from struct import Struct
from typing import Annotated, Final

import msgspec

from storage.chunk_stream import END_CHUNK, ChunkStream
from storage.errors import BadSnapshotError
from storage.kv.state import history
from storage.kv.state.history import History, chunk_of
from storage.kv.state.history_chunk import ELSEWHERE, HistoryChunk
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.stored_values import is_whole
from transport.util.decoding import Decode, decoder

_LENGTH: Final = Struct(">I")
_JOINED_BYTES_MAX: Final = 4 << 20
"""The stored values of a chunk up to this size are written as one piece."""

_Natural = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class _HistoryHead(msgspec.Struct, array_like=True):
    """The head of one chunk. Its first three lists have an item for each change."""

    revisions: list[_Natural]
    keys: list[bytes]
    sizes: list[_Natural]
    """The size of the stored value before each change, or 0 if the change has created its key."""
    time_ms: int
    """The log's time at the end of the chunk."""
    grown: int
    """How much larger the store was at the end of this chunk than in the snapshot, in bytes. It may be negative."""
    removals: list[_Natural] | None = None
    """The positions of the changes that removed their key. It is None below level 6."""


_decode_head: Decode[_HistoryHead] = decoder(_HistoryHead)


class FrozenHistory:
    """A history as it is now, which can be written once while the store goes on changing.

    store_bytes: the store's present size, by which `History.frozen` decides how many old chunks to leave out.
    names_removals: whether the heads list their removals, as they do from level 6 on.
    """

    def __init__(self, past: History, store_bytes: int, *, names_removals: bool = False) -> None:
        self._names_removals = names_removals
        self._left_out, kept = past.frozen(store_bytes)
        self._chunks = deque(kept)
        self._grown = past.grown
        """The history's running total of the store's growth. Each head has its chunk's total relative to this one."""
        self.floor = self._left_out[-1].revisions[-1] if self._left_out else past.floor
        self.tombstones = past.tombstones
        """The removals up to the floor. They are complete only after `pieces` has added those of `_left_out`."""

    def __len__(self) -> int:
        return len(self._left_out) + len(self._chunks)

    def pieces(self) -> Iterator[bytes | None]:
        """The bytes of all chunks. A chunk that is left out is written as a head of the length 0."""
        removals: list[tuple[bytes, int]] = []
        for chunk in self._left_out:
            yield _LENGTH.pack(0)
            removals += chunk.removals()
            if len(removals) >= history.REMOVALS_PER_STEP or chunk is self._left_out[-1]:
                self.tombstones, removals = self.tombstones.plus(removals), []
                yield END_CHUNK  # That was much work for few bytes, so let the server do other things.
        # Each chunk is let go once it is written. A busy history has dropped it by then, so this frees its memory.
        while self._chunks:
            chunk = self._chunks.popleft()
            sizes = [len(stored) if stored else 0 for stored in chunk.before]
            # These are the fields of `_HistoryHead`. A list is used, because an older head must lack the last field.
            head = [[*chunk.revisions], chunk.keys, sizes, chunk.time_ms, chunk.grown - self._grown]
            if self._names_removals:
                head.append(_removal_positions(chunk))
            encoded = msgspec.msgpack.encode(head)
            yield _LENGTH.pack(len(encoded)) + encoded
            stored_values = filter(None, chunk.before)
            if chunk.size <= _JOINED_BYTES_MAX:
                yield b"".join(stored_values)
            else:
                yield from stored_values  # Joining them would copy too much at once.


def _removal_positions(chunk: HistoryChunk) -> list[int]:
    if all(chunk.after):  # Most chunks have no removal, and this test is much quicker than the loop.
        return []
    return [position for position, stored in enumerate(chunk.after) if not stored]


def read_history_chunks(stream: ChunkStream, count: int, stored_values: SortedMap) -> list[HistoryChunk]:
    """Read `count` chunks, given the stored values that the snapshot's store has. Raises BadSnapshotError."""
    heads = []
    for _ in range(count):
        (head_bytes,) = _LENGTH.unpack(stream.take(_LENGTH.size))
        if not head_bytes:
            continue  # The writer has left this chunk out.
        head = _head(stream.take(head_bytes))
        before = tuple(stream.take(size) if size else None for size in head.sizes)
        if not all(map(is_whole, filter(None, before))):
            raise BadSnapshotError("a past record of the snapshot is too short")
        heads.append((head, before))
    chunks: list[HistoryChunk] = []
    later: dict[bytes, bytes | None] = {}
    # The chunks are built from the newest to the oldest, because `_infer_removals` goes back in time.
    while heads:
        head, before = heads.pop()
        # ELSEWHERE tells the history to look the stored value up when it is needed, and None marks a removal.
        after: list[bytes | None] = [ELSEWHERE] * len(before)
        removals = _infer_removals(head.keys, before, later, stored_values) if head.removals is None else head.removals
        for position in removals:
            after[position] = None
        chunk = chunk_of(head.revisions, head.keys, before, after)
        chunk.time_ms, chunk.grown = head.time_ms, head.grown
        chunks.append(chunk)
    return chunks[::-1]


def _infer_removals(
    keys: list[bytes], before: tuple[bytes | None, ...], later: dict[bytes, bytes | None], stored_values: SortedMap
) -> Iterator[int]:
    """The positions of a chunk's removals, for a head that does not list them.

    `later` has the stored value of each key as it was right after this chunk, unless that is the key's present stored
    value. This function rewinds it to the start of the chunk.
    """
    for position in reversed(range(len(keys))):
        key = keys[position]
        stored_after = later[key] if key in later else stored_values.get(key)
        if not stored_after:
            yield position
        later[key] = before[position]


def _head(encoded: bytes) -> _HistoryHead:
    try:
        head = _decode_head(encoded)
    except ValueError as error:
        raise BadSnapshotError(f"the history of the snapshot does not decode: {error}") from error
    has_even_columns = 0 < len(head.revisions) == len(head.keys) == len(head.sizes)
    last_removal = max(head.removals or [0])
    if not has_even_columns or last_removal >= len(head.sizes):
        raise BadSnapshotError("the history of the snapshot has columns of different lengths")
    return head
