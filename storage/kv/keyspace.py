"""The state of the key-value store, on which Quorate's own commands (store.py) and etcd's (etcd_commands.py) work."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import chain, islice
from operator import itemgetter
from typing import Final, NamedTuple

from attrs import define, field

from storage.kv.etcd_protocol import KeyValue
from storage.kv.history import History
from storage.kv.keys import Span, is_one_key, is_text
from storage.kv.leases import Lease, Leases
from storage.kv.protocol import OLD_VALUE_BYTES_MAX
from storage.kv.read_views import CALL_VIEWS_MAX, UNDONE_CHANGES_MAX
from storage.kv.records import first_head, is_lock, key_value, next_record, put_records, record_of, revision_of
from storage.kv.sorted_map import SortedMap

CHECKED_KEYS_MAX = 262_144
"""How many keys are looked at to tell that a watch has missed nothing."""
PLAUSIBLE_US: Final = range(1_767_225_600 * 10**6, 7_258_118_400 * 10**6)
"""The years 2026 to 2199, in microseconds since 1970. All are well below 2**53, and so exact in JavaScript."""
LOST_REVISIONS_MAX: Final = 1 << 32
"""How far a lost epoch is taken to have gone on, if the clock cannot tell."""


class Sweep(NamedTuple):
    """What is left of a large delete: the keys of a span that have not changed after a revision."""

    start: bytes
    end: bytes
    revision: int


@define
class Keyspace:
    """The keys with their records, their latest changes, and the leases."""

    revision: int = 0
    records: SortedMap = field(factory=SortedMap)
    history: History = field(factory=History)
    leases: Leases = field(factory=Leases)
    compacted: int = -1
    """The revision of the last compaction. Unlike the floor of the history, it is the same on every server."""
    time_ms: int = 0
    has_versions: bool = False
    """Whether the cluster is at level 2 or above."""
    has_wide_records: bool = False
    """Whether the cluster is at level 3 or above."""
    finishes_steps: bool = False
    """Whether it is at level 3 or above, where a large delete goes on by itself and a lease's locks go last."""
    value_bytes_max: int = OLD_VALUE_BYTES_MAX
    """The size limit of a value at the cluster's level."""
    sweeps: list[Sweep] = field(factory=list)
    """The large deletes in progress, the oldest first."""
    has_spelled_keys: bool = False
    """Whether a key of level 1 is not its text (keys.py). Snapshots of that level are in the order of the texts."""
    loaded_bytes: int = 0
    """The size before the first change that was added to the history."""

    @property
    def size(self) -> int:
        """The bytes of all keys and their records."""
        return self.loaded_bytes + self.history.grown

    @property
    def snapshot_bytes(self) -> int:
        """About how many bytes of keys, records and history a snapshot would have."""
        return self.size + sum(block.size for block in self.history.frozen(self.size)[1] if self.finishes_steps)

    def put(self, revision: int, key: bytes, value: bytes, lease: int = 0) -> None:
        """Set a key, at the store's revision or the next."""
        block = self.records.block_for(key)
        before = block.get(key)
        if not self.has_versions:
            record = first_head(revision) + value
            self.has_spelled_keys |= not (key.isascii() or is_text(key))
        elif before is None and not lease:
            record = first_head(revision) + value
        else:
            record = next_record(before, revision, value, lease, wide=self.has_wide_records)
        block[key] = record
        self.revision = revision
        self.history.add(revision, key, before, record)
        if lease or key in self.leases.of_key:
            self.leases.attach(key, lease)

    def put_all(self, revisions: list[int], keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Set each key to the value at its place, without a lease. The revisions begin with the next one."""
        self.revision = revisions[-1]
        if self.has_versions:
            olds, news = put_records(self.records, revisions, keys, values, wide=self.has_wide_records)
        else:
            news = [first_head(revision) + value for revision, value in zip(revisions, values, strict=True)]
            olds = [*map(self.records.put, keys, news)]
            self.has_spelled_keys |= not all(key.isascii() or is_text(key) for key in keys)
        self.history.add_all(revisions, keys, olds, news)
        self.leases.detach_all(keys)

    def remove(self, revision: int, key: bytes) -> bool:
        """Remove a key, at the store's revision or the next; False if it is not there."""
        before = self.records.delete(key)
        if before is None:
            return False
        self.revision = revision
        self.history.add(revision, key, before, None)
        self.leases.detach(key)
        return True

    def load(self, revision: int, kvs: Sequence[KeyValue]) -> None:
        """Take over keys of another store as they are. How they came about is unknown, so the history begins anew."""
        for kv in kvs:
            if kv.version:
                record = record_of(kv)
                self.history.add(revision, kv.key, self.records.put(kv.key, record), record)
                self.leases.attach(kv.key, kv.lease)
            else:
                self.remove(revision, kv.key)
        self.revision = self.compacted = revision
        self.loaded_bytes, self.history = self.size, History(revision, retention=self.history.retention)

    def begin_epoch(self, wall_us: int, reached: int = 0) -> None:
        """Go on above every revision of a lost epoch, with the past compacted and with other lease ids.

        The new revision is the wall time in microseconds. No store makes a million revisions a second, so no epoch
        that began earlier has got there. reached: the last revision that is known of the lost epoch.
        """
        revision = wall_us if wall_us in PLAUSIBLE_US else PLAUSIBLE_US.start
        if revision <= reached:
            revision = reached + LOST_REVISIONS_MAX
        # One revision is left out, so that a watch from the next one is compacted too.
        self.load(max(revision, self.revision + 2), ())
        self.leases.seed_ids(str(wall_us))

    def renumber_locks(self) -> None:
        """Give the keys of locks new revisions, in their old order.

        A lost epoch may have passed a lock on. The guards of all its holders would hold again with the old revisions.
        """
        keys = (key for key, lease in self.leases.of_key.items() if is_lock(key, lease.id))
        locks = [key_value(key, record) for key in keys if (record := self.records.get(key))]
        locks.sort(key=lambda kv: (kv.create_revision, kv.key))
        for revision, kv in enumerate(locks, self.revision + 1):
            kv.create_revision = kv.mod_revision = revision
            kv.lease = self.leases.of_key[kv.key].id  # a record of level 1 does not name it
        self.load(self.revision + len(locks), locks)

    def lease(self, lease_id: int) -> Lease | None:
        """A lease that has not ended. `leases` also has ended ones whose keys are not all removed yet."""
        lease = self.leases.get(lease_id)
        return None if lease is None or lease.ends_ms <= self.time_ms else lease

    def record(self, key: bytes, revision: int = 0) -> bytes | None:
        """A key's record at a revision that the history knows; 0: now."""
        record = self.records.get(key)
        return self.history.then(key, revision, record) if 0 < revision < self.revision else record

    def records_at(self, keys: Sequence[bytes], revision: int) -> list[bytes | None]:
        """The records of keys at a past revision that the history knows."""
        then = self.history.then
        return [then(key, revision, now) for key, now in zip(keys, self.records.get_all(keys), strict=True)]

    def pairs(self, span: Span, revision: int = 0, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The keys of a span in order, with their records at a revision that the history knows; 0: now."""
        if is_one_key(span):
            record = self.record(span[0], revision)
            return iter(() if record is None else ((span[0], record),))
        pairs = self.records.pairs(*span, reverse=reverse)
        if not 0 < revision < self.revision:
            return pairs
        if self.history.is_surely_unchanged(span, revision):
            return pairs
        gone = self.history.removed(span, revision, reverse=reverse)
        removed = ((key, None) for key in gone if self.records.get(key) is None)
        both = merge(pairs, removed, key=itemgetter(0), reverse=reverse)
        then = ((key, self.history.then(key, revision, record)) for key, record in both)
        return ((key, record) for key, record in then if record is not None)

    def page_pairs(self, span: Span, revision: int, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """As `pairs`, but from the frozen view of the revision if there is one."""
        if revision in self.history.views:
            return self.history.views.read(revision).pairs(*span, reverse=reverse)
        return self.pairs(span, revision, reverse=reverse)

    def note_page(self, revision: int, *, is_first: bool, has_next: bool) -> None:
        """Keep a frozen view from the first page of a read of the present until its last page."""
        if is_first and has_next and (revision <= 0 or revision == self.revision or revision in self.history.views):
            self.history.views.open(max(revision, 0) or self.revision, self.records)
        elif not is_first and not has_next:
            self.history.views.close(revision)

    def call_view(self, reader: int, revision: int) -> SortedMap | None:
        """A long call's frozen view of a revision, which is opened if need be; None if it cannot have one."""
        views = self.history.call_views
        if (view := views.read(reader, revision)) is not None:
            return view
        views.close(reader)
        if len(views) >= CALL_VIEWS_MAX or not self.history.floor <= revision <= self.revision:
            return None
        changes = [*islice(self.history.after(revision), UNDONE_CHANGES_MAX + 1)]
        if len(changes) > UNDONE_CHANGES_MAX:
            return None
        view = self.records.copy()
        for change in reversed(changes):
            if change.before is None:
                view.delete(change.key)
            else:
                view.put(change.key, change.before)
        views.open(reader, revision, view)
        return view

    def is_untouched(self, span: Span, revision: int) -> bool:
        """Whether it is certain that no key of a span changed after a revision and up to the floor of the history."""
        history, floor = self.history, self.history.floor
        if revision < history.tombstones.since:
            return False
        if is_one_key(span) and (record := self.record(span[0], floor)):
            return revision_of(record) <= revision
        if history.tombstones.any_after(span, revision) or self.records.count(*span) > CHECKED_KEYS_MAX:
            return False
        # A key's record as of the floor is still in the store, or a known change has replaced it.
        replaced = (change.before for change in history.within(span, floor))
        records = chain(replaced, map(itemgetter(1), self.records.pairs(*span)))
        return not any(revision < changed <= floor for changed in map(revision_of, records))

    def count(self, span: Span, revision: int = 0) -> int:
        """How many keys `pairs` would yield, without visiting each."""
        if is_one_key(span):
            return int(self.record(span[0], revision) is not None)
        return self.records.count(*span) - (self.history.growth(span, revision) if revision > 0 else 0)

    def key_value(self, key: bytes, record: bytes, *, with_value: bool = True) -> KeyValue:
        """A key as etcd shows it, also with a lease of level 1, which is not in its record."""
        shown = key_value(key, record, with_value=with_value)
        if not shown.lease and key in self.leases.of_key:
            is_present = shown.mod_revision <= self.revision and record == self.records.get(key)
            shown.lease = self.leases.of_key[key].id if is_present else 0
        return shown
