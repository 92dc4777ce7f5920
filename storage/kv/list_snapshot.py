"""Writes and reads the long lists in a snapshot, such as that of the leases, from level 8 on (snapshot.py).

A list is a series of small frames that ends with an empty one. As a single frame, the keys of all leases would be
copied several times while a server writes or loads them. Where a frame ends follows from the items alone, because
replicas compare these bytes.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Raw
from msgspec.msgpack import encode

from storage.chunk_stream import END_CHUNK, ChunkStream
from storage.kv.state.leases import LeaseRow
from storage.kv.state.map_snapshot import frame_of, read_frame
from transport.util.decoding import Decode

_FRAME_BYTES: Final = 64 << 10
_KEYS_PER_ROW: Final = 64


def list_pieces(items: Iterable[object]) -> Iterator[bytes | None]:
    """Yield the frames of a list. Each is made only when it is taken, and None (END_CHUNK) asks for a pause."""
    some: list[Raw] = []
    size = 0
    for encoded in map(encode, items):
        some.append(Raw(encoded))
        size += len(encoded)
        if size >= _FRAME_BYTES:
            yield frame_of(some)
            yield END_CHUNK  # A frame may have thousands of items, so the server does other work before the next frame.
            some, size = [], 0
    if some:
        yield frame_of(some)
    yield frame_of([])


def read_list[T](stream: ChunkStream, decode: Decode[list[T]]) -> Iterator[T]:
    """The items of the next list. Raises BadSnapshotError."""
    while some := read_frame(stream, decode):
        yield from some


def short_rows(rows: Iterable[LeaseRow]) -> Iterator[LeaseRow]:
    """The same leases, with several rows for a lease that has many keys, so that no item outgrows a frame."""
    for lease, ttl_ms, ends_ms, keys in rows:
        for first in range(0, len(keys) or 1, _KEYS_PER_ROW):  # A lease without keys still needs a row.
            yield lease, ttl_ms, ends_ms, keys[first : first + _KEYS_PER_ROW]
