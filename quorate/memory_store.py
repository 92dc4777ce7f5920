"""`MemoryStore`: the servers' own store in this process, with a clock that a test moves.

On a server, the entries of the log tell the store two times: the wall time, by which rows expire and jobs become due,
and the log time, by which leases end and old revisions are dropped. Here there is no log and no timer, so `access`
brings both times up to date before each use of the store.

When a test calls `advance(3600)`, the wall time jumps, and rows, delays and leases end. But that is no pause of the
program, so the leases and claims that the program still holds do not age. The log time does not jump either, because
the store would then drop the history that watches need. It follows the real time, and we age the leases separately.

This file also has what a test does to the store as a whole: `drain` waits for the consumers, and `clear`, `save` and
`roll_back` give each test fresh data.

Several methods read the keys of a queue. A claimed item moves to a key of its own:

    replicated/CLASS/INSTANCE/FIELD/NAME                        a ready item
    replicated/CLASS/INSTANCE/~queue/FIELD/claimed/TOKEN/NAME   a claimed item, which becomes ready at its deadline
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from sys import maxsize
from typing import Final, NamedTuple

from storage.kv.messages.job_keys import Locator, locator_key_of
from storage.kv.messages.keys import ALL_KEYS, key_bytes, key_text, prefix_span
from storage.kv.messages.layout import WAITING_KEY, instance_of, queue_of
from storage.kv.messages.protocol import delete
from storage.kv.state.claims import state_prefix
from storage.kv.state.keyed_jobs import blocked_prefix
from storage.kv.state.stored_values import deadline_of, first_head, lease_of, revision_of, value_of, with_deadline
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from transport.system.clock import real_monotonic
from transport.system.forks import tell_forks
from transport.system.greenlets import original

_LOOK_S: Final = 0.001
"""How long `drain` sleeps while a consumer is busy."""
_STEP_MS: Final = 10
"""How far the log time moves for each step of the store's background work."""


class Consumer(NamedTuple):
    """A running consumer.

    queue: the prefix of its ready items. With `is_for_all_instances`, it serves that field in every instance.
    has_token: tells whether the TOKEN in a claim's key is this consumer's.
    """

    queue: str
    is_for_all_instances: bool
    has_token: Callable[[str], bool]


class SavedStore(NamedTuple):
    """A store's data and time."""

    wall_ms: int
    stored_values: dict[bytes, bytes]
    leases: list[_SavedLease]


class _SavedLease(NamedTuple):
    id: int
    ttl_ms: int
    left_ms: int


