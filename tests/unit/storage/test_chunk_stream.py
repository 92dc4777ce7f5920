"""Bytes survive the borders of chunks, and damage is found."""

import pytest

from storage.chunk_stream import ChunkStream, chunks_of
from storage.errors import BadSnapshotError
from storage.state_machine import SNAPSHOT_CHUNK_BYTES_MAX


@pytest.mark.parametrize("beyond", range(-5, 2))
def test_a_piece_or_the_checksum_may_span_two_chunks(beyond):
    """The border falls at each byte of the checksum."""
    piece = b"x" * (SNAPSHOT_CHUNK_BYTES_MAX + beyond)
    chunks = list(chunks_of([piece]))
    assert max(map(len, chunks)) <= SNAPSHOT_CHUNK_BYTES_MAX
    stream = ChunkStream(chunks)
    assert stream.take(len(piece)) == piece
    stream.check("the piece")
    assert stream.is_at_end()


@pytest.mark.parametrize(("damaged", "words"), [(b"abd", "checksum"), (b"a", "2 bytes early")])
def test_damage_is_refused(damaged, words):
    """The error tells a changed byte from missing ones."""
    stream = ChunkStream(chunk.replace(b"abc", damaged) for chunk in chunks_of([b"abc"]))
    stream.take(3)
    with pytest.raises(BadSnapshotError, match=words):
        stream.check("the piece")
