"""Frozen views for reads in pages and for long calls: all parts show one revision, whatever the history drops.

A view shares its memory with the store (sorted_map.py). It is a server's own, and no command depends on it.

A list that is read in pages uses `ReadViews`, where all readers of a revision share one view. A long call of a
replicated class uses `CallViews`, where a random number, the *reader*, names the call's own view. A client may vanish
at any time, so both drop a view that nobody has read for a while.
"""

from __future__ import annotations

from attrs import define

from storage.kv.state.overdue import View, view_of
from storage.kv.state.record_map import RecordMap

VIEWS_MAX = 40
"""The limit on open views.  One more evicts the least recently read."""
LIST_VIEWS_MAX = 4
"""A list of Quorate's own API gets no view once this many are open, because its client may never ask for a second page.
"""
CALL_VIEWS_MAX = 16
"""The limit on the views of long calls.  A further call reads the history until one of them is closed."""
UNDONE_CHANGES_MAX = 2_048
"""A call gets a view of a past revision only if at most so many changes have to be undone for it."""
UNREAD_MS = 15_000
"""A view that is not read for this long, by the log's time, is dropped."""


@define
class _HeldView:
    records: View
    readers: int = 0
    read_ms: int | None = None
    """The log's time of the last read. A read sets it to None, and `is_abandoned` fills in the next time that it is
    told, because in an idle cluster the log's time is that of the last entry, however old."""

    def is_abandoned(self, now_ms: int) -> bool:
        if self.read_ms is None:
            self.read_ms = now_ms
        return now_ms >= self.read_ms + UNREAD_MS


class ReadViews:
    """The views by revision, the one that was read last at the end."""

    def __init__(self) -> None:
        self._views: dict[int, _HeldView] = {}

    def __len__(self) -> int:
        return len(self._views)

    def __contains__(self, revision: int) -> bool:
        return revision in self._views

    def open(self, revision: int, records: RecordMap, overdue_ms: int = 0) -> None:
        """Keep the present records for one more reader. It hides the keys that are due at `overdue_ms`."""
        view = self._views.pop(revision) if revision in self._views else _HeldView(view_of(records.copy(), overdue_ms))
        self._views[revision] = view
        view.readers += 1
        view.read_ms = None
        if len(self._views) > VIEWS_MAX:
            del self._views[next(iter(self._views))]

    def read(self, revision: int) -> View:
        """The records of an open view."""
        view = self._views[revision] = self._views.pop(revision)
        view.read_ms = None
        return view.records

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

    def __len__(self) -> int:
        return len(self._views)

    def open(self, reader: int, revision: int, records: View) -> None:
        """Keep these records, which nothing else changes."""
        self._views[reader] = revision, _HeldView(records)

    def read(self, reader: int, revision: int) -> View | None:
        """The records of a reader's view, if it has one of this revision."""
        frozen_at, view = self._views.get(reader, (0, None))
        if view is None or frozen_at != revision:
            return None
        view.read_ms = None
        return view.records

    def close(self, reader: int) -> None:
        """Drop a reader's view, if it has one."""
        self._views.pop(reader, None)

    def expire(self, now_ms: int) -> None:
        """Drop the views whose readers have gone."""
        self._views = {reader: held for reader, held in self._views.items() if not held[1].is_abandoned(now_ms)}
