"""Finds the largest instances of replicated classes, and measures their keys, values and indexes.

The survey of tables (sizes.py) reads a sample, which says little about one instance among thousands. So this survey
visits all the data in its range, and still unpacks little of it, because the keys of an instance are adjacent.

A map segment or a page that lies within one instance counts as a whole. A page is unpacked only if an instance ends in
it, or if its segment has stale keys and is not within one instance.

A `Piece` is some pairs of one instance: one of their keys, their number and their size. Sizes are memory or, with
`for_quota`, the uncompressed bytes that the quota counts. Deadlines and leases are left out, because they are not
ordered by instance.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec import Struct

from storage.kv.messages.keys import Span, prefix_span
from storage.kv.messages.layout import KEY_COUNTERS, instance_of
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.map_segment import MapSegment
from storage.usage.sizes import MapWalk, Piece

INSTANCES_MAX = 2_000
"""A survey that has found more instances keeps only the INSTANCES_MAX // 2 largest, which bounds its memory."""

_KEY_COUNTERS: Final = KEY_COUNTERS.encode()


class InstanceSize(Struct, gc=False):
    """What one instance takes."""

    prefix: bytes
    keys: float = 0
    size: float = 0
    index_size: float = 0
    """The part of `size` that its indexes take."""
    exists: bool = False
    """Whether it has more than the counters of `Table.add`, which outlive their instance."""


class InstanceSurvey:
    """One measurement of the instances that lie in `span`, and wholly under one of the prefixes in `within`."""

    def __init__(self, span: Span, within: tuple[bytes, ...], *, for_quota: bool) -> None:
        self._within, self._for_quota = within, for_quota
        # The walk covers the part of the span from the first prefix to the last. Without prefixes, that part is empty.
        self._start = max(span[0], min(within, default=span[1]))
        self._end = min(span[1], max((prefix_span(prefix)[1] for prefix in within), default=span[0]))
        self._instances: dict[bytes, InstanceSize] = {}

    def largest(self) -> list[InstanceSize]:
        """The instances that were found, beginning with the largest."""
        found = (instance for instance in self._instances.values() if instance.exists)
        return sorted(found, key=lambda instance: (-instance.size, instance.prefix))

    def steps(self, keys: Keyspace) -> Iterator[None]:
        """Go through the store, and yield after each segment so that the server can work. Raises DamagedPageError."""
        for pieces in _InstanceWalk(keys.stored_values, for_quota=self._for_quota).between(self._start, self._end):
            for key, pairs, size in pieces:
                self._add(key, size, pairs=pairs)
            self._forget_smaller()
            yield
        # An index counts to the instance that has its definition's key.
        for key, size in keys.indexes.sizes(for_quota=self._for_quota):
            self._add(key, size, is_index=True)
            self._forget_smaller()
            yield
        if not self._for_quota:
            # `sizes` has left the closed indexes out. Every ready index has a pair in their shared map, so this walk
            # adds the overhead of each.
            overhead = keys.indexes.overhead_bytes()
            for pieces in _InstanceWalk(keys.indexes.closed).between(self._start, self._end):
                for key, pairs, size in pieces:
                    self._add(key, size + pairs * overhead, is_index=True)
                self._forget_smaller()
                yield

    def _add(self, key: bytes, size: float, *, pairs: float = 0, is_index: bool = False) -> None:
        """Count a size to the instance of a key, unless that instance is outside the survey."""
        prefix = instance_of(key)
        if not (self._start <= prefix < self._end and prefix.startswith(self._within)):
            return
        if (instance := self._instances.get(prefix)) is None:
            instance = self._instances[prefix] = InstanceSize(prefix)
        instance.keys += pairs
        instance.size += size
        instance.index_size += size if is_index else 0
        instance.exists |= not key.startswith(_KEY_COUNTERS, len(prefix))

    def _forget_smaller(self) -> None:
        if len(self._instances) > INSTANCES_MAX:
            # The last instance stays even if it is small so far, because it may go on in the next segment.
            unfinished = self._instances[max(self._instances)]
            larger = sorted(self._instances.values(), key=lambda instance: -instance.size)[: INSTANCES_MAX // 2]
            self._instances = {instance.prefix: instance for instance in (*larger, unfinished)}


class _InstanceWalk(MapWalk):
    """Divides one sorted map among the instances.

    The base class holds the map in `_pairs`, and gives the sizes: `_whole` for a segment that needs no unpacking,
    `_packed_size` for a page, and `_ratio` for each byte of a hot pair.
    """

    def between(self, start: bytes, end: bytes) -> Iterator[Iterable[Piece]]:
        """The pieces of each segment that overlaps a range."""
        for low, high, segment in self._pairs.walk_segments():
            if low >= end:
                return
            if high and high <= start:  # The segment lies before the range. `high` is empty for the last segment.
                yield ()
            elif _is_one_instance(low, high):
                yield [self._whole(low, segment)] if segment.count else ()
            else:
                yield self._pieces(segment, high)

    def _pieces(self, segment: MapSegment, end: bytes) -> Iterator[Piece]:
        """The pieces of a segment that may hold several instances. end: the segment's upper bound."""
        yield from _by_instance(sorted(segment.hot), segment.hot, self._ratio)
        for following, page in enumerate(segment.pages, 1):
            page_end = segment.pages[following].first if following < len(segment.pages) else end
            content = page.content_bytes()
            size = self._packed_size(page.memory(), content)
            # A large page holds a single pair. Any other page may have stale keys, which only unpacking can leave out.
            if page.is_large or (_is_one_instance(page.first, page_end) and not segment.stale):
                yield Piece(page.first, page.count, size)
            else:
                pairs = page.unpack()
                yield from _by_instance([key for key in pairs if key not in segment.stale], pairs, size / content)


def _is_one_instance(start: bytes, end: bytes) -> bool:
    """Whether all keys from `start` to `end` belong to one instance, and `start` can stand for them."""
    prefix = instance_of(start)
    # `start` becomes the key of the piece. If that were a counter of `Table.add`, `_add` would take the whole piece for
    # counters, which do not show that the instance exists.
    return bool(prefix) and end.startswith(prefix) and not start.startswith(_KEY_COUNTERS, len(prefix))


def _by_instance(keys: list[bytes], values: Mapping[bytes, bytes], size_per_byte: float) -> Iterator[Piece]:
    """One piece for each instance among some sorted keys."""
    start = 0
    while start < len(keys):
        prefix = instance_of(keys[start])
        end = bisect_left(keys, prefix_span(prefix)[1], start) if prefix else start + 1
        own = keys[start:end]
        content = sum(map(len, own)) + sum(map(len, map(values.__getitem__, own)))
        # The piece gets the last key, because the counters sort before an instance's fields.
        yield Piece(own[-1], len(own), content * size_per_byte)
        start = end
