"""A segment of a sorted map (sorted_map.py), which holds the pairs of one range of keys.

The pages (pages.py) are in key order. The range of a page goes from its first key up to the next page's first key. The
first page's range also has all lower keys, and the last page's all higher ones.

A write changes no page. It marks the key as stale there, and puts the pair into the dict. So each key counts in one
place only, and a page is compressed anew once for all the writes that it has had when its segment is packed.

A key's value is in `hot` if the key is there, and otherwise in its page unless the key is in `stale`. A deleted cold
key is stale without being hot. A *run* is a page's current pairs merged with the hot keys in its range, which lie
beside it.

The map itself writes to `hot` and keeps the counts. A `number` is the position of a page in `pages`.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, compress, filterfalse
from operator import attrgetter
from sys import maxsize
from typing import Final

from msgspec import Struct

from storage.kv.state.pages import NOTED_PART, CompressedPage, is_scant, pages_of, weight_of

DELETED_BYTES: Final = 150
"""About how much memory the stale key of a deleted pair takes."""

_FIRST: Final = attrgetter("first")
_COUNT: Final = attrgetter("count")


class MapSegment(Struct, eq=False, gc=False):
    """The pairs of one range of keys."""

    count: int = 0
    """The number of pairs that reads see, hot or cold. The map keeps it current."""
    hot: dict[bytes, bytes] = {}
    pages: tuple[CompressedPage, ...] = ()
    stale: dict[bytes, None] = {}
    """The keys in pages that were overwritten or deleted since. It is a dict with no values, because the garbage
    collector would track a set."""
    deletes: int = 0
    """How many deletes have left a dead pair in a page since the segment was packed."""
    epoch: object = None
    """The token of the map that may change the segment in place. Any other map shares the segment, and has to copy it
    first. This has nothing to do with the epochs that a restore begins."""
    order: list[bytes] | None = None
    """The hot keys in order, or None until a read of a range needs them. From then on, the map updates this list
    whenever it adds or removes a hot key."""

    @classmethod
    def of_pages(cls, pages: Iterable[CompressedPage]) -> MapSegment:
        """A segment without hot pairs."""
        pages = tuple(pages)
        return cls(sum(page.count for page in pages), pages=pages)

    def weight(self) -> int:
        """About how much memory its changes take until it is packed."""
        return weight_of(self.hot) + DELETED_BYTES * self.deletes

    def copy(self, epoch: object) -> MapSegment:
        """An equal segment that can be changed."""
        order = self.order.copy() if self.order else None
        return MapSegment(self.count, self.hot.copy(), self.pages, self.stale.copy(), self.deletes, epoch, order)

    def joined(self, upper: MapSegment) -> MapSegment:
        """One segment for this and the next."""
        hot, stale = self.hot | upper.hot, self.stale | upper.stale
        return MapSegment(self.count + upper.count, hot, self.pages + upper.pages, stale, self.deletes + upper.deletes)

    def get(self, key: bytes) -> bytes | None:
        """The value of a key, None when there is none."""
        value = self.hot.get(key)
        if value is not None or not self.pages or key in self.stale:
            return value
        # This is `_number_of` written out, which saves a call for each read.
        return self.pages[bisect_right(self.pages, key, 1, key=_FIRST) - 1].get(key)

    def take_cold(self, key: bytes) -> bytes | None:
        """Make the pages' pair of a key stale, and return its value; None if they have no current pair of that key.

        The key must not be hot. `count` stays as it is, because the caller may go on to make the pair hot.
        """
        if not self.pages or key in self.stale:
            return None
        number = self._number_of(key)
        page = self.pages[number]
        value = page.get(key)
        if value is not None:
            if page.count == 1:  # The page has nothing else, so it is dropped at once. A large value is such a page.
                self.pages = self.pages[:number] + self.pages[number + 1 :]
            else:
                self.stale[key] = None
        return value

    def hot_keys(self, start: bytes, end: bytes) -> list[bytes]:
        """The hot keys of a range, in order."""
        if not self.hot:
            return []
        order = self.order
        if order is None:
            order = self.order = sorted(self.hot)
        return order[bisect_left(order, start) : bisect_left(order, end)]

    def runs(self, start: bytes, end: bytes, step: int) -> Iterator[Iterator[tuple[bytes, bytes]]]:
        """The pairs of a range, page by page. step: 1 for rising keys, -1 for falling ones."""
        hot = self.hot_keys(start, end)
        if not self.pages:
            yield _run(self.hot, hot[::step])
            return
        for number in self._numbers_of(start, end)[::step]:
            keys, values = self.pages[number].read()
            part = slice(bisect_left(keys, start), bisect_left(keys, end))
            keys, values = keys[part], values[part]
            if self.stale and not self.stale.keys().isdisjoint(keys):
                is_current = [key not in self.stale for key in keys]
                keys, values = [*compress(keys, is_current)], [*compress(values, is_current)]
            # If the page has no pair in the range, the hot pairs need no merging, and are looked up only as they are
            # read. That is usual for a queue, whose new items come after its page and whose readers take only a few.
            if hot and not keys:
                yield _run(self.hot, self._keys_beside(number, hot)[::step])
            elif hot and (beside := self._beside(number, hot)):
                yield iter(sorted([*zip(keys, values, strict=True), *beside.items()])[::step])
            else:
                yield zip(keys[::step], values[::step], strict=True)

    def all_runs(self) -> Iterator[Iterator[tuple[bytes, bytes]]]:
        """All pairs in order, page by page. This does not use the cache of pages, so each page's checksum is tested."""
        hot = sorted(self.hot)
        if not self.pages:
            yield _run(self.hot, hot)
        for number, page in enumerate(self.pages):
            pairs = self._current(page)
            yield iter(sorted((pairs | self._beside(number, hot)).items()) if hot else pairs.items())

    def count_between(self, start: bytes, end: bytes) -> int:
        """The number of pairs in a range. At most two pages are read."""
        count = len(self.hot_keys(start, end))
        if self.pages:
            pages = [self.pages[number] for number in self._numbers_of(start, end)]
            # Only the first and the last page can have keys outside the range. The set counts a lone page once. The
            # pages also have the stale keys, which are deleted or were counted as hot, so those are subtracted.
            count += sum(_count(page.read()[0], start, end) for page in {*pages[:1], *pages[-1:]})
            count += sum(page.count for page in pages[1:-1]) - _count(self.stale, start, end)
        return count

    def rank(self, key: bytes) -> int:
        """How many of the segment's keys are lower than this key. At most one page is read."""
        rank = len(self.hot_keys(b"", key))
        if self.pages and self.pages[0].first < key:
            number = self._number_of(key)
            rank += sum(map(_COUNT, self.pages[:number])) + bisect_left(self.pages[number].read()[0], key)
            rank -= _count(self.stale, b"", key)
        return rank

    def key_at(self, rank: int) -> bytes:
        """The key that has this `rank`. At most one page is read."""
        hot, stale = self.order or sorted(self.hot), sorted(self.stale)
        if not self.pages:
            return hot[rank]
        cold_before = [0, *accumulate(map(_COUNT, self.pages))]  # for each page, the pairs in the pages before it

        def keys_below(number: int) -> int:
            """How many of the segment's keys come before the range of a page."""
            first = self.pages[number].first if number else b""
            return cold_before[number] + bisect_left(hot, first) - bisect_left(stale, first)

        # The key lies in the range of the last page that has no more than `rank` keys before it.
        number = bisect_right(range(len(self.pages)), rank, key=keys_below) - 1
        keys = self.pages[number].read()[0]
        if hot or stale:
            keys = sorted([*filterfalse(self.stale.__contains__, keys), *self._keys_beside(number, hot)])
        return keys[rank - keys_below(number)]

    def keys_with(self, part: bytes) -> list[bytes]:
        """In order, the keys that contain these bytes.

        Each page notes whether it has a key with NOTED_PART, so a search for that part unpacks only those pages.
        """
        pages = [page for page in self.pages if page.has_noted_part] if NOTED_PART in part else self.pages
        # One search in a dict's joined keys rules out most dicts. It can match across two keys, so each is tested
        # again.
        likely = (pairs for pairs in (self.hot, *map(self._current, pages)) if part in b"".join(pairs))
        return sorted(key for pairs in likely for key in pairs if part in key)

    def packed(self, pairs_max: int = maxsize) -> MapSegment:
        """An equal segment without hot pairs and stale keys. It shares the pages in whose range nothing has changed.

        pairs_max: about how many pairs a new page has at most.
        """
        if self.count == len(self.hot):  # No page has a pair left that is needed, so none is unpacked.
            return self.of_pages(pages_of(self.hot, pairs_max))
        # Only the pages in whose range a key was written or deleted are made anew.
        changes: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        for key, value in self.hot.items():
            changes[self._number_of(key)][key] = value
        touched = {*changes, *map(self._number_of, self.stale.keys() - self.hot.keys())}
        pages: list[CompressedPage] = []
        pairs: dict[bytes, bytes] = {}
        for number, page in enumerate(self.pages):
            # Pairs that are too few to compress well (`is_scant`) stay in `pairs`, and join those of the next page.
            if pairs or number in touched:
                pairs |= self._current(page) | changes[number]
                if not is_scant(pairs):
                    pages += pages_of(pairs, pairs_max)
                    pairs = {}
            else:
                pages.append(page)
        return self.of_pages([*pages, *pages_of(pairs, pairs_max)])

    def _number_of(self, key: bytes) -> int:
        """The position of the page in whose range a key lies. The first page also takes all lower keys."""
        return bisect_right(self.pages, key, 1, key=_FIRST) - 1

    def _numbers_of(self, start: bytes, end: bytes) -> range:
        """The positions of the pages whose ranges overlap this range."""
        return range(self._number_of(start), bisect_left(self.pages, end, 1, key=_FIRST))

    def _current(self, page: CompressedPage) -> dict[bytes, bytes]:
        pairs = page.unpack()
        for key in self.stale.keys() & pairs.keys():
            del pairs[key]
        return pairs

    def _beside(self, number: int, hot: list[bytes]) -> dict[bytes, bytes]:
        return {key: self.hot[key] for key in self._keys_beside(number, hot)}

    def _keys_beside(self, number: int, hot: list[bytes]) -> list[bytes]:
        """Those of these sorted hot keys that lie in the range of a page."""
        first = bisect_left(hot, self.pages[number].first) if number else 0
        end = bisect_left(hot, self.pages[number + 1].first) if number + 1 < len(self.pages) else len(hot)
        return hot[first:end]


def _run(pairs: Mapping[bytes, bytes], keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
    return zip(keys, map(pairs.__getitem__, keys), strict=True)


def _count(keys: Iterable[bytes], start: bytes, end: bytes) -> int:
    return len([key for key in keys if start <= key < end])