class MemoryStore:
    """A store for all threads.  is_in_real_time: whether its clock also moves by itself."""

    def __init__(self, *, is_in_real_time: bool = False) -> None:
        self.store = KeyValueStore()
        self.store.at_cluster_level(LEVEL)
        self.is_in_real_time = is_in_real_time
        self.store.advance_wall(time.time_ns() // 1_000_000)
        self._seen_ms = _real_ms()
        """The real time at the last `_catch_up`."""
        self.forked()
        # `forked` has just made the fields that belong to one process, and is called again in each child.
        tell_forks(self)

    def forked(self) -> None:
        """In a child: the data is a copy, and the threads and clients are the parent's."""
        self._lock = original("_thread", "RLock")()
        self._depth = 0
        """How often the thread that has the lock has entered `access`."""
        self.listeners: set[Callable[[], object]] = set()
        """They are called after each change, in its thread, and must not wait."""
        self.held_leases: set[int] = set()
        """The leases of the program's open `Lease` and `Lock` objects. They never age, and `clear` keeps their keys."""
        self.consumers: set[Consumer] = set()
        self.schedules: list[Callable[[KeyValueStore], int]] = []
        """For each running schedule, a function that appends the due jobs, and returns its next due wall time in ms."""

    @contextmanager
    def access(self, ahead_ms: int = 0) -> Iterator[KeyValueStore]:
        """The store for this thread alone, at the present time.  ahead_ms: move the clock by so much first."""
        with self._lock:
            revision = self.store.revision
            try:
                self._depth += 1
                # A nested `access` leaves the clock alone, so that nothing expires in the midst of a replicated method.
                if self._depth == 1 or ahead_ms:
                    self._catch_up(ahead_ms)
                yield self.store
            finally:
                self._depth -= 1
                if self.store.revision != revision:
                    for listener in self.listeners.copy():
                        listener()

    def _catch_up(self, ahead_ms: int) -> None:
        """Move the store's times on, and do what is then due.

        The log time moves by the real time since the last call. The wall time moves by `ahead_ms`, and also by the real
        time if the store `is_in_real_time`.
        """
        store, real_ms = self.store, _real_ms() - self._seen_ms
        self._seen_ms += real_ms
        passed_ms = ahead_ms + real_ms if self.is_in_real_time else ahead_ms
        # A server ends claims by the log time, so that they do not age in an outage. Here there is no outage, and only
        # the wall time follows `advance`, so claims go by that.
        store.keyspace.has_log_time_claims = False
        if ahead_ms:
            self._postpone_claims(ahead_ms)
        store.advance_wall(store.wall_ms + passed_ms)
        # Each call removes only a limited number of the keys whose deadline has passed.
        while store.has_overdue:
            store.advance_wall(store.wall_ms)
        if real_ms or passed_ms:
            self._advance_log(real_ms, passed_ms)
        # `next_end_ms` is due for as long as the store has background work: a large delete, the end of a large lease,
        # or the build of an index. A server spreads that over many steps, but no test should have to wait for them.
        while (end_ms := store.next_end_ms) is not None and end_ms <= store.time_ms:
            self._advance_log(_STEP_MS, 0)
        self._run_schedules()

    def _run_schedules(self) -> int:
        """Have the schedules append the jobs that are due, and return the wall time at which the next one is."""
        return min((catch_up(self.store) for catch_up in self.schedules.copy()), default=maxsize)

    def _advance_log(self, by_ms: int, leases_by_ms: int) -> None:
        """Move the log time by `by_ms`, and age the leases that the program does not hold by `leases_by_ms`.

        A lease ends one TTL after its last renewal, so we control its age by moving that renewal. Adding `by_ms` to the
        renewal cancels the move of the log time.
        """
        store, leases = self.store, self.store.keyspace.leases
        for lease in [*leases]:
            if lease.ends_ms > store.time_ms:  # A lease that has ended stays in the table until its keys are removed.
                # A held lease is renewed now. Any other one ages, because we move its last renewal into the past.
                aged_renewal_ms = lease.ends_ms - lease.ttl_ms - leases_by_ms
                renewed_ms = store.time_ms if lease.id in self.held_leases else aged_renewal_ms
                leases.renew(lease, renewed_ms + by_ms)
        store.advance(store.time_ms + by_ms)

    def _postpone_claims(self, by_ms: int) -> None:
        """Move the deadlines of the running consumers' claims, so that a jump of the clock does not end them."""
        keys = self.store.keyspace
        for key, stored in self._held_claims():
            keys.put(keys.revision + 1, key, value_of(stored), deadline=deadline_of(stored) + by_ms)

    def _held_claims(self) -> list[tuple[bytes, bytes]]:
        held = []
        for consumer, queue in self._consumed_queues():
            prefix = key_bytes(state_prefix(queue, "claimed"))
            for key, stored in self.store.keyspace.pairs(prefix_span(prefix)):
                if consumer.has_token(key_text(key.removeprefix(prefix)).partition("/")[0]):
                    held.append((key, stored))
        return held

    def _consumed_queues(self) -> Iterator[tuple[Consumer, str]]:
        """Each running consumer with the prefix of each queue that it serves."""
        for consumer in self.consumers.copy():
            if not consumer.is_for_all_instances:
                yield consumer, consumer.queue
                continue
            # The queue is replicated/CLASS/INSTANCE/FIELD/. We find the instances of that class by skipping from the
            # first key of each to the end of its prefix. `instance_of` gives that prefix, or b"" for any other key.
            root, name, _, field = consumer.queue.split("/", 3)
            start, end = prefix_span(key_bytes(f"{root}/{name}/"))
            while first := next(self.store.keyspace.pairs((start, end)), None):
                instance = instance_of(first[0])
                start = prefix_span(instance)[1] if instance else first[0] + b"\0"
                if instance:
                    yield consumer, key_text(instance) + field

    def drain(self, ahead_ms: int, timeout_s: float) -> Iterator[float]:
        """Wait until the consumers are idle, and move the clock by `ahead_ms`; yields the seconds to sleep.

        The clock moves only while they are idle, and only to the next deadline or schedule, which may give them work.
        """
        end = real_monotonic() + timeout_s
        while True:
            with self.access() as store:
                busy = self._busy_queue()
                if not busy:
                    if not ahead_ms:
                        return
                    next_ms = min(store.next_deadline_ms or maxsize, self._run_schedules())
                    step_ms = min(ahead_ms, next_ms - store.wall_ms)
                    ahead_ms -= step_ms
                    self._catch_up(step_ms)
                    continue
            if real_monotonic() >= end:
                raise TimeoutError(
                    f"{busy} still has work after timeout_s={timeout_s:g}, probably because a handler hangs or keeps "
                    "appending items. If you are on an event loop, write `await client.drain_aio()` instead"
                )
            yield _LOOK_S

    def _busy_queue(self) -> str:
        """A prefix with an item that a running consumer has, or will take; "" if there is none."""
        for _, queue in self._consumed_queues():
            if next(self.store.keyspace.pairs(prefix_span(key_bytes(queue))), None):
                return queue
        # No item is ready, but one may be running. We cut TOKEN/NAME off its key.
        return next((key_text(key).rsplit("/", 2)[0] for key, _ in self._held_claims()), "")

    def revision_of(self, key: str) -> int:
        """The revision of a key, or 0."""
        return revision_of(self.store.keyspace.stored(key_bytes(key)))

    def clear(self) -> None:
        """Remove all keys but those of the locks and leases that the program holds."""
        with self.access() as store:
            for key in self._data():
                store.apply(delete(key_text(key)))

    def save(self) -> SavedStore:
        """What `clear` would remove, and the time.  A running job is saved as ready, since its handler will be gone."""
        with self.access() as store:
            granted = (lease for lease in store.keyspace.leases if lease.id not in self.held_leases)
            leases = [_SavedLease(lease.id, lease.ttl_ms, lease.ends_ms - store.time_ms) for lease in granted]
            stored_values = self._data()
            for key, stored in self._held_claims():
                del stored_values[key]
                _save_as_ready(stored_values, key, stored)
            return SavedStore(store.wall_ms, stored_values, leases)

    def roll_back(self, saved: SavedStore) -> None:
        """Return to a saved state. We write the differences, so that running consumers and watches can follow."""
        with self.access() as store:
            keys, present = store.keyspace, self._data()
            for key in sorted(present.keys() - saved.stored_values.keys()):
                keys.remove(keys.revision + 1, key)
            store.advance_wall(saved.wall_ms)  # Despite its name, this can set the clock back.
            for saved_lease in saved.leases:
                lease = keys.leases.get(saved_lease.id) or keys.leases.grant(
                    saved_lease.ttl_ms, store.time_ms, saved_lease.id
                )
                # We date the renewal back, so that the lease has as much time left as when it was saved.
                keys.leases.renew(lease, store.time_ms + saved_lease.left_ms - saved_lease.ttl_ms)
            for key, stored in saved.stored_values.items():
                if key not in present or _content(present[key]) != _content(stored):
                    keys.put(keys.revision + 1, key, *_content(stored))

    def _data(self) -> dict[bytes, bytes]:
        """The stored values of all keys, except those of the locks and leases that the program holds."""
        pairs = self.store.keyspace.pairs(ALL_KEYS)
        return {key: stored for key, stored in pairs if lease_of(stored) not in self.held_leases}


def _save_as_ready(stored_values: dict[bytes, bytes], claimed: bytes, stored: bytes) -> None:
    """Put a claimed job back into its queue, among saved values. The caller has removed the claim from them.

    For a job with a key, there are three special cases:

    - The job was cancelled, and no other one waits. It is dropped with its locator.
    - A newer job waits, and replaces the claimed one, which is dropped.
    - The newer job waits for this claim to end. It becomes ready instead.
    """
    item, queue = claimed, queue_of(key_text(claimed))
    locator = key_bytes(locator_key_of(key_text(claimed)))
    waiting, _, notes = (
        Locator.decode(queue, value_of(stored_values[locator])) if locator in stored_values else Locator()
    )
    if notes.is_cancelled and not waiting:
        del stored_values[locator]
        return
    if waiting:
        if not waiting.startswith(blocked_prefix(queue)):
            return
        item = key_bytes(waiting)
        stored = stored_values.pop(item)
    # This cuts `~queue/`, the state and the token out of a claimed or blocked job's key, which leaves its ready key.
    ready = WAITING_KEY.sub(rb"\1\2", item, count=1)
    stored_values[ready] = with_deadline(stored, 0)
    if locator in stored_values:
        # The locator now names only the ready job.
        stored_values[locator] = first_head(revision_of(stored)) + (Locator(key_text(ready)).encode(queue) or b"")


def _content(stored: bytes) -> tuple[bytes, int, int]:
    return value_of(stored), lease_of(stored), deadline_of(stored)


def _real_ms() -> int:
    return int(original("time", "monotonic")() * 1000)
