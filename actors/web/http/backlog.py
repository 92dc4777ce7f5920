"""Counts the items of all job queues, for the metrics (api.py) and the status page (replicated.py).

A queue is a field of an instance of a replicated class. Its ready items are keys under
`replicated/CLASS/INSTANCE/QUEUE/`, and that prefix names the queue here. An item may also be delayed, claimed or
failed. The store reports one group for each state of each queue, with the number of its items
(storage/kv/tables/catalog.py).

A count has to walk over every instance, so it asks the store for one page of groups at a time. It runs in the
background, and only when somebody asks for it. A request waits briefly for the count, and then takes the latest result,
which is a `Census`. Callers with different prefixes or rights see different queues, so each such `scope` has a count of
its own.

`JobBacklog`, at the end, runs the counts. The store does not record when an item was added, so `Ages` estimates how
long the oldest item of a queue has waited.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from heapq import nlargest
from math import inf
from time import monotonic
from typing import Final
from urllib.parse import unquote

from attrs import define, field

from actors.edge.gateway.operations.metrics import QUEUE_SERIES_MAX, QUEUE_STATES, Samples
from actors.web.http.checks import ApiError
from storage.kv.messages.catalog_protocol import Browse, Catalog, CatalogGroup, CatalogRow
from storage.kv.messages.layout import ROOT

FULLEST: Final = 50
"""How many queues a census lists one by one."""
WAIT_S: Final = 0.5
"""How long a request waits for a count that is running."""
_REST: Final = 50
"""A result is reused for this many times as long as its steps took, which bounds the cost of frequent requests. The
last step is left out of that time, so a count that needs only one step is repeated for every request."""
_PAUSE: Final = 2
"""After a step, counting pauses for this many times as long."""
_SCOPES_MAX: Final = 32
_SIGHTINGS_MAX: Final = 2_048
_RECENT_SIGHTINGS: Final = 120
"""These two limit the lists in `Ages`."""
_NAME_CHARS_MAX: Final = 100
"""A longer name is cut in the labels of the metrics."""
_UNNAMED: Final = "", ""
"""The class and the field under which queues are summed up if there are too many, or their names are hidden."""


@define
class QueueCounts:
    """One queue, or the sum of several. oldest: the due item that has waited longest, as far as is known."""

    prefix: str
    counts: dict[str, int] = field(factory=lambda: dict.fromkeys(QUEUE_STATES, 0))
    oldest: CatalogRow | None = None

    def add(self, counts: Iterable[tuple[str, int]], oldest: CatalogRow | None) -> None:
        """Count more items."""
        for state, count in counts:
            self.counts[state] += count
        # `waits_since` is the revision at which an item began to wait, so the lowest one belongs to the oldest item.
        if oldest and (self.oldest is None or oldest.waits_since < self.oldest.waits_since):
            self.oldest = oldest


@define
class Census:
    """The result of a count, which `add` builds up step by step."""

    total: int = 0
    """How many queues have items."""
    retried: int = 0
    """At least this many items have failed before."""
    fullest: list[QueueCounts] = field(factory=list)
    """The queues with the most failed items, and after that with the most items."""
    sums: dict[tuple[str, str], QueueCounts] = field(factory=lambda: {_UNNAMED: QueueCounts("")})
    """The sums over all instances, by the names of the class and the field as the keys spell them. The `prefix` of a
    sum is that of its class, by which `samples` decides whether a caller may see the names."""
    begun_at: float = field(factory=monotonic)
    _open: dict[str, QueueCounts] = field(factory=dict)
    """The queues of the instance that is being counted, by prefix. More of their groups may follow."""

    def add(self, groups: Iterable[CatalogGroup]) -> None:
        """Count the next groups.

        The groups of one queue are not next to each other, but those of one instance are. So a queue is complete when a
        group of another instance comes.
        """
        for group in groups:
            # This asks whether the open queues belong to another instance than the group does. A group has the prefix
            # of its queue, such as `replicated/shop/main/mails/`, which without its last segment is the instance's.
            if self._open and not next(iter(self._open)).startswith(group.prefix[:-1].rpartition("/")[0] + "/"):
                self.close_instance()
            if group.prefix not in self._open:
                self._open[group.prefix] = QueueCounts(group.prefix)
            self._open[group.prefix].add([(group.kind, group.count)], group.first)
            self.retried += group.retried
        self._keep_fullest()

    def close_instance(self) -> None:
        """Add the queues of the last instance to the result."""
        for queue in self._open.values():
            _, class_name, _, field_name, _ = queue.prefix.split("/")
            # Each sum becomes series in the metrics, so their number is limited. Further queues count as unnamed.
            if len(self.sums) <= QUEUE_SERIES_MAX and (class_name, field_name) not in self.sums:
                self.sums[class_name, field_name] = QueueCounts(f"{ROOT}{class_name}/")
            self.sums.get((class_name, field_name), self.sums[_UNNAMED]).add(queue.counts.items(), queue.oldest)
        self.total += len(self._open)
        self.fullest += self._open.values()
        self._open = {}

    def overall(self) -> QueueCounts:
        """The sum of all queues, also of those that are not among the fullest."""
        overall = QueueCounts(ROOT)
        for queue in self.sums.values():
            overall.add(queue.counts.items(), queue.oldest)
        return overall

    def _keep_fullest(self) -> None:
        self.fullest = nlargest(FULLEST, self.fullest, key=lambda one: (one.counts["failed"], sum(one.counts.values())))


@define
class _Scope:
    """The latest result or error of one scope's count, and the task that makes the next."""

    census: Census | None = None
    error: ApiError | None = None
    counting: asyncio.Task[None] | None = None
    due_at: float = -inf
    """No new count begins before this time, by the monotonic clock."""


