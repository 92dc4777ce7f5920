"""Keys with a deadline: every read agrees with a model in which they vanish at once, while the store takes steps."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import msgspec
import pytest

from storage.backup.staging import StorePlan
from storage.backup.store_draft import PartContent, StoreDraft
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Commit, CommitConflict, Fetch, Fetched, TimedCommit
from storage.kv.state import keyspace
from storage.kv.state.deadlines import EXPIRY_MAX_MS
from storage.kv.state.stored_values import deadline_of, first_head, with_deadline
from storage.kv.store import KeyValueStore
from storage.usage.quota import Quota
from tests.support.tiny_pages import use_tiny_pages
from tests.unit.storage.kv.harness import apply, code, read

START_MS = 1_800_000_000_000
KEYS = [f"k{number:02d}" for number in range(60)]


def new_store() -> KeyValueStore:
    """An empty store at level 4."""
    store = KeyValueStore()
    store.at_cluster_level(4)
    store.advance_wall(START_MS)
    return store


def expiring(in_ms: int, *keys: str, value: bytes = b"1") -> bytes:
    """A commit of keys that expire."""
    return kv.encode(TimedCommit(writes=dict.fromkeys(keys, value), expiries=dict.fromkeys(keys, in_ms)))


def copy_of(store: KeyValueStore) -> KeyValueStore:
    """Another server's store, loaded from a snapshot."""
    other = new_store()
    other.advance_wall(store.wall_ms)
    other.restore(store.snapshot())
    return other


class Model:
    """A store and its twin, beside plain dicts."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.store, self.twin = new_store(), new_store()
        self.rows: dict[str, bytes] = {}
        self.deadlines: dict[str, int] = {}
        self.past: dict[int, dict[str, bytes]] = {}

    def move_clock(self) -> None:
        """Mostly a little, sometimes far, and sometimes back."""
        wall_ms = self.store.wall_ms + self.rng.choice((0, 1, 2, 5, 40, -30))
        expected = max(wall_ms, self.store.wall_ms) if self.store.has_overdue else wall_ms
        for store in (self.store, self.twin):
            store.advance_wall(wall_ms)
        assert self.store.wall_ms == expected
        self._forget([key for key, deadline in self.deadlines.items() if deadline <= expected])

    def write(self, value: bytes) -> None:
        """One command of any kind."""
        rng, key = self.rng, self.rng.choice(KEYS)
        put = etcd.PutRequest(key.encode(), value)
        match rng.randrange(6):
            case 0 | 1:
                first, in_ms = rng.randrange(len(KEYS)), rng.choice((0, 1, 10, 30, 30, 500))
                keys = KEYS[first : first + rng.randrange(1, 40)]
                self._apply(expiring(in_ms, *keys, value=value))
                self._forget(keys)
                self.rows |= dict.fromkeys(keys, value)
                self.deadlines |= dict.fromkeys(keys if in_ms else (), self.store.wall_ms + in_ms)
            case 2:
                delete = etcd.DeleteRangeRequest(key.encode())
                in_txn = etcd.TxnRequest(success=[etcd.RequestOp(request_delete_range=delete)])
                self._apply(kv.encode(rng.choice((kv.Delete(key), Commit(writes={key: None}), delete, in_txn))))
                self._forget([key])
            case _:
                commands = [kv.Put(key, value), kv.PutMany([key], [value]), kv.Cas(key, self.rows.get(key), value), put]
                commands += [kv.Txn([], [kv.Put(key, value)], []), Commit(writes={key: value})]
                commands += [etcd.TxnRequest(success=[etcd.RequestOp(request_put=put)])]
                self._apply(kv.encode(rng.choice(commands)))
                self.rows[key] = value

    def _apply(self, command: bytes) -> None:
        assert self.store.apply(command) == self.twin.apply(command)

    def _forget(self, keys: list[str]) -> None:
        for key in keys:
            self.rows.pop(key, None)
            self.deadlines.pop(key, None)

    def check(self) -> None:
        """The present and one earlier revision, at both stores."""
        revision = self.store.revision
        assert self.past.setdefault(revision, dict(self.rows)) == self.rows, "a revision always shows the same"
        assert self.store.next_deadline_ms == min(self.deadlines.values(), default=None)
        for at in {revision, self.rng.choice([*self.past][-12:])} - {0}:
            self._check_reads(self.rng.choice((self.store, self.twin)), at)

    def _check_reads(self, store: KeyValueStore, at: int) -> None:
        rows, (start, end) = self.past[at], sorted(self.rng.sample(KEYS, 2))
        asked = 0 if at == store.revision else at
        within = sorted((key, value) for key, value in rows.items() if start <= key < end)
        questions: Any = KEYS, [(start, end, False, 99), (start, end, True, 99)], [(start, end)], at
        for query in (Fetch(*questions), Fetch(*questions, reader=7)):
            fetched = read(store, kv.encode(query))
            assert isinstance(fetched, Fetched)
            assert [value for value, _ in fetched.rows] == [*map(rows.get, KEYS)]
            assert (fetched.pages, fetched.counts) == ([(within, False), (within[::-1], False)], [len(within)])
        page, found = read(store, kv.list_keys(revision=asked)), read(store, kv.get(start, asked))
        assert isinstance(page, kv.Page)
        assert {item.key: item.value for item in page.items} == rows
        assert getattr(found, "value", None) == rows.get(start)
        request = etcd.RangeFrom(etcd.RangeRequest(start.encode(), end.encode(), revision=asked))
        ranged = msgspec.msgpack.decode(store.read(kv.encode(request)), type=etcd.RangePage)
        assert ([(one.key.decode(), one.value) for one in ranged.kvs], ranged.count) == (within, len(within))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))])
def test_reads_agree_with_a_model_while_keys_expire_in_steps(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also at a twin that often starts from a snapshot, and for a watch once all steps are done."""
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 2)
    use_tiny_pages(monkeypatch)
    model, left_over = Model(seed), 0
    for number in range(300):
        if model.rng.random() < 0.7:
            model.move_clock()
        else:
            model.write(b"%d" % number)
        if number % 23 == 0:
            assert [*model.store.compared_state()] == [*model.twin.compared_state()]
            model.twin = copy_of(model.store)
        left_over += model.store.has_overdue
        model.check()
    assert left_over > 30
    while model.store.has_overdue:
        model.move_clock()
    changes = read(model.store, kv.watch("", 0, is_prefix=True))
    assert isinstance(changes, kv.Changes)
    watched = {change.key: change.value for change in changes.changes}
    assert {key: value for key, value in watched.items() if value is not None} == model.rows
    assert len(model.store) == len(model.rows)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> KeyValueStore:
    """Four keys of revision 1 that expire after 10 ms, one in each step."""
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 1)
    made = new_store()
    apply(made, expiring(10, *"abcd"))
    return made


