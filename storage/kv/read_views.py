"""Frozen views for reads in pages: later pages show the revision of the first, whatever the history drops meanwhile.

A view shares its memory with the store (sorted_map.py). It is a server's own, and no command depends on it.
"""

from __future__ import annotations

from attrs import define

from storage.kv.sorted_map import SortedMap

VIEWS_MAX = 40
"""The limit on open views.  One more evicts the least recently read."""
LIST_VIEWS_MAX = 4
"""A native list gets no view once this many are open: its client may never ask for a second page."""
UNREAD_MS = 15_000
"""A view that is not read for this long, by the log's time, is dropped."""


@define
class _View:
    records: SortedMap
    readers: int = 0
    read_ms: int = 0


class ReadViews:
    """The views by revision, the one that was read last at the end."""

    def __init__(self) -> None:
        self._views: dict[int, _View] = {}

    def __len__(self) -> int:
        return len(self._views)

    def __contains__(self, revision: int) -> bool:
        return revision in self._views

    def open(self, revision: int, records: SortedMap, now_ms: int) -> None:
        """Keep the present records for one more reader."""
        view = self._views.pop(revision) if revision in self._views else _View(records.copy())
        self._views[revision] = view
        view.readers += 1
        view.read_ms = now_ms
        if len(self._views) > VIEWS_MAX:
            del self._views[next(iter(self._views))]

    def read(self, revision: int, now_ms: int) -> SortedMap:
        """The records of an open view."""
        view = self._views[revision] = self._views.pop(revision)
        view.read_ms = now_ms
        return view.records

    def close(self, revision: int) -> None:
        """Release a view for a reader that has its last page."""
        if view := self._views.get(revision):
            view.readers -= 1
            if not view.readers:
                del self._views[revision]

    def expire(self, now_ms: int) -> None:
        """Drop the views whose readers have gone."""
        self._views = {revision: view for revision, view in self._views.items() if now_ms < view.read_ms + UNREAD_MS}
