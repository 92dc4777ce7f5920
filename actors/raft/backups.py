"""The server's side of a backup: a frozen view of the store, read page by page.

A view shares its memory with the store (storage/sorted_map.py), and stays the same however much is written meanwhile.
"""

from __future__ import annotations

from typing import Final

from storage.backup_file import BackupPage, Pair
from storage.keys import ALL_KEYS, key_bytes, key_text
from storage.keyspace import Keyspace, value_of
from storage.kv_protocol import LIST_BYTES_MAX

PAGE_KEYS: Final = 4_096
VIEWS_MAX: Final = 4
"""Each may come to hold a whole old copy of the store.  One more replaces the view that was unread for longest."""
UNREAD_S: Final = 60.0
"""A view that is not read for so long is dropped."""


class View:
    """The keys as they are now."""

    def __init__(self, keys: Keyspace) -> None:
        self._revision = keys.revision
        self._records = keys.records.copy()
        self._leases = keys.leases.of_key.copy()

    def page(self, start: str) -> BackupPage:
        """The keys from `start` on."""
        pairs: list[Pair] = []
        ttls_ms: dict[str, int] = {}
        size = 0
        for key, record in self._records.pairs(key_bytes(start), ALL_KEYS[1]):
            text = key_text(key)
            if len(pairs) >= PAGE_KEYS or size >= LIST_BYTES_MAX:
                return BackupPage(self._revision, pairs, ttls_ms, text)
            pairs.append((text, value_of(record)))
            size += len(text) + len(record)
            if key in self._leases:
                ttls_ms[text] = self._leases[key].ttl_ms
                size += len(text)
        return BackupPage(self._revision, pairs, ttls_ms, "")


class Views:
    """The views of the backups in progress."""

    def __init__(self) -> None:
        self.open: dict[int, tuple[View, float]] = {}
        """By the backup's number, with the time of its last page; the oldest first."""

    def page(self, now: float, number: int, start: str, keys: Keyspace) -> BackupPage | None:
        """A page of a backup, which begins with the keys as they are now; None if its view was dropped."""
        if start and number not in self.open:
            return None
        view = self.open.pop(number)[0] if start else View(keys)
        page = view.page(start)
        if page.next:
            self.open[number] = view, now
            self.expire(now)
        return page

    def expire(self, now: float) -> None:
        """Drop the views that are too many, or were not read for long."""
        latest = [*self.open.items()][-VIEWS_MAX:]
        self.open = {number: (view, read_at) for number, (view, read_at) in latest if now < read_at + UNREAD_S}
