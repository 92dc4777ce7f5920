"""Frozen views of the store, for reads that take several requests and must all see one revision.

The history could also show a past revision, but a busy store may drop that revision before the read has ended.

A view is a copy of the stored values that shares their memory, so it costs only what is overwritten while it is open.
It is a server's own, and no command depends on it.

A list that is read in pages uses `ReadViews`, where all readers of a revision share one view. A long call of a
replicated class uses `CallViews`, where the random number `reader` names the call's own view. A client may vanish at
any time, so both drop a view that nobody has read for a while.
"""

from attrs import define

from storage.kv.state.overdue import View, view_of
from storage.kv.state.value_map import ValueMap

VIEWS_MAX = 40
"""The most views in `ReadViews`. One more evicts the view that was read least recently."""
LIST_VIEWS_MAX = 4
"""A `List` of Quorate's own API gets no view once so many are open, because its client may never ask for a second page.
Only the ranges of etcd's API can use the rest of VIEWS_MAX."""
CALL_VIEWS_MAX = 16
"""The limit on the views of long calls.  A further call reads the history until one of them is closed."""
UNDONE_CHANGES_MAX = 2_048
"""A call gets a view of a past revision only if at most so many changes have to be undone for it."""
UNREAD_MS = 15_000
"""A view that is not read for this long, by the log's time, is dropped."""


@define
class _HeldView:
    stored_values: View
    readers: int = 0
    """How many paged reads share the view. `CallViews` does not use this."""
    read_ms: int | None = None
    """About when the view was last read, by the log's time. A read only sets this to None, and the next `is_abandoned`
    fills in its time. A read cannot note the time itself: in an idle cluster the log's time is that of the last entry,
    which may be hours old, and the view would then look abandoned at the next entry."""

    def is_abandoned(self, now_ms: int) -> bool:
        if self.read_ms is None:
            self.read_ms = now_ms
        return now_ms >= self.read_ms + UNREAD_MS


class ReadViews:
    """The views of paged reads, by revision.

    Each use takes a view out of the dict and puts it back, so the view that was read least recently comes first.
    """

    def __init__(self) -> None:
        self._views: dict[int, _HeldView] = {}

    def __len__(self) -> int:
        return len(self._views)

    def __contains__(self, revision: int) -> bool:
        return revision in self._views

    def open(self, revision: int, stored_values: ValueMap, overdue_ms: int = 0) -> None:
        """Add a reader to the view of a revision.

        If there is no such view yet, `stored_values` must be at that revision, and are copied. The new view hides the
        keys whose deadline is not after `overdue_ms`, as the store does now.
        """
        view = (
            self._views.pop(revision)
            if revision in self._views
            else _HeldView(view_of(stored_values.copy(), overdue_ms))
        )
        self._views[revision] = view
        view.readers += 1
        view.read_ms = None
        if len(self._views) > VIEWS_MAX:
            del self._views[next(iter(self._views))]

    def read(self, revision: int) -> View:
        """The stored values of an open view."""
        view = self._views[revision] = self._views.pop(revision)
        view.read_ms = None
        return view.stored_values

    def close(self, revision: int) -> None:
        """Release a view for a reader that has its last page."""
        if view := self._views.get(revision):
            view.readers -= 1
            if not view.readers:
                del self._views[revision]

    def expire(self, now_ms: int) -> None:
        """Drop the views whose readers have gone."""
        self._views = {revision: view for revision, view in self._views.items() if not view.is_abandoned(now_ms)}


class CallViews:
    """The views of long calls, one for each reader.

    They have their own limit, so that they cannot evict the view of a paged read, which would then fail as compacted.
    """

    def __init__(self) -> None:
        self._views: dict[int, tuple[int, _HeldView]] = {}
        """For each reader, the revision of its view and the view."""

    def __len__(self) -> int:
        return len(self._views)

    def open(self, reader: int, revision: int, stored_values: View) -> None:
        """Keep these stored values, which nothing else changes."""
        self._views[reader] = revision, _HeldView(stored_values)

    def read(self, reader: int, revision: int) -> View | None:
        """The stored values of a reader's view, if it has one of this revision."""
        frozen_at, view = self._views.get(reader, (0, None))
        if view is None or frozen_at != revision:
            return None
        view.read_ms = None
        return view.stored_values

    def close(self, reader: int) -> None:
        """Drop a reader's view, if it has one."""
        self._views.pop(reader, None)

    def expire(self, now_ms: int) -> None:
        """Drop the views whose readers have gone."""
        self._views = {reader: held for reader, held in self._views.items() if not held[1].is_abandoned(now_ms)}
