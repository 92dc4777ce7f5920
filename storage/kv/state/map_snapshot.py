"""Writes a map of stored values into a snapshot and reads it back, from level 6 on (storage/kv/snapshot.py).

The map is the store's stored values, or the entries of an index. It is saved as it lies in memory, so nothing is
compressed to write it, and nothing is unpacked to read it.

The layout is:

1. The section `_Map`. Then, for each segment, the section `_SavedSegment`, its sections of hot pairs, and its sections
   of pages.
2. A section that says whether any key has a deadline. If none has, the map ends here.
3. For each segment, a section with its deadlines.
4. The three sets of timers (timers.py). Each set is a map in the form of point 1. An index has no timers, but three
   empty sets are written for it.

Servers divide the same pairs differently among segments, dicts and pages. So when replicas compare their state, they do
not hash these bytes, but those of `compared_pairs` and `compared_timers`.
"""

from array import array
from collections import deque
from collections.abc import Iterator
from functools import cache
from itertools import chain, islice
from typing import Annotated, Final

from msgspec import Meta, Struct, msgpack

from storage.chunk_stream import ChunkStream
from storage.errors import BadSnapshotError
from storage.kv.state.map_segment import MapSegment
from storage.kv.state.pages import CompressedPage, even_parts, weight_of
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.timers import Timers
from storage.kv.state.value_map import ValueMap
from transport.util.decoding import Decode, decoder

_SECTION_BYTES: Final = 1 << 20
"""A segment's hot pairs and pages are divided into sections of about this size."""
_LENGTH_BYTES: Final = 4
_COMPARED_PAIRS: Final = 256


class _Map(Struct, array_like=True):
    """The head of a map: its number of segments, and the bytes of its keys and values without compression."""

    segments: Annotated[int, Meta(ge=1)]
    size: int


class _SavedSegment(Struct, array_like=True):
    """The head of a segment: the lower bound of its keys, two fields of `MapSegment`, and how many sections follow."""

    first: bytes
    stale: dict[bytes, None]
    deletes: int
    hot_sections: int
    page_sections: int


_decode_map: Decode[_Map] = decoder(_Map)
_decode_segment: Decode[_SavedSegment] = decoder(_SavedSegment)
_decode_hot: Decode[dict[bytes, bytes]] = decoder(dict[bytes, bytes])
_decode_pages: Decode[list[CompressedPage]] = decoder(list[CompressedPage])
_decode_is_timed: Decode[bool] = decoder(bool)
_decode_deadlines: Decode[list[int]] = decoder(list[Annotated[int, Meta(ge=0)]])


def map_pieces(stored_values: ValueMap) -> Iterator[bytes]:
    """The bytes of a map as it is at this call, even if the map changes while the result is read.

    Reading the result raises DamagedPageError for a page with a wrong checksum, so that no damage reaches a disk.
    """
    # Every part captures its state here, and only encodes it later.
    parts = [_segment_pieces(stored_values), iter([section_of(bool(stored_values.timed_count))])]
    if stored_values.timed_count:
        parts.append(section_of(deadlines.tolist()) for deadlines in stored_values.segment_deadlines())
        parts += (
            map(_segment_pieces, stored_values.timers.sets()) if stored_values.HAS_TIMERS else [iter([_no_timers()])]
        )
    return chain(*parts)


def read_map[M: ValueMap](stream: ChunkStream, kind: type[M]) -> M:
    """The map that `map_pieces` wrote. kind: `ValueMap`, or its subclass for an index. Raises BadSnapshotError."""
    made = kind()
    segments = _load(stream, made)
    deadlines = []
    if read_section(stream, _decode_is_timed):
        deadlines = [array("Q", read_section(stream, _decode_deadlines)) for _ in range(segments)]
        if made.HAS_TIMERS:
            for timers in made.timers.sets():
                _load(stream, timers)
        elif stream.take(len(_no_timers())) != _no_timers():
            raise BadSnapshotError("an index of the snapshot has timers")
    made.finish_load(deadlines)
    return made