@pytest.mark.parametrize("key", "ad", ids=["removed", "left over"])
def test_a_commit_loses_if_a_row_that_it_read_has_expired(store: KeyValueStore, key: str) -> None:
    """One that has read it as absent wins."""
    span = key, key + "\0"
    reads = Commit(1, present=[key]), Commit(1, scans=[(*span, 1)]), Commit(1, counts=[(*span, 1)])
    store.advance_wall(START_MS + 9)
    assert [apply(store, kv.encode(commit)) for commit in reads] == [kv.Changed(1)] * 3
    store.advance_wall(START_MS + 10)
    assert [apply(store, kv.encode(commit)) for commit in reads] == [CommitConflict()] * 3
    assert apply(store, kv.encode(Commit(2, absent=[key], scans=[("a", "z", 0)]))) == kv.Changed(2)


def test_a_write_to_an_overdue_key_makes_a_new_one(store: KeyValueStore) -> None:
    """A counter begins at 0, and a watch sees the delete first."""
    store.advance_wall(START_MS + 10)
    apply(store, kv.encode(Commit(writes={"d": 5})))
    assert read(store, kv.watch("d", 1)) == kv.Changes([kv.Change("d", None, 3), kv.Change("d", b"5", 4)], 4)
    assert deadline_of(store.keyspace.stored(b"d")) == 0


def test_a_key_with_a_lease_and_a_deadline_ends_with_the_first(store: KeyValueStore) -> None:
    """Neither leaves anything behind."""
    lease = apply(store, kv.grant(5_000))
    assert isinstance(lease, kv.Leased)
    apply(store, expiring(1_000, "e"))
    for key in "de":
        apply(store, kv.put(key, b"", lease.lease))
    store.advance_wall(START_MS + 10)
    assert code(read(store, kv.get("d"))) == "not_found"
    apply(store, kv.revoke(lease.lease))
    assert (len(store), store.next_deadline_ms) == (2, None)


