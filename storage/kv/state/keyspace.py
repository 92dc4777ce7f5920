"""The data of the key-value store, and the few operations by which every command changes it.

A `Keyspace` maps each key to its stored value (stored_values.py). `put` and `remove` change a stored value, and keep
the history, the indexes and the leases in step with it. The handlers in storage/kv/ decide what to write, and this
class checks nothing.

An item of a queue is a key too. At its deadline, a waiting item returns to its queue instead of just being removed.

A read sees the present stored values, or those at a past revision, which it works out by undoing the changes in the
history.

Two kinds of removal can be too large for one entry of the log, so they go in steps:

- Overdue keys stay until a step removes them. Meanwhile, reads hide them, and a writer has to `settle` such a key
  before it writes that key again.
- A delete of a large range leaves a `PendingDelete` behind, and each later step removes more of its keys.

Fields with `eq=False` are not part of the data on which the servers have to agree.

After a restore or a recovery, the store begins a new epoch. Clients may have seen writes of the old epoch that are now
lost, so revisions, lease ids, lock tokens and the keys of `Table.add` all jump past what that epoch may have used.

Paged reads and long calls keep frozen views (read_views.py), which share the memory of the stored values.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from heapq import merge
from itertools import chain, groupby, islice
from operator import itemgetter
from sys import maxsize
from typing import Final, NamedTuple

from attrs import define, field

from storage.kv.messages.etcd_protocol import KeyValue
from storage.kv.messages.key_counters import after_gap
from storage.kv.messages.keys import Span, is_one_key, is_text, prefix_span
from storage.kv.messages.layout import KEY_COUNTERS, KEY_RANGES, ROOT, instance_of, is_counter
from storage.kv.messages.protocol import OLD_VALUE_BYTES_MAX
from storage.kv.state.claims import ReservedMs, make_ready
from storage.kv.state.deadlines import LOG_TIME_BASE, TIME_LEFT_MAX_MS, is_waiting_item
from storage.kv.state.history import History, KeyChange
from storage.kv.state.indexes import RAW_INDEX_FOLDER, Indexes
from storage.kv.state.leases import LeaseState, LeaseTable
from storage.kv.state.overdue import EXPIRED_KEYS_MAX, Cutoffs, View, unless_overdue, view_of
from storage.kv.state.read_views import CALL_VIEWS_MAX, UNDONE_CHANGES_MAX
from storage.kv.state.sorted_map import LargeChange
from storage.kv.state.stored_values import (
    any_revision_between,
    deadline_of,
    deadlines_in,
    first_head,
    is_lock,
    key_value,
    next_stored,
    put_values,
    revision_of,
    stored_of,
    value_of,
    with_deadline,
)
from storage.kv.state.value_map import ValueMap

LARGE_CHANGE_KEYS = 1_024
"""A change of at least so many keys updates its indexes later, and compresses what it has written later."""
CHECKED_KEYS_MAX = 65_536
"""The most keys that `is_untouched` reads. It blocks the event loop meanwhile, so it gives up on a larger span."""
PLAUSIBLE_US: Final = range(1_767_225_600 * 10**6, 7_258_118_400 * 10**6)
"""The years 2026 to 2199, in microseconds since 1970. All are well below 2**53, and so exact in JavaScript."""
LOST_REVISIONS_MAX: Final = 1 << 32
"""How far a lost epoch is taken to have gone on, if the clock cannot tell."""
_SEARCHED_KEYS: Final = 1_024
"""Once a read of the past has met so many keys that did not exist then, it finds all of them in one pass through the
history, instead of searching the history for each."""
_STEPS_NOTED: Final = 1_024
"""The greatest length of `Keyspace.swept`."""
_RAW_ROOT: Final = ROOT.encode()
_INSTANCES: Final = prefix_span(_RAW_ROOT)


class PendingDelete(NamedTuple):
    """What is left of a large delete: the keys of a span that have not changed after a revision."""

    start: bytes
    end: bytes
    revision: int

    def takes(self, key: bytes, stored: bytes) -> bool:
        """Whether it will remove this key."""
        return self.start <= key < self.end and revision_of(stored) <= self.revision


@define
class Keyspace:
    """The keys with their stored values, their latest changes, and the leases."""

    revision: int = 0
    stored_values: ValueMap = field(factory=ValueMap)
    """All stored values, also of overdue keys. Reads use `visible`."""
    history: History = field(factory=History)
    leases: LeaseTable = field(factory=LeaseTable)
    indexes: Indexes = field(factory=Indexes)
    compacted: int = -1
    """The revision of the last compaction. Unlike the floor of the history, it is the same on every server."""
    time_ms: int = 0
    """The log's time at the last entry."""
    level: int = field(default=1, eq=False)
    """The level of the cluster (storage/levels.py)."""
    has_versions: bool = False
    """Whether the cluster is at level 2 or above, where a stored value has the version and creation that etcd's API
    shows."""
    has_wide_heads: bool = False
    """Whether the cluster is at level 3 or above, where a stored value can have the wide format (stored_values.py)."""
    finishes_steps: bool = False
    """Whether it is at level 3 or above, where a large delete goes on by itself and a lease's locks go last."""
    has_log_time_claims: bool = False
    """Whether it is at level 5 or above, where claims end by the log's time (deadlines.py)."""
    saves_pages: bool = False
    """Whether it is at level 6 or above, where snapshots hold pages and indexes."""
    reserved_ms: ReservedMs | None = field(default=None, eq=False)
    """A function that says for how much longer a call has reserved a queue, which holds back returning items meanwhile.
    It is None below level 5. The store sets it, because this folder must not import storage/kv/tables/."""
    value_bytes_max: int = OLD_VALUE_BYTES_MAX
    """The size limit of a value at the cluster's level."""
    sweeps: list[PendingDelete] = field(factory=list)
    """The large deletes in progress. The first takes the next step."""
    swept: deque[tuple[PendingDelete, int]] = field(factory=deque, eq=False)
    """The latest steps of large deletes. Each is the range that the step has covered, with the revision at which its
    delete began, and is paired with the revision after the step. A fetch of the past needs them to tell that a range
    was half deleted then. No command depends on them."""
    restored_at: int = field(default=0, eq=False)
    """No restore of an instance has ended after this revision. Only this server's reads depend on it."""
    has_spelled_keys: bool = False
    """Whether a key was written at level 1 whose text needs escapes, as a key does that is not UTF-8. A snapshot of
    that level is in the order of the texts, so it then has to sort the keys anew."""
    loaded_bytes: int = 0
    """What `size` was when the history began. The history counts the growth since, so a put need not."""
    wall_ms: int = 0
    """The cluster's time at the last entry, in milliseconds since 1970; 0 below level 4."""
    overdue_ms: int = 0
    """The cutoff: the wall time while overdue keys are left, and 0 while there are none."""
    cutoffs: Cutoffs = field(factory=Cutoffs)
    """What `overdue_ms` was at each past revision, so that a read of the past hides the same keys as a read did then.
    """
    large_changes: LargeChange = field(factory=LargeChange, eq=False)
    """The packing that large changes have left for later. No result depends on it."""

    @property
    def visible(self) -> View:
        """The present stored values, without those of overdue keys."""
        return view_of(self.stored_values, self.overdue_ms) if self.overdue_ms else self.stored_values

    @property
    def has_items_due(self) -> bool:
        """Whether overdue items are left over that have yet to return to their queues."""
        # `due` gives the items before all other keys, so its first key tells.
        return bool(self.overdue_ms) and any(map(is_waiting_item, self.stored_values.timers.due(self.overdue_ms, 1)))

    def may_have_items_due(self, span: Span) -> bool:
        """Whether overdue items may be in a range.

        A delete does not see such items, so they would return to their queue after the delete. The caller prevents that
        by leaving a `PendingDelete`, because an item that lies in the range of one is dropped instead.
        """
        # Only the instances of replicated classes have queues.
        is_of_instances = max(span[0], _INSTANCES[0]) < min(span[1], _INSTANCES[1])
        return self.has_items_due and is_of_instances and not is_one_key(span)

    @property
    def size(self) -> int:
        """The bytes of all keys and their stored values."""
        return self.loaded_bytes + self.history.grown

    @property
    def charged_bytes(self) -> int:
        """What counts towards the quota: the size, and the entries of indexes."""
        return self.size + self.indexes.size

    @property
    def snapshot_bytes(self) -> int:
        """About how many bytes of keys, stored values and history a snapshot would have."""
        # `frozen(...)[1]` is the segments that a snapshot includes. Below level 3 it has only a short tail of changes.
        return self.size + sum(segment.size for segment in self.history.frozen(self.size)[1] if self.finishes_steps)

    def put(self, revision: int, key: bytes, value: bytes, lease: int = 0, deadline: int | None = None) -> None:
        """Set a key, at the store's revision or the next. It must not be overdue: `settle` comes first.

        deadline: a wall time after the present one or a `claim_deadline`, 0 for none, or None to keep the key's.
        """
        # `segment_for` returns the dict that has the old stored value and takes the new one, so one search serves both.
        # `grew` then tells the map the change in size.
        segment = self.stored_values.segment_for(key)
        before = segment.get(key)
        if not self.has_versions:
            stored = first_head(revision) + value
            self.has_spelled_keys |= not (key.isascii() or is_text(key))
        elif before is None and not lease:
            stored = first_head(revision) + value
        else:
            stored = next_stored(before, revision, value, lease, wide=self.has_wide_heads)
        segment[key] = stored
        self.stored_values.grew(len(stored) - len(before or b""))
        if deadline is not None:
            stored = with_deadline(stored, deadline)
            self.stored_values.put(key, stored)  # Unlike a write to the segment, this updates the timers.
        self.revision = revision
        self.history.add(revision, key, before, stored)
        # The key may define the store's first index. 126 is the "~" of RAW_INDEX_FOLDER, which is much quicker to find.
        if self.indexes.of_table or 126 in key:
            self.indexes.note(self.stored_values, key, before, stored)
        if lease or key in self.leases.of_key:
            self.leases.attach(key, lease)

    def put_all(
        self, revisions: list[int], keys: Sequence[bytes], values: Sequence[bytes], deadlines: Sequence[int] = ()
    ) -> None:
        """Set each key to the value at its position, without a lease. The revisions begin with the next one.

        deadlines: as for `put`, of the first keys. No key may come twice then.
        """
        self.revision = revisions[-1]
        large = self.large_changes if len(keys) >= LARGE_CHANGE_KEYS else None
        if not self.has_versions:
            news = [first_head(revision) + value for revision, value in zip(revisions, values, strict=True)]
            olds = [*map(self.stored_values.put, keys, news)]
            self.has_spelled_keys |= not all(key.isascii() or is_text(key) for key in keys)
        elif large or deadlines:
            with large.of(self.stored_values) if large else nullcontext():
                olds, news = self._put_in_order(revisions, keys, values, deadlines)
        else:
            olds, news = put_values(self.stored_values, revisions, keys, values, wide=self.has_wide_heads)
        self.history.add_all(revisions, keys, olds, news)
        self.leases.detach_all(keys)
        joined_keys = b"".join(keys)  # One search in all of them saves a call for each key that is not in a table.
        if RAW_INDEX_FOLDER in joined_keys or (self.indexes.of_table and _RAW_ROOT in joined_keys):
            self.indexes.note_all(self.stored_values, [*zip(keys, olds, news, strict=True)], large)

    def _put_in_order(
        self, revisions: list[int], keys: Sequence[bytes], values: Sequence[bytes], deadlines: Sequence[int]
    ) -> tuple[list[bytes | None], list[bytes]]:
        """`put_values` in key order, so that each page is unpacked once. The results have the order of `keys`."""
        # `order` lists the positions of the keys in key order. `inverse` is its inverse, which restores the given
        # order.
        order = sorted(range(len(keys)), key=keys.__getitem__)
        ordered = [revisions[at] for at in order], [keys[at] for at in order], [values[at] for at in order]
        olds, news = put_values(self.stored_values, *ordered, wide=self.has_wide_heads)
        inverse = sorted(range(len(keys)), key=order.__getitem__)
        olds, news = [olds[at] for at in inverse], [news[at] for at in inverse]
        for at, deadline in enumerate(deadlines):
            news[at] = with_deadline(news[at], deadline)
            self.stored_values.put(keys[at], news[at])
        return olds, news

    @property
    def has_postponed_work(self) -> bool:
        """Whether a large change has left work for `do_postponed_work`. No result depends on when that is done."""
        return bool(self.indexes.postponed) or self.large_changes.has_work

    def do_postponed_work(self) -> None:
        """Update the indexes for some rows, or else pack one segment."""
        if self.indexes.postponed:
            self.indexes.catch_up_some()
        elif self.large_changes.has_work:
            self.large_changes.pack_some()

    def remove_all(self, revision: int, keys: Collection[bytes]) -> None:
        """As `remove` for each of some different keys, but quicker."""
        self.remove_stored(revision, _present(keys, self.visible))

    def remove_stored(self, revision: int, stored_values: Mapping[bytes, bytes]) -> None:
        """Remove keys whose present stored values the caller has just read."""
        for is_definition, group in groupby(stored_values.items(), lambda pair: RAW_INDEX_FOLDER in pair[0]):
            some = dict(group)
            # Definitions are removed one by one, and in their order among the rows. Removing one may begin the index of
            # a waiting definition, and that index reads the rows that are left at that moment.
            if is_definition or len(some) == 1:
                for key in some:
                    self._remove(revision, key)
            else:
                self._remove_rows(revision, some)

    def _remove_rows(self, revision: int, removed: dict[bytes, bytes]) -> None:
        large = self.large_changes if len(removed) >= LARGE_CHANGE_KEYS else None
        with large.of(self.stored_values) if large else nullcontext():
            self.stored_values.exchange(removed, {})
        self.revision = revision
        for key, before in removed.items():
            self.history.add(revision, key, before, None)
        self.leases.detach_all(removed)
        if self.indexes.of_table:
            self.indexes.note_all(self.stored_values, [(key, before, None) for key, before in removed.items()], large)

    def remove(self, revision: int, key: bytes) -> bool:
        """Remove a key, at the store's revision or the next; False if it is not there, or overdue."""
        if self.overdue_ms and self.visible.get(key) is None:
            return False
        return self._remove(revision, key)

    def _remove(self, revision: int, key: bytes) -> bool:
        before = self.stored_values.delete(key)
        if before is None:
            return False
        self.revision = revision
        self.history.add(revision, key, before, None)
        self.leases.detach(key)
        if self.indexes.of_table or 126 in key:  # as in `put`
            self.indexes.note(self.stored_values, key, before, None)
        return True

    def advance_wall(self, wall_ms: int, most: int = maxsize) -> None:
        """Set the wall time, remove at most `most` overdue keys, and end the claims that have run out."""
        # The time must not go back while overdue keys are left, because they would reappear.
        self.wall_ms = wall_ms = max(wall_ms, self.overdue_ms)
        first = self.stored_values.timers.next_deadline() if self.stored_values.timed_count else None
        if first is not None and first <= wall_ms:
            self.expire_due(most)
        # Claims end by the log's time, but that is checked here because a sealed cluster, which takes no more writes,
        # must end no claim. Such a cluster still advances the log's time, but not the wall time.
        if (
            self.stored_values.timers.claim_count
            and self.has_log_time_claims
            and self.stored_values.timers.next_claim_end() <= self.time_ms
        ):
            self._expire_all(self.stored_values.timers.ended_claims(self.time_ms, EXPIRED_KEYS_MAX))

    def expire_due(self, most: int = maxsize) -> int:
        """Take a step in removing the keys that are due; returns how many it removed."""
        due = self.stored_values.timers.due(self.wall_ms, min(most, EXPIRED_KEYS_MAX), self.level)
        if removed := self.indexes.first_to_remove(self.stored_values, due):
            self._expire_all(removed)
        self._note_overdue()
        return len(removed)

    def claim_deadline(self, ttl_ms: int) -> int:
        """The deadline of a claim that is to last so long from now.

        A deadline in log time is stored with LOG_TIME_BASE added. It is then above every wall time, and never overdue.
        """
        return (LOG_TIME_BASE + self.time_ms if self.has_log_time_claims else self.wall_ms) + ttl_ms

    def wall_deadline(self, stored: bytes | None) -> int:
        """At what wall time a key is expected to end; 0 for never."""
        deadline = deadline_of(stored)
        if deadline < LOG_TIME_BASE:
            return deadline
        left_ms = deadline - LOG_TIME_BASE - self.time_ms  # It is a claim, which ends by the log's time.
        return max(1, self.wall_ms + left_ms)

    def convert_claims(self) -> None:
        """At the rise to level 5, turn the claims' deadlines from wall time into log time. Each keeps its time left."""
        revision = self.revision + 1
        for key, stored in self.stored_values.claims_between(self.wall_ms, LOG_TIME_BASE):
            self.put(revision, key, value_of(stored), deadline=self.claim_deadline(deadline_of(stored) - self.wall_ms))

    def resume_claims(self) -> None:
        """Turn the claims of a backup that was just restored into log time again.

        A backup stores each claim's time left as its deadline, because the log's time means nothing to another cluster.
        """
        if self.has_log_time_claims:
            for key, stored in self.stored_values.claims_between(0, TIME_LEFT_MAX_MS):
                resumed = with_deadline(stored, self.claim_deadline(deadline_of(stored)))
                self.stored_values.put(key, resumed)
                self.indexes.note_row(key, stored, resumed)

    def settle(self, keys: Iterable[bytes]) -> None:
        """Expire those of these keys that are overdue, at a revision of their own, so that they can be written."""
        overdue = [
            key for key in dict.fromkeys(keys) if 0 < deadline_of(self.stored_values.get(key)) <= self.overdue_ms
        ]
        if overdue:
            self._expire_all(overdue)
            self._note_overdue()

    def _expire_all(self, keys: Sequence[bytes]) -> None:
        revision = self.revision + 1
        # If this revision only removes keys, record their latest deadline. A read of the past whose cutoff had hidden
        # them all can then skip the revision. That does not hold for items, which are written to their queues.
        if self.overdue_ms and not any(map(is_waiting_item, keys)):
            self.cutoffs.removals[revision] = max(deadlines_in(filter(None, self.stored_values.get_all(keys))))
        for are_items, some in groupby(keys, is_waiting_item):
            if are_items:
                for key in some:
                    self.expire(revision, key)
            else:
                self.remove_stored(revision, _present([*some], self.stored_values))

    def expire(self, revision: int, key: bytes) -> None:
        """End a key that is due. A delayed or claimed item returns to its queue."""
        stored = self.stored_values.get(key)
        if self._remove(revision, key) and stored and is_waiting_item(key):
            make_ready(self, revision, key, stored)

    def _note_overdue(self) -> None:
        """Bring `overdue_ms` up to date, and record from which revision on its new value holds."""
        first = self.stored_values.timers.next_deadline()
        overdue_ms = self.wall_ms if first is not None and first <= self.wall_ms else 0
        if overdue_ms != self.overdue_ms:
            self.overdue_ms = overdue_ms
            self.cutoffs.add(self.revision, overdue_ms, self.history.floor)

    def load(self, revision: int, kvs: Sequence[KeyValue]) -> None:
        """Take over keys of another store as they are, and go on at this revision. A key with version 0 is removed.

        No ordinary changes lead to the new state, so the history begins anew, and all earlier revisions are compacted.
        """
        if revision >= PLAUSIBLE_US.start:
            # Such a revision comes from a restore, or follows one. `end` tells the shipper, which uploads the history's
            # changes to the backup, that the history does not describe what comes next. If the loaded keys were
            # replayed as ordinary changes, an earlier large delete could take them for old keys and remove them.
            self.history.end()
        for kv in kvs:
            if kv.version:
                stored = stored_of(kv)
                before = self.stored_values.put(kv.key, stored)
                self.history.add(revision, kv.key, before, stored)
                self.indexes.note(self.stored_values, kv.key, before, stored)
                self.leases.attach(kv.key, kv.lease)
            else:
                self._remove(revision, kv.key)
        self.revision = self.compacted = revision
        self.loaded_bytes, self.history = self.size, self.history.anew(revision)
        self._note_overdue()

    def begin_epoch(self, wall_us: int, reached: int = 0) -> None:
        """Go on above every revision of a lost epoch, with the past compacted and with other lease ids.

        The new revision is the wall time in microseconds. No store makes a million revisions a second, so no epoch that
        began earlier has got there. reached: the last revision that is known of the lost epoch. If the clock is not
        ahead of that, the clock is wrong, and the store jumps by LOST_REVISIONS_MAX instead.
        """
        revision = wall_us if wall_us in PLAUSIBLE_US else PLAUSIBLE_US.start
        if revision <= reached:
            revision = reached + LOST_REVISIONS_MAX
        # At least one revision is left out, so that even a watch that was up to date is refused as compacted.
        self.load(max(revision, self.revision + 2), ())
        self.leases.seed_ids(str(wall_us))

    def renumber_locks(self) -> None:
        """Give the keys of locks new revisions, in their old order, so that the waiters keep their places.

        A holder guards its writes by comparing the revision of its lock's key. A lock may have passed on in the lost
        epoch, and the guard of its former holder would hold again if the key kept its old revision.
        """
        keys = (key for key, lease in self.leases.of_key.items() if is_lock(key, lease.id))
        locks = [key_value(key, stored) for key in keys if (stored := self.stored_values.get(key))]
        locks.sort(key=lambda kv: (kv.create_revision, kv.key))
        for revision, kv in enumerate(locks, self.revision + 1):
            kv.create_revision = kv.mod_revision = revision
            kv.lease = self.leases.of_key[kv.key].id  # a stored value of level 1 does not name it
        self.load(self.revision + len(locks), locks)

    def skip_lost_keys(self) -> None:
        """Keep `Table.add` from giving out a key that a lost epoch has used.

        Each table's counter of keys jumps ahead. The key ranges that processes have reserved are removed.
        """
        changed: list[KeyValue] = []
        start, end = prefix_span(_RAW_ROOT)
        # It leaps from one instance to the next, so that the pages with rows stay packed.
        while first := next(self.stored_values.pairs(start, end), None):
            instance = instance_of(first[0])
            if not instance:  # This key lies outside of all instances, so go on with the next one.
                start = first[0] + b"\0"
                continue
            for key, stored in self.stored_values.pairs(*prefix_span(instance + KEY_COUNTERS.encode())):
                if is_counter(key):
                    counter = key_value(key, stored)
                    counter.value = after_gap(counter.value)
                    changed.append(counter)
            # `load` removes a key that has no version.
            changed += [
                KeyValue(key) for key, _ in self.stored_values.pairs(*prefix_span(instance + KEY_RANGES.encode()))
            ]
            start = prefix_span(instance)[1]
        self.load(self.revision, changed)

    def note_step(self, step: PendingDelete) -> None:
        """Add a step of a large delete to `swept`.

        The oldest steps are joined instead of dropped, because a frozen view may be older than all of them.
        """
        self.swept.append((step, self.revision))
        if len(self.swept) > _STEPS_NOTED:
            oldest, _ = self.swept.popleft()
            second, done = self.swept.popleft()
            both = PendingDelete(
                min(oldest.start, second.start), max(oldest.end, second.end), min(oldest.revision, second.revision)
            )
            self.swept.appendleft((both, done))

    def spans_being_deleted(self, revision: int) -> list[Span]:
        """The spans that large deletes had yet to remove at a revision.

        These are the spans that are still left and those of the later steps, if their delete had begun by then.
        """
        left = [*self.sweeps, *(step for step, done in self.swept if revision < done)]
        return [(delete.start, delete.end) for delete in left if delete.revision <= revision]

    def are_deleted_spans_exact(self, revision: int) -> bool:
        """False if `spans_being_deleted` may include joined steps, which also cover the live keys between them."""
        return len(self.swept) < _STEPS_NOTED or revision >= self.swept[0][1]

    def lease(self, lease_id: int) -> LeaseState | None:
        """A lease that has not ended. `leases` also has ended ones whose keys are not all removed yet."""
        lease = self.leases.get(lease_id)
        return None if lease is None or lease.ends_ms <= self.time_ms else lease

    def stored(self, key: bytes, revision: int = 0) -> bytes | None:
        """A key's stored value at a revision that the history knows; 0: now."""
        stored = self.stored_values.get(key)
        if 0 < revision < self.revision:
            return unless_overdue(self.history.then(key, revision, stored), self.cutoffs.at(revision))
        return unless_overdue(stored, self.overdue_ms) if self.overdue_ms else stored

    def stored_values_at(self, keys: Sequence[bytes], revision: int) -> list[bytes | None]:
        """The stored values of keys at a past revision that the history knows."""
        # If keys were overdue then, `stored` has to hide them. Otherwise all present stored values can be read
        # together, and `history.then` turns each into the stored value at the revision.
        if self.cutoffs.at(revision):
            return [self.stored(key, revision) for key in keys]
        then = self.history.then
        return [then(key, revision, now) for key, now in zip(keys, self.stored_values.get_all(keys), strict=True)]

    def pairs(self, span: Span, revision: int = 0, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The keys of a span in order, with their stored values at a revision that the history knows; 0: now."""
        if is_one_key(span):
            stored = self.stored(span[0], revision)
            return iter(() if stored is None else ((span[0], stored),))
        if not 0 < revision < self.revision:
            return self.visible.pairs(*span, reverse=reverse)
        cutoff_ms = self.cutoffs.at(revision)
        if cutoff_ms:
            return self._unexpired_pairs(span, revision, cutoff_ms, reverse=reverse)
        pairs = self.stored_values.pairs(*span, reverse=reverse)
        if self.history.is_surely_unchanged(span, revision):
            return pairs
        # A key of that revision is either still in the store, or has been removed since.
        gone = self.history.removed(span, revision, reverse=reverse)
        removed = ((key, None) for key in gone if self.stored_values.get(key) is None)
        return self._as_of(revision, merge(pairs, removed, key=itemgetter(0), reverse=reverse))

    def _as_of(self, revision: int, pairs: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes]]:
        """Those of these keys that existed at a revision, with their stored values then. pairs: with the present
        ones."""
        # `passed` counts the keys that did not exist then. `created` stays empty until there have been many.
        passed, created = 0, set[bytes]()
        for key, stored in pairs:
            if key in created:
                continue
            past_stored = self.history.then(key, revision, stored)
            if past_stored is not None:
                yield key, past_stored
                continue
            passed += 1
            if passed == _SEARCHED_KEYS:
                created = self.history.created_after(revision)

    def _unexpired_pairs(
        self, span: Span, revision: int, cutoff_ms: int, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """`pairs` at a past revision at which some keys were overdue."""
        changes = self._changes_above(span, revision, cutoff_ms)
        # A key that was visible then has either changed since, or is still in the store and was not overdue then.
        changed = {change.key for change in changes if unless_overdue(change.before, cutoff_ms)}
        present = map(itemgetter(0), view_of(self.stored_values, cutoff_ms).pairs(*span, reverse=reverse))
        for key, _ in groupby(merge(present, sorted(changed, reverse=reverse), reverse=reverse)):
            if stored := self.stored(key, revision):
                yield key, stored

    def _changes_above(self, span: Span, revision: int, cutoff_ms: int) -> Iterator[KeyChange]:
        """The changes of a span after a revision, without the steps that only removed keys which this cutoff hides."""
        steps = self.cutoffs.removals
        return self.history.within_but(
            span, revision, self.stored_values, lambda later: 0 < steps.get(later, 0) <= cutoff_ms
        )

    def page_pairs(self, span: Span, revision: int, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """As `pairs`, but from the frozen view of the revision if there is one."""
        if revision in self.history.views:
            return self.history.views.read(revision).pairs(*span, reverse=reverse)
        return self.pairs(span, revision, reverse=reverse)

    def note_page(self, revision: int, *, is_first: bool, has_next: bool) -> None:
        """Keep a frozen view from the first page of a read of the present until its last page.

        has_next: whether more pages follow. Several reads of one revision share its view.
        """
        # Only the present stored values can be frozen. So a read of the past gets a view only if another read has
        # opened it.
        if is_first and has_next and (revision <= 0 or revision == self.revision or revision in self.history.views):
            self.history.views.open(max(revision, 0) or self.revision, self.stored_values, self.overdue_ms)
        elif not is_first and not has_next:
            self.history.views.close(revision)

    def call_view(self, reader: int, revision: int) -> View | None:
        """A long call's frozen view of a revision, which is opened if need be. reader: the number that names the call.

        Returns None if too many views are open, if the history lacks the revision, or if there is too much to undo.
        """
        views = self.history.call_views
        view = views.read(reader, revision)
        if view is not None:
            return view
        views.close(reader)  # The reader may have a view of another revision.
        if len(views) >= CALL_VIEWS_MAX or not self.history.floor <= revision <= self.revision:
            return None
        changes = [*islice(self.history.after(revision), UNDONE_CHANGES_MAX + 1)]
        if len(changes) > UNDONE_CHANGES_MAX:
            return None
        # The view is a copy of the present stored values, in which the later changes are undone.
        stored_values = self.stored_values.copy()
        for change in reversed(changes):
            if change.before is None:
                stored_values.delete(change.key)
            else:
                stored_values.put(change.key, change.before)
        view = view_of(stored_values, self.cutoffs.at(revision))
        views.open(reader, revision, view)
        return view

    def is_untouched(self, span: Span, revision: int) -> bool:
        """Whether it is certain that no key of a span changed after a revision and up to the floor of the history.

        A watch from before the floor can then go on, although those changes are dropped. A put shows in the revision of
        the key's stored value. A removal shows in the tombstones, back to the revision `tombstones.since`.
        """
        history, floor = self.history, self.history.floor
        if revision < history.tombstones.since:
            return False
        if is_one_key(span) and (stored := self.stored(span[0], floor)):
            return revision_of(stored) <= revision
        if history.tombstones.any_after(span, revision) or self.stored_values.count(*span) > CHECKED_KEYS_MAX:
            return False
        # A key's stored value as of the floor is still in the store, or a known change has replaced it.
        replaced = (change.before for change in history.within(span, floor))
        stored_values = chain(filter(None, replaced), chain.from_iterable(self.stored_values.values_by_segment(*span)))
        return not any_revision_between(stored_values, revision, floor)

    def count(self, span: Span, revision: int = 0) -> int:
        """How many keys `pairs` would yield, without visiting each."""
        if is_one_key(span):
            return int(self.stored(span[0], revision) is not None)
        if revision <= 0:
            return self.visible.count(*span)
        cutoff_ms = self.cutoffs.at(revision)
        # The count then is the count now, less the keys gained since. With a cutoff, both leave out what it hides.
        if not cutoff_ms:
            return self.stored_values.count(*span) - self.history.growth(span, revision)
        growth = sum(
            bool(unless_overdue(change.after, cutoff_ms)) - bool(unless_overdue(change.before, cutoff_ms))
            for change in self._changes_above(span, revision, cutoff_ms)
        )
        return view_of(self.stored_values, cutoff_ms).count(*span) - growth

    def key_value(self, key: bytes, stored: bytes, *, with_value: bool = True) -> KeyValue:
        """A key as etcd shows it.

        A stored value of level 1 does not name its lease. The table of leases does, but only for the key's present one.
        """
        shown = key_value(key, stored, with_value=with_value)
        if not shown.lease and key in self.leases.of_key:
            is_present = shown.mod_revision <= self.revision and stored == self.stored_values.get(key)
            shown.lease = self.leases.of_key[key].id if is_present else 0
        return shown


def _present(keys: Collection[bytes], stored_values: View) -> dict[bytes, bytes]:
    """Those of these keys that have a stored value, with it."""
    return {key: stored for key, stored in zip(keys, stored_values.get_all(keys), strict=True) if stored}
