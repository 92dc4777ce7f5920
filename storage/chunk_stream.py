"""Writes and reads a stream of bytes that is stored in the chunks of a snapshot.

The writers and readers of a snapshot do not think in chunks, but in *pieces* of any length, such as a header or a key.
A piece may go on in the next chunk. `chunks_of` packs pieces into chunks, and adds a CRC-32 of all their bytes.
`ChunkStream` reads them back. The stream does not record where a piece ends, so the reader has to know each length.

Several streams may follow each other in one snapshot, and each begins with a new chunk.
"""

from collections.abc import Iterable, Iterator
from struct import Struct
from zlib import crc32

from storage.errors import BadSnapshotError
from storage.state_machine import SNAPSHOT_CHUNK_BYTES_MAX

END_CHUNK = None
"""Put this among the pieces to end the chunk early. A server does other work between two chunks, so that keeps it
responsive when a few bytes take long to make."""

_CHECKSUM = Struct(">I")


def chunks_of(pieces: Iterable[bytes | None]) -> Iterator[bytes]:
    """Pack the pieces and their checksum into chunks. The pieces are read only as the chunks are taken."""
    checksum = 0
    buffer = bytearray()
    for piece in pieces:
        buffer += piece or b""
        while len(buffer) >= SNAPSHOT_CHUNK_BYTES_MAX or (piece is END_CHUNK and buffer):
            chunk = bytes(buffer[:SNAPSHOT_CHUNK_BYTES_MAX])
            del buffer[:SNAPSHOT_CHUNK_BYTES_MAX]
            checksum = crc32(chunk, checksum)
            yield chunk
    rest = bytes(buffer) + _CHECKSUM.pack(crc32(buffer, checksum))
    yield rest[:SNAPSHOT_CHUNK_BYTES_MAX]
    if len(rest) > SNAPSHOT_CHUNK_BYTES_MAX:  # The checksum did not fit into the last chunk.
        yield rest[SNAPSHOT_CHUNK_BYTES_MAX:]


class ChunkStream:
    """Reads pieces out of chunks, and takes each chunk when it is needed."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._buffer = b""
        self._at = 0
        """The position of the next unread byte in the buffer."""
        self._checksum = 0
        self._summed = 0
        """The position up to which the buffer is in `_checksum`. It lags behind `_at`, because one CRC call for each
        chunk is much quicker than one for each piece."""

    def check(self, what: str) -> None:
        """Read the checksum. Raises BadSnapshotError if it is not that of all bytes before it."""
        self._sum_up()
        expected = self._checksum
        if _CHECKSUM.unpack(self.take(_CHECKSUM.size)) != (expected,):
            raise BadSnapshotError(f"{what} does not match its checksum")

    def _sum_up(self) -> None:
        self._checksum = crc32(memoryview(self._buffer)[self._summed : self._at], self._checksum)
        self._summed = self._at

    def take(self, length: int) -> bytes:
        """Read `length` bytes. Raises BadSnapshotError when there are fewer."""
        end = self._at + length
        if end > len(self._buffer):
            self._refill(length)
            end = length  # The buffer now begins with this piece.
        piece = self._buffer[self._at : end]
        self._at = end
        return piece

    def take_pairs(self, lengths: Struct, count: int) -> Iterator[tuple[bytes, bytes]]:
        """Read `count` pairs of pieces, such as keys and values. Raises BadSnapshotError.

        Each pair begins with its two lengths, in the format `lengths`. This takes half as long as calls of `take`. Read
        nothing else from the stream until the iterator has ended.
        """
        head = lengths.size
        unpack = lengths.unpack_from
        for _ in range(count):
            if self._at + head > len(self._buffer):
                self._refill(head)
            first, second = unpack(self._buffer, self._at)
            if self._at + head + first + second > len(self._buffer):
                self._refill(head + first + second)
            middle = self._at + head + first
            self._at, start = middle + second, self._at + head
            yield self._buffer[start:middle], self._buffer[middle : self._at]

    def is_at_end(self) -> bool:
        """Whether everything was read. This uses up the following chunks, so call it only at the end."""
        return self.is_between_chunks() and not any(self._chunks)

    def is_between_chunks(self) -> bool:
        """Whether the chunks that were taken so far are read to their end."""
        return self._at == len(self._buffer)

    def untouched(self) -> Iterator[bytes]:
        """The chunks that have not been taken yet, which belong to whatever follows this stream."""
        return self._chunks

    def _refill(self, length: int) -> None:
        """Drop what was read from the buffer, and add chunks until it has `length` bytes."""
        self._sum_up()
        parts = [self._buffer[self._at :]]
        size = len(parts[0])
        while size < length:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise BadSnapshotError(f"the snapshot ends {length - size} bytes early")
            parts.append(chunk)
            size += len(chunk)
        self._buffer, self._at, self._summed = b"".join(parts), 0, 0
