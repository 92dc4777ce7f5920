"""Estimates how much of the store each table takes, in the terms of the memory budget (growth.py) or of the quota.

The budget counts memory after compression, while the quota counts plain bytes. `SizeEstimate` adds up the totals, and
`MapWalk` measures one sorted map, such as the store's stored values, without unpacking most of it.

A map segment that lies within one table is counted from the sizes of its pages. The other segments are mixed and have
to be read, so they are sampled if there are many. A sampled pair or page stands for all those that were not read. For
example, if it had a chance of 1 in 20 to be read, it counts 20 times.

`SizeEstimate.steps` is a generator that yields after each segment, so that the server can do other work in between. The
store may change meanwhile, which is accepted because a frozen view would make writes copy their segments.

`path` is a key's match of the regular expression `match_table`, and says to which table the key counts:
- A row has the groups `class` and `table`, and a plain field has only `class`.
- A key in a `folder` beside a table, such as `~index` or `~queue`, has that table's name in `served`. `state` is the
  next part of the key, such as "/delayed/", or "/last" for the id of a topic's last message.
- A key outside of all classes has `segment`, which is the part up to its first slash.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from random import Random
from typing import Final, Literal, NamedTuple
from zlib import crc32

from msgspec import Struct

from storage.kv.messages.keys import key_text
from storage.kv.messages.layout import match_table
from storage.kv.messages.topic_keys import ids_in
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.leases import LEASED_KEY_BYTES
from storage.kv.state.map_segment import MapSegment
from storage.kv.state.pages import PAGE_VALUES, CompressedPage, this_thread
from storage.kv.state.queue_timers import DEADLINE_BYTES
from storage.kv.state.sorted_map import SortedMap
from storage.kv.tables.catalog import QUEUE_ITEM

SAMPLED_PAIRS = 30_000
"""About how many pairs of each map are read. A page counts as PAGE_VALUES, because a few large pairs cost as much."""
TABLES_MAX: Final = 2_000
"""An estimate that has found so many tables forgets the smaller half, which bounds its own memory."""

_STRATA: Final = 256
"""Pages are sampled in so many groups, and the name of a page's first table chooses its group."""
_ITEM_STATES: Final = b"/delayed/", b"/claimed/", b"/failed/"

Kind = Literal["table", "queue", "topic", "fields", "keys"]
_Name = tuple[bytes, bytes]
"""The `prefix` and `field` of a `TableSize`."""


class TableSize(Struct, gc=False):
    """A field of all instances of a class, or its plain fields, or the plain keys with one first segment."""

    prefix: bytes
    """The prefix of the class, or the segment."""
    field: bytes
    kind: Kind
    rows: float = 0
    size: float = 0
    index_size: float = 0
    """The part of `size` that its indexes take."""


class Piece(NamedTuple):
    """Some pairs of one table or instance, and one of their keys."""

    key: bytes
    pairs: float
    size: float


