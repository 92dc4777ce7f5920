"""`MemoryStore`: the servers' own store in this process, with a clock that a test moves.

It stands in for the log, and gives the store its two times.  The wall clock decides on rows, delays and retries.  The
log's time decides on leases.  A jump of either is no pause of the program, so what the program holds does not age.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from storage.kv.keys import ALL_KEYS, key_bytes, key_text
from storage.kv.protocol import delete
from storage.kv.records import revision_of
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from transport.util.forks import tell_forks
from transport.util.greenlets import original


class MemoryStore:
    """A store for all threads.  is_in_real_time: whether its clock also moves by itself."""

    def __init__(self, *, is_in_real_time: bool = False) -> None:
        self.store = KeyValueStore()
        self.store.at_cluster_level(LEVEL)
        self.is_in_real_time = is_in_real_time
        self._wall_ms = time.time_ns() // 1_000_000
        self._seen_ms = _real_ms()
        self.forked()
        tell_forks(self)

    def forked(self) -> None:
        """In a child: the data is a copy, and the threads and clients are the parent's."""
        self._lock = original("_thread", "RLock")()
        self._depth = 0
        self.listeners: set[Callable[[], object]] = set()
        """They are called after each change, in its thread, and must not wait."""
        self.held_leases: set[int] = set()

    @contextmanager
    def access(self, ahead_ms: int = 0) -> Iterator[KeyValueStore]:
        """The store for this thread alone, at the present time.  ahead_ms: move the clock by so much first."""
        with self._lock:
            revision = self.store.revision
            try:
                self._depth += 1
                if self._depth == 1 or ahead_ms:  # Nothing expires in the midst of a method.
                    self._catch_up(ahead_ms)
                yield self.store
            finally:
                self._depth -= 1
                if self.store.revision != revision:
                    for listener in self.listeners.copy():
                        listener()

    def _catch_up(self, ahead_ms: int) -> None:
        store, real_ms = self.store, _real_ms() - self._seen_ms
        self._seen_ms += real_ms
        passed_ms = ahead_ms + real_ms * self.is_in_real_time
        # The log's time also follows the real one, since reservations end by it.
        log_ms, leases = store.time_ms + ahead_ms + real_ms, store.keyspace.leases
        for lease in [*leases] if log_ms != store.time_ms else ():
            left_ms = lease.ttl_ms if lease.id in self.held_leases else lease.ends_ms - store.time_ms - passed_ms
            leases.renew(lease, log_ms + left_ms - lease.ttl_ms)
        self._wall_ms += passed_ms
        store.advance(log_ms)
        while (end_ms := store.next_end_ms) is not None and end_ms <= log_ms:
            store.advance(log_ms)

    def revision_of(self, key: str) -> int:
        """The revision of a key, or 0."""
        return revision_of(self.store.keyspace.record(key_bytes(key)))

    def clear(self) -> None:
        """Remove all keys but those of the locks and leases that the program holds."""
        with self.access() as store:
            leases = store.keyspace.leases.of_key
            for key, _ in [*store.keyspace.pairs(ALL_KEYS)]:
                if key not in leases or leases[key].id not in self.held_leases:
                    store.apply(delete(key_text(key)))


def _real_ms() -> int:
    return int(original("time", "monotonic")() * 1000)