class Ages:
    """Estimates how long an item has waited.

    An item has a revision but no time. So this class remembers when the store was seen at which revision. If it was at
    revision 50 a minute ago, then an item of revision 40 has waited at least a minute. If it was still at revision 30
    two minutes ago, the item has waited at most two minutes. Each such pair of a revision and a time is a *sighting*.
    """

    def __init__(self) -> None:
        self._seen: list[tuple[int, float]] = []
        """The first sighting of each revision, in ascending order. They give the lower bounds."""
        self._recent: deque[tuple[int, float]] = deque(maxlen=_RECENT_SIGHTINGS)
        """The latest sightings, at most one a second, also of a revision that was seen before. They give the upper
        bounds."""

    def note(self, revision: int, now: float) -> None:
        """Record that the store is at this revision now."""
        if not self._recent or now - self._recent[-1][1] >= 1:
            self._recent.append((revision, now))
        # The store's answers may overtake each other, so a revision can be lower than the last one. The list has to
        # stay sorted, but only the sightings above that revision are dropped, so that older items keep their ages.
        while self._seen and revision < self._seen[-1][0]:
            self._seen.pop()
        if not self._seen or revision > self._seen[-1][0]:
            self._seen.append((revision, now))
        if len(self._seen) > _SIGHTINGS_MAX:
            # Thin the list out, so that neighbours are apart by at least 2 % of their age. At most three quarters of
            # the limit stay, so that this does not have to be done again at the next call.
            kept = self._seen[:1]
            for sample in self._seen[1:]:
                if sample[1] - kept[-1][1] >= (now - sample[1]) / 50:
                    kept.append(sample)
            self._seen = kept[-_SIGHTINGS_MAX * 3 // 4 :]

    def of(self, row: CatalogRow | None, now: float) -> float:
        """The seconds for which a row has been there at least; 0 for none."""
        # The row existed at the first sighting of its revision or of a later one. A tuple of the revision alone sorts
        # before that sighting. Without such a sighting, the lower bound is 0.
        at = bisect_left(self._seen, (row.waits_since,)) if row else len(self._seen)
        return round(max(0.0, now - self._seen[at][1]), 3) if at < len(self._seen) else 0.0

    def at_most(self, row: CatalogRow | None, now: float) -> float | None:
        """The seconds for which a row has been there at most; 0 for none, and None if that is not known.

        This is the time since the last sighting of a revision from before the row.
        """
        if row is None:
            return 0.0
        before = [at for revision, at in self._recent if revision < row.waits_since]
        return round(max(0.0, now - before[-1]), 3) if before else None


class JobBacklog:
    """Runs the counts of one server, and keeps their results. `browse` asks its store, and raises ApiError."""

    def __init__(self, browse: Callable[[Browse], Awaitable[Catalog]]) -> None:
        self.ages = Ages()
        self._browse = browse
        self._scopes: dict[tuple[str, ...], _Scope] = {}
        """By the prefix and the caller's readable prefixes. The scope that was asked for longest ago comes first."""
        self._stepping = asyncio.Lock()
        """Held during a step and its pause, so that many scopes together take no more of the server's time than one."""

    async def census(self, prefix: str, within: list[str]) -> Census | None:
        """The latest count under a prefix; None while the first one runs. Raises the error of a count that failed.

        within: the prefixes that the caller may read. The count leaves all other keys out.
        """
        key = (prefix, *within)
        # `pop` moves the scope to the end, so that the one that is dropped below is the least recently used.
        scope = self._scopes[key] = self._scopes.pop(key, _Scope())
        if len(self._scopes) > _SCOPES_MAX:
            dropped = self._scopes.pop(next(iter(self._scopes)))
            if dropped.counting:
                dropped.counting.cancel()
        if (scope.counting is None or scope.counting.done()) and monotonic() >= scope.due_at:
            scope.counting = asyncio.create_task(self._count(scope, prefix, within))
        if scope.counting:
            await asyncio.wait([scope.counting], timeout=WAIT_S)
        if scope.error:
            # The same error is raised for many requests, and its traceback would grow each time.
            raise scope.error.with_traceback(None)
        return scope.census

    async def samples(self, may_read: Callable[[str], bool]) -> Samples:
        """The metrics. The queues of a class whose prefix the caller may not read are summed up without names."""
        try:
            census = await self.census(ROOT, [ROOT])
        except ApiError:
            census = None
        if census is None:
            return {}
        sums: dict[tuple[str, str], QueueCounts] = {}
        for (class_name, field_name), queue in census.sums.items():
            # The unnamed sum has no prefix. Names that are hidden, or equal after the cut, share one sum.
            is_named = queue.prefix and may_read(queue.prefix)
            labels = (unquote(class_name)[:_NAME_CHARS_MAX], field_name[:_NAME_CHARS_MAX]) if is_named else _UNNAMED
            sums.setdefault(labels, QueueCounts("")).add(queue.counts.items(), queue.oldest)
        return {
            "queue_items": [
                ([*labels, state], n) for labels, counts in sums.items() for state, n in counts.counts.items()
            ],
            "queue_oldest_seconds": [([*labels], self.waited_s(census, counts)) for labels, counts in sums.items()],
        }

    def waited_s(self, census: Census, queue: QueueCounts) -> float:
        """How long a queue's oldest item had waited when it was counted."""
        return self.ages.of(queue.oldest, census.begun_at)

    async def close(self) -> None:
        """End the counts that run."""
        counting = [scope.counting for scope in self._scopes.values() if scope.counting]
        for task in counting:
            task.cancel()
        await asyncio.gather(*counting, return_exceptions=True)

    async def _count(self, scope: _Scope, prefix: str, within: list[str]) -> None:
        """Count all queues of a scope, and leave the result or the error in `scope`."""
        census, start, worked_s = Census(), "", 0.0
        try:
            while True:
                async with self._stepping:
                    began = monotonic()
                    page = await self._browse(Browse("queues", prefix, within, start))
                    self.ages.note(page.revision, monotonic())
                    census.add(page.groups)
                    if not (start := page.next):
                        break
                    # The time is capped, because a step may also be slow if the whole process was paused.
                    step_s = min(monotonic() - began, 0.05)
                    worked_s += step_s
                    await asyncio.sleep(_PAUSE * step_s)
        except ApiError as error:
            scope.census, scope.error = None, error
        else:
            census.close_instance()
            # Adding nothing cuts `fullest` to its limit, now that it has the last instance's queues.
            census.add(())
            scope.census, scope.error = census, None
        scope.due_at = monotonic() + _REST * worked_s