class SizeEstimate:
    """One estimate. A quota counts only the stored values and the entries of indexes, and both without compression."""

    def __init__(self, *, for_quota: bool) -> None:
        self._for_quota = for_quota
        self._tables: dict[_Name, TableSize] = {}

    def largest(self) -> list[TableSize]:
        """The tables that were found, beginning with the largest."""
        return sorted(self._tables.values(), key=lambda table: -table.size)

    def steps(self, keys: Keyspace) -> Iterator[None]:
        """Go through the store. A step handles at most one segment. Raises DamagedPageError."""
        for pieces in MapWalk(keys.stored_values, for_quota=self._for_quota):
            for key, pairs, size in pieces:
                self._add(key, size, pairs=pairs)
            yield
        for key, size in keys.indexes.sizes(for_quota=self._for_quota):
            self._add(key, size, is_index=True)
            yield
        if not self._for_quota:
            yield from self._other_memory(keys)

    def _other_memory(self, keys: Keyspace) -> Iterator[None]:
        """Count the closed indexes, the timers of deadlines, and the keys that leases hold.

        A timer's key is a deadline followed by the store's key.
        """
        overhead = keys.indexes.overhead_bytes()
        for pieces in MapWalk(keys.indexes.closed):
            for key, pairs, size in pieces:
                self._add(key, size + pairs * overhead, is_index=True)
            yield
        for timers, overhead in keys.stored_values.timers.sets_with_overhead():
            for pieces in MapWalk(timers, key_at=DEADLINE_BYTES):
                for key, pairs, size in pieces:
                    self._add(key, size + pairs * (DEADLINE_BYTES + overhead))
                yield
        random, chance = Random(0).random, min(1, SAMPLED_PAIRS / max(len(keys.leases.of_key), 1))
        for key in [*keys.leases.of_key]:
            if random() < chance:
                self._add(key, (LEASED_KEY_BYTES + len(key)) / chance)
                yield

    def _add(self, key: bytes, size: float, *, pairs: float = 0, is_index: bool = False) -> None:
        """Add a size to the table of this key. pairs: how many of the store's stored values that size stands for."""
        path = match_table(key)
        if path is None:
            return
        name = _name_of(path)
        table = self._tables.get(name)
        if table is None:
            if len(self._tables) == TABLES_MAX:
                self._tables = {(kept.prefix, kept.field): kept for kept in self.largest()[: TABLES_MAX // 2]}
            table = self._tables[name] = TableSize(*name, "table")
        # A field counts as a table until a key shows otherwise, and its first row settles the kind.
        if pairs and not table.rows and table.kind == "table":
            table.kind = _kind_of(path)
        if _is_row(path):
            table.rows += pairs
        table.size += size
        if is_index:
            table.index_size += size


class MapWalk:
    """Divides one sorted map among the tables. key_at: where the store's key begins in a key of this map."""

    def __init__(self, pairs: SortedMap, *, for_quota: bool = False, key_at: int = 0) -> None:
        self._pairs, self._for_quota, self._key_at = pairs, for_quota, key_at
        self._ratio, self._unpacked_share = (1.0, 0.0) if for_quota else pairs.packing()
        """The budget counts a byte outside the pages as if it were compressed as well as the pages are, which is as
        `_ratio` bytes of memory. `_unpacked_share` is the number of such bytes for each byte in the pages.
        """
        total_bytes = pairs.size() if for_quota else pairs.memory()
        self._chance_per_byte = SAMPLED_PAIRS / max(1, total_bytes)
        """Large pairs are more likely to be read, so that a table with a few large rows is not missed."""
        self._random = Random(0).random
        self._credits = [self._random() for _ in range(_STRATA)]
        """For each group of pages, their chances added up. A page is read when that sum passes 1."""

    def __iter__(self) -> Iterator[Iterable[Piece]]:
        """The pieces of each segment, after a first pass that counts the pairs from which the sample is drawn."""
        mixed = 1  # not 0, because it is a divisor
        for start, end, segment in self._pairs.walk_segments():
            if not self._is_one_table(start, end):
                mixed += len(segment.hot) + PAGE_VALUES * len(segment.pages)
            yield ()  # so that the caller can do other work
        chance = min(1, SAMPLED_PAIRS / mixed)
        for start, end, segment in self._pairs.walk_segments():
            yield [self._whole(start, segment)] if self._is_one_table(start, end) else self._sampled(segment, chance)

    def _is_one_table(self, start: bytes, end: bytes) -> bool:
        """Whether a segment with these bounds lies within one table. That never holds for timers, which sort by
        time."""
        path = None if self._key_at else match_table(start)
        # `path[0]` is the matched prefix. If it ends in a slash, all keys with that prefix count to the same table.
        return path is not None and path[0].endswith(b"/") and end.startswith(path[0])

    def _whole(self, start: bytes, segment: MapSegment) -> Piece:
        """The piece for a segment that lies within one table. No page is unpacked for it."""
        unpacked: float = sum(map(len, segment.hot)) + sum(map(len, segment.hot.values()))
        pages = [page for page in segment.pages if not page.is_large] if segment.stale else []
        if pages:  # The pages still hold the pairs that were replaced or deleted, so subtract those at the mean size.
            mean = sum(page.content_bytes() for page in pages) / sum(page.count for page in pages)
            unpacked -= len(segment.stale) * mean
        memory, content = (
            sum(page.memory() for page in segment.pages),
            sum(page.content_bytes() for page in segment.pages),
        )
        return Piece(start, segment.count, self._packed_size(memory, content) + unpacked * self._ratio)

    def _sampled(self, segment: MapSegment, least_chance: float) -> Iterator[Piece]:
        """The pieces for a sample of a segment's hot pairs and pages, each scaled up by its chance of being read."""
        for key, value in segment.hot.items():
            size, drawn = (len(key) + len(value)) * self._ratio, self._random()
            if drawn < least_chance or drawn < size * self._chance_per_byte:
                chance = min(1, max(least_chance, size * self._chance_per_byte))
                yield Piece(key[self._key_at :], 1 / chance, size / chance)
        for page in segment.pages:
            size = page.content_bytes() if self._for_quota else page.memory()
            # Reading a page costs as much as PAGE_VALUES pairs, so its chance is that much lower.
            chance = size * self._chance_per_byte / PAGE_VALUES
            if chance < least_chance:
                chance = least_chance
            elif chance > 1:
                chance = 1
            if self._is_drawn(page, chance):
                for piece in self._parts(page, segment):
                    yield Piece(piece.key, piece.pairs / chance, piece.size / chance)

    def _is_drawn(self, page: CompressedPage, chance: float) -> bool:
        """Draw every nth of the pages that begin with the same table. Random pages would need a much larger sample."""
        path = match_table(page.first, self._key_at)
        stratum = crc32(b"".join(_name_of(path))) % _STRATA if path else 0
        drawn, self._credits[stratum] = divmod(self._credits[stratum] + chance, 1)
        return bool(drawn)

    def _parts(self, page: CompressedPage, segment: MapSegment) -> Iterator[Piece]:
        """Divide a page among its tables. Each part is compressed again, because some may compress much better."""
        parts: defaultdict[object, dict[bytes, bytes]] = defaultdict(dict)
        # A large page has one pair, and unpacking it would compute the checksum of megabytes.
        pairs = {page.first: b""} if page.is_large else page.unpack()
        for key, value in pairs.items():
            path = match_table(key, self._key_at)
            parts[path and (_name_of(path), _is_row(path))][key] = value
        contents = [b"".join([*part, *part.values()]) for part in parts.values()]
        weights = [len(this_thread.compress(content)) for content in contents] if len(parts) > 1 else [1]
        sizes = _divided(page.memory(), weights)
        # For the budget, `_packed_size` adds the effect that this page has on the count of the map's unpacked pairs.
        # That is left out if this segment has hot pairs: deleting the table would pack those, and their count would no
        # longer depend on this page.
        if self._for_quota or not segment.hot:
            sizes = [*map(self._packed_size, sizes, _divided(page.content_bytes(), [*map(len, contents)]))]
        for part, size in zip(parts.values(), sizes, strict=True):
            stale = [len(key) + len(part[key]) for key in part.keys() & segment.stale.keys()]
            yield Piece(next(iter(part))[self._key_at :], len(part) - len(stale), size - sum(stale) * self._ratio)

    def _packed_size(self, memory: float, content: float) -> float:
        """The size to report for pages that take `memory` bytes, and hold `content` bytes before compression.

        That is not simply `memory`, because the budget counts the map's unpacked pairs at the mean compression of all
        pages. So a page that compresses worse than the mean also raises their count, and a page that compresses better
        lowers it. `memory - content * self._ratio` is that difference from the mean. `min` and `max` keep the result
        near the real memory.
        """
        if self._for_quota:
            return content
        return max(memory / 2, memory + min(1, self._unpacked_share) * (memory - content * self._ratio))


def _divided(total: int, weights: list[int]) -> list[float]:
    scale = total / sum(weights)
    return [scale * weight for weight in weights]


def _name_of(path: re.Match[bytes]) -> _Name:
    return path["class"] or path["segment"], path["table"] or path["served"] or b""


def _is_row(path: re.Match[bytes]) -> bool:
    """Whether a key counts as a row. In the folders beside a table, only the items of a queue do."""
    return not path["folder"] or (path["folder"] == b"~queue" and path["state"] in _ITEM_STATES)


def _kind_of(path: re.Match[bytes]) -> Kind:
    """Servers do not have the classes, so the kind of a field follows from the spelling of its keys."""
    if not (path["table"] or path["served"]):
        return "keys" if path["segment"] else "fields"
    row = path.string[path.end() :]
    if path["folder"] in (b"~queue", b"~schedule") or (path["table"] and QUEUE_ITEM.search(row)):
        return "queue"
    return "topic" if path["state"] == b"/last" or ids_in(key_text(row)) else "table"
