"""The state of the key-value store, on which Quorate's own commands (kv.py) and etcd's (etcd_kv.py) work."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from operator import itemgetter

from attrs import define, field

from storage.etcd_protocol import KeyValue
from storage.history import History
from storage.keys import Span, is_one_key, is_text
from storage.leases import Lease, Leases
from storage.records import first_head, key_value, next_record, put_records, record_of
from storage.sorted_map import SortedMap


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
    """Whether the cluster is at level 2 or above (records.py)."""
    has_spelled_keys: bool = False
    """Whether a key of level 1 is not its text (keys.py). Snapshots of that level are in the order of the texts."""
    loaded_bytes: int = 0
    """The size before the first change that was added to the history."""

    @property
    def size(self) -> int:
        """The bytes of all keys and their records."""
        return self.loaded_bytes + self.history.grown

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
            record = next_record(before, revision, value, lease)
        block[key] = record
        self.revision = revision
        self.history.add(revision, key, before, record)
        if lease or key in self.leases.of_key:
            self.leases.attach(key, lease)

    def put_all(self, revisions: list[int], keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Set each key to the value at its place, without a lease. The revisions begin with the next one."""
        self.revision = revisions[-1]
        if self.has_versions:
            olds, news = put_records(self.records, revisions, keys, values)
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
        self.loaded_bytes, self.history = self.size, History(revision)

    def lease(self, lease_id: int) -> Lease | None:
        """A lease that has not ended. `leases` also has ended ones whose keys are not all removed yet."""
        lease = self.leases.get(lease_id)
        return None if lease is None or lease.ends_ms <= self.time_ms else lease

    def record(self, key: bytes, revision: int = 0) -> bytes | None:
        """A key's record at a revision that the history knows; 0: now."""
        record = self.records.get(key)
        return self.history.then(key, revision, record) if 0 < revision < self.revision else record

    def pairs(self, span: Span, revision: int = 0, *, falls: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The keys of a span in order, with their records at a revision that the history knows; 0: now."""
        if is_one_key(span):
            record = self.record(span[0], revision)
            return iter(() if record is None else ((span[0], record),))
        pairs = self.records.pairs(*span, falls=falls)
        if not 0 < revision < self.revision:
            return pairs
        removed = ((key, None) for key, _ in self.history.removed.pairs(*span, falls=falls))
        both = merge(pairs, removed, key=itemgetter(0), reverse=falls)
        then = ((key, self.history.then(key, revision, record)) for key, record in both)
        return ((key, record) for key, record in then if record is not None)

    def count(self, span: Span, revision: int = 0) -> int:
        """How many keys `pairs` has, without a look at each."""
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