def compared_pairs(frozen: SortedMap) -> Iterator[bytes]:
    """For a digest: the pairs of a map, in bytes that do not depend on how they lie in segments and pages.

    Each piece has _COMPARED_PAIRS pairs, so this suits only a map with short values.
    """
    pairs = frozen.freeze()
    while some := [*islice(pairs, _COMPARED_PAIRS)]:
        yield msgpack.encode(some)


def compared_timers(frozen: ValueMap) -> Iterator[bytes]:
    """For a digest: the timers of a map, in the form of `compared_pairs`."""
    for timers in frozen.timers.sets() if frozen.timed_count else ():
        yield from compared_pairs(timers)


def section_of(content: object) -> bytes:
    """The content in MessagePack, after its length."""
    encoded = msgpack.encode(content)
    return len(encoded).to_bytes(_LENGTH_BYTES) + encoded


def read_section[T](stream: ChunkStream, decode: Decode[T]) -> T:
    """The content of the next section. Raises BadSnapshotError."""
    try:
        return decode(stream.take(int.from_bytes(stream.take(_LENGTH_BYTES))))
    except ValueError as error:
        raise BadSnapshotError(f"a block of the snapshot does not decode: {error}") from error


@cache
def _no_timers() -> bytes:
    """The empty timers of an index. To make and read them as maps would triple the cost of a small index."""
    return b"".join(piece for timers in Timers().sets() for piece in _segment_pieces(timers))


def _segment_pieces(pairs: SortedMap) -> Iterator[bytes]:
    """Freeze the segments now. This is not a generator, because that would freeze them only when it is first read."""
    return _frozen_pieces(deque(pairs.frozen_segments()), pairs.size())


def _frozen_pieces(segments: deque[tuple[bytes, MapSegment]], size: int) -> Iterator[bytes]:
    yield section_of(_Map(len(segments), size))
    # Each segment is let go once it is written. If the store has replaced that segment meanwhile, this frees its
    # memory.
    while segments:
        first, segment = segments.popleft()
        hot = _in_parts(segment.hot)
        groups = [
            segment.pages[part] for part in even_parts([len(page.data) for page in segment.pages], _SECTION_BYTES)
        ]
        yield section_of(_SavedSegment(first, segment.stale, segment.deletes, len(hot), len(groups)))
        yield from map(section_of, hot)
        for pages in groups:
            for page in pages:
                page.check()
            yield section_of(pages)


def _in_parts(hot: dict[bytes, bytes]) -> list[dict[bytes, bytes]]:
    """The hot pairs of a segment, divided into one dict for each section."""
    if weight_of(hot) <= _SECTION_BYTES:
        return [hot]
    pairs = [*hot.items()]
    return [dict(pairs[part]) for part in even_parts([*map(len, hot.values())], _SECTION_BYTES)]


def _load(stream: ChunkStream, empty: SortedMap) -> int:
    """Read the segments of a map into it; returns their number."""
    head = read_section(stream, _decode_map)
    empty.load((_read_segment(stream) for _ in range(head.segments)), head.size)
    return head.segments


def _read_segment(stream: ChunkStream) -> tuple[bytes, MapSegment]:
    head = read_section(stream, _decode_segment)
    hot: dict[bytes, bytes] = {}
    for _ in range(head.hot_sections):
        hot |= read_section(stream, _decode_hot)
    pages = tuple(page for _ in range(head.page_sections) for page in read_section(stream, _decode_pages))
    if not all(map(CompressedPage.is_sound, pages)):
        raise BadSnapshotError("a page of the snapshot does not match its checksum")
    count = len(hot) + sum(page.count for page in pages) - len(head.stale)
    return head.first, MapSegment(count, hot, pages, head.stale, head.deletes)