def test_a_list_in_pages_keeps_its_revision_while_keys_expire(store: KeyValueStore) -> None:
    """It shows those that expire after its first page, and none that were left over then."""
    apply(store, expiring(20, *KEYS))
    store.advance_wall(START_MS + 10)
    apply(store, expiring(1, "z"))
    apply(store, expiring(5, *(f"y{number}" for number in range(5))))
    store.advance_wall(START_MS + 11)
    first = read(store, kv.list_keys(limit=40))
    assert isinstance(first, kv.Page)
    store.advance_wall(START_MS + 20)
    second = read(store, kv.list_keys(start=first.next, revision=first.revision))
    assert isinstance(second, kv.Page)
    assert [item.key for item in first.items + second.items] == [*KEYS, "y0", "y1", "y2", "y3", "y4"]


@pytest.mark.parametrize("in_ms", [-1, EXPIRY_MAX_MS + 1, (1 << 64) - 1])
def test_an_impossible_expiry_is_refused(store: KeyValueStore, in_ms: int) -> None:
    """And nothing is written."""
    assert (code(apply(store, expiring(in_ms, "x"))), len(store)) == ("bad_request", 4)


def test_below_level_4_a_deadline_is_an_unknown_command() -> None:
    """As it is for a server of 0.3.0."""
    store = KeyValueStore()
    store.at_cluster_level(3)
    result = apply(store, expiring(10, "a"))
    assert isinstance(result, kv.Failed)
    assert result.code == "bad_request"


def test_a_snapshot_has_the_new_format_only_while_keys_expire() -> None:
    """So release 0.3.0 can restore the state of a store that has no deadlines."""
    store = new_store()
    assert next(iter(store.snapshot()))[:4] == b"QKV5"
    apply(store, expiring(10, "a"))
    assert next(iter(store.snapshot()))[:4] == b"QKV6"


def calls_of(action: Callable[[], object]) -> int:
    """How many functions an action calls."""
    events: list[str] = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        action()
    finally:
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


@pytest.mark.slow
def test_a_mass_expiry_costs_a_step_and_a_read_no_call_for_each_row() -> None:
    """They pass over whole blocks."""
    costs = []
    for rows in (5_000, 15_000):
        store = new_store()
        for first in range(0, rows, 5_000):
            apply(store, expiring(10, *(f"t/{number:06d}" for number in range(first, first + 5_000))))
        query = kv.encode(Fetch(["t/004000"], [("t/", "t0", False, 100)], [("t/", "t0")]))
        cost = calls_of(partial(store.advance_wall, START_MS + 10)) + calls_of(partial(store.read, query))
        assert read(store, query) == Fetched([(None, 0)], [([], False)], [0], store.revision)
        earlier = kv.encode(Fetch([], [("t/", "t0", False, 100)], [("t/", "t0")], store.revision))
        while store.has_overdue:
            store.advance_wall(START_MS + 10)
        costs.append(cost + calls_of(partial(store.read, earlier)))
    assert costs[1] < costs[0] + 1_500


def test_rows_that_expire_end_the_alarm_of_a_full_store(store: KeyValueStore) -> None:
    """An overdue key counts until its step."""
    quota, alarms = Quota(store.keyspace.size // 2), []
    for _ in range(4):
        store.advance_wall(START_MS + 10)
        quota.check(store.keyspace)
        alarms.append(quota.is_full)
    assert alarms == [True, True, False, False]


@pytest.mark.parametrize(("mode", "kept"), [("overwrite", ["live"]), ("replace", [])])
def test_a_restore_into_a_live_store_counts_the_backups_age(store: KeyValueStore, mode: Any, kept: list[str]) -> None:
    """Keys of the store expire during the upload. Those of the backup have its deadlines, passed or not."""
    apply(store, expiring(500, "live"))
    deadlines = {"b": START_MS + 20, "d": 0, "old": START_MS - 1, "older": 1}
    records = [with_deadline(first_head(1) + b"restored", deadline) for deadline in deadlines.values()]
    draft = StoreDraft(store.keyspace, StorePlan(mode, 0, 100, 100))
    assert draft.add(kv.encode(PartContent([key.encode() for key in deadlines], records))) == ""
    store.advance_wall(START_MS + 10)
    assert isinstance(draft.install(), int)
    for one in (copy_of(store), store):
        for shown, next_ms in ((["b", "d", *kept], 20), (["d", *kept], 500), (["d"], 501)):
            page = read(one, kv.list_keys())
            assert isinstance(page, kv.Page)
            assert [item.key for item in page.items] == shown
            one.advance_wall(START_MS + next_ms)
