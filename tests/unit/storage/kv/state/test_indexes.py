"""An index shows what a scan of its table would, however the rows were written, and is the same on every server."""

from __future__ import annotations

import json
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from actors.edge.gateway.admission.permissions import keys_in, missing_right
from storage.backup.staging import StorePlan
from storage.backup.store_draft import PartContent, StoreDraft
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import (
    BEING_DELETED,
    CommitConflict,
    Fetch,
    Fetched,
    PlainFetch,
    Ticket,
    TimedCommit,
    Unindexed,
)
from storage.kv.messages.index_entries import IndexDefinition, IndexPart, row_key
from storage.kv.messages.protocol import Changed, KvResult, encode
from storage.kv.state import index_maps, indexes, keyspace, sorter
from storage.kv.state.indexes import INDEXES_MAX, STEP_ROWS_MAX
from storage.kv.state.stored_values import first_head
from storage.kv.store import KeyValueStore
from storage.kv.tables import lookups
from storage.usage.quota import Quota
from tests.support.tiny_pages import use_tiny_pages
from tests.unit.storage.kv.harness import apply, code, read

TABLE = "replicated/site/main/users/"
PLAN = IndexDefinition([IndexPart("plan")])
BOTH = IndexDefinition([IndexPart("plan"), IndexPart("age", default=b"0")])
ANY = IndexDefinition([IndexPart("plan", "json")])
EACH = IndexDefinition([IndexPart("plan", "each:folded"), IndexPart("age", "decimal", b"0")])
WALL_MS = 1_800_000_000_000


def store_with(rows: int = 0, *definitions: IndexDefinition, level: int = 4) -> KeyValueStore:
    store = KeyValueStore()
    store.at_cluster_level(level)
    for number in range(rows):
        store.apply(kv.put(f"{TABLE}{number:05}", row(f"p{number}")))
    for definition in definitions:
        store.apply(kv.put(definition.key(TABLE), definition.value))
    return store


def row(plan: object, **more: object) -> bytes:
    return json.dumps({"plan": plan, **more}).encode()


def span(definition: IndexDefinition, *values: object) -> tuple[str, str]:
    start = f"{definition.key(TABLE)}/{definition.text(values)}"
    return start, start[:-1] + chr(ord(start[-1]) + 1)


def look_up(store: KeyValueStore, where: tuple[str, str], revision: int | None = None, reader: int = 0) -> KvResult:
    return read(store, encode(Fetch([], [(*where, False, 5_000)], [], revision, reader)))


def found(store: KeyValueStore, definition: IndexDefinition, *values: object, **at: Any) -> list[str]:
    answer = look_up(store, span(definition, *values), **at)
    assert isinstance(answer, Fetched), answer
    return [row_key(definition, key).removeprefix(TABLE) for key, _ in answer.pages[0][0]]


def state(store: KeyValueStore, definition: IndexDefinition = PLAN) -> str:
    answer = look_up(store, span(definition))
    return answer.state if isinstance(answer, Unindexed) else "ready"


def build(store: KeyValueStore) -> None:
    while store.keyspace.indexes.building:
        assert store.next_end_ms == store.time_ms
        store.advance(store.time_ms + 100)


def restarted(store: KeyValueStore, level: int = 4) -> KeyValueStore:
    other = KeyValueStore()
    other.restore(store.snapshot())
    other.at_cluster_level(level)
    return other


def insert(store: KeyValueStore, name: str, plan: str, ticket: Ticket | None = None) -> KvResult:
    """Add a row if no other has this plan."""
    commit = TimedCommit(writes={TABLE + name: row(plan)}, lookups=[(*span(PLAN, plan), 0)], ticket=ticket)
    return apply(store, encode(commit))


class Story:
    """Random writes of every kind, to a server that runs on and to one that keeps loading its own snapshot."""

    def __init__(self, seed: int, definitions: tuple[IndexDefinition, ...] = (PLAN, BOTH)) -> None:
        self.rng, self.definitions = Random(seed), definitions
        self.level = 3
        self.steady, self.restarting = store_with(level=3), store_with(level=3)
        self.checked = 0

    def step(self, number: int) -> None:
        if number == 40:
            self.level = max(one.level for one in self.definitions)
        passed_ms = self.rng.choice((0, 1, 1, 400))
        for store in (self.steady, self.restarting):
            store.at_cluster_level(self.level)
            if passed_ms:
                store.advance(store.time_ms + passed_ms)
            if self.level >= 4:
                store.advance_wall(WALL_MS + store.time_ms)
        if self.rng.random() < 0.1:
            puts = [kv.put(*self._pair()) for _ in range(4)]
            assert [*map(self.restarting.apply, puts)] == (
                self.steady.apply_puts(puts) or [*map(self.steady.apply, puts)]
            )
        else:
            command = self._command()
            assert self.steady.apply(command) == self.restarting.apply(command)
        if self.rng.random() < 0.15:
            self.restarting = restarted(self.restarting, self.level)
            assert b"".join(self.restarting.compared_state()) == b"".join(self.steady.compared_state())
        for definition in self.definitions:
            assert state(self.steady, definition) == state(self.restarting, definition)
            if state(self.steady, definition) == "ready":
                self._check(self.rng.choice((self.steady, self.restarting)), definition)

    def _check(self, store: KeyValueStore, definition: IndexDefinition) -> None:
        rng = self.rng
        revision = max(store.revision - rng.choice((0, 0, 1, 5, 20)), store.keyspace.history.floor, 1)
        scan = read(store, encode(Fetch([], [(TABLE, TABLE[:-1] + "0", False, 999)], [], revision)))
        if not isinstance(scan, Fetched):
            return
        start, end = span(definition, *rng.choice(((), ("a",), ("b",))))
        entries = [(entry, key, value) for key, value in scan.pages[0][0] for entry in definition.entries(value) or ()]
        virtual = [(f"{span(definition)[0]}{entry}{key[len(TABLE) :]}", value) for entry, key, value in entries]
        reverse = rng.random() < 0.5
        wanted = sorted((one for one in virtual if start <= one[0] < end), reverse=reverse)
        answer = read(store, encode(Fetch([], [(start, end, reverse, 999)], [], revision, rng.randrange(3))))
        assert answer == Fetched([], [(wanted, False)], [], revision)
        self.checked += 1
        if revision == store.revision:
            for count in (len(wanted), len(wanted) + 1):
                result = apply(store, encode(TimedCommit(revision, lookups=[(start, end, count)])))
                assert isinstance(result, Changed) == (count == len(wanted))

    def _pair(self) -> tuple[str, bytes]:
        rng = self.rng
        if rng.random() < 0.08:
            definition = rng.choice(self.definitions)
            return definition.key(TABLE), definition.value if rng.random() < 0.8 else b"other"
        plan: object = rng.choice(("a", "a", "b", "a#", "é", None, 7, 0.5))
        if EACH in self.definitions and rng.random() < 0.8:
            plan = rng.choices((plan, "A", "b", "É"), k=rng.randrange(5))
        value = rng.choice((row(plan), row(plan, age=rng.randrange(3)), row(plan, age=1), b"{", b"5"))
        table = rng.choice((TABLE,) * 9 + (TABLE[:-1] + "2/",))
        return table + rng.choice(("", "x/", "é#")) + str(rng.randrange(9)), value

    def _command(self) -> bytes:
        rng, revision = self.rng, self.steady.revision
        (key, value), (other, more) = self._pair(), self._pair()
        leases = [lease for lease, *_ in self.steady.keyspace.leases.rows()]
        put = etcd.PutRequest(key.encode(), value)
        delete = etcd.DeleteRangeRequest(other.encode(), other.encode() + b"\xff")
        too_late = etcd.RequestOp(request_put=etcd.PutRequest(b"absent", ignore_value=True))
        operations = [etcd.RequestOp(request_put=put), etcd.RequestOp(request_delete_range=delete)]
        loaded = etcd.KeyValue(key.encode(), 1, revision + 1, rng.randrange(2), value)
        timed = TimedCommit(writes={key: value, other: more}, expiries=dict.fromkeys((key, other), 300))
        commands = [
            kv.Put(key, value),
            kv.Put(key, value, rng.choice(leases or [0])),
            kv.PutMany([key, other], [value, more]),
            kv.Delete(key),
            kv.Txn([], [kv.Put(key, value), kv.Delete(other)], []),
            kv.Grant(1_000),
            timed,
            timed,
            TimedCommit(revision, writes={key: rng.choice((value, None, 1))}, lookups=[(*span(PLAN, "b"), 0)]),
            put,
            etcd.TxnRequest([], operations + [too_late] * rng.randrange(2)),
        ]
        many = dict(self._pair() for _ in range(30))
        many |= dict.fromkeys(rng.sample([*many], rng.randrange(len(many))))
        commands.append(TimedCommit(writes=many, expiries=dict.fromkeys([*many][: rng.choice((0, 9))], 300)))
        if rng.random() < 0.03:
            wide = etcd.DeleteRangeRequest(TABLE.encode(), TABLE.encode() + b"x")
            commands = [wide, etcd.LoadRequest([loaded], revision, revision + 1)]
        return encode(rng.choice(commands))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60))])
@pytest.mark.parametrize("second", [BOTH, EACH], ids=["values", "lists"])
def test_lookups_agree_with_a_scan_on_every_server(
    seed: int, second: IndexDefinition, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        use_tiny_pages(monkeypatch)
    monkeypatch.setattr(indexes, "AT_ONCE_ROWS", 6)
    monkeypatch.setattr(indexes, "STEP_ROWS_MAX", 4)
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 1)
    monkeypatch.setattr(etcd, "VISITS_MAX", 12)
    monkeypatch.setattr(sorter, "RUN_BYTES", 100)
    story = Story(seed, (PLAN, second))

    for number in range(500):
        story.step(number)

    assert story.checked > 50


def test_a_large_table_is_indexed_in_steps_and_no_commit_relies_on_it_before() -> None:
    store = store_with(2 * STEP_ROWS_MAX + 500, PLAN)
    progress = []

    while isinstance(answer := look_up(store, span(PLAN, "p7")), Unindexed):
        assert insert(store, "new", "free") == CommitConflict()
        progress.append((answer.state, answer.done, answer.rows))
        store.advance(store.time_ms + 60_000)

    assert progress == [("building", indexes.AT_ONCE_ROWS + step * STEP_ROWS_MAX, 4_596) for step in range(3)]
    assert found(store, PLAN, "p7") == ["00007"]
    assert isinstance(insert(store, "new", "free"), Changed)
    assert store.next_end_ms is None


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("writes", ["none", "anywhere", "deletes ahead"])
def test_a_build_follows_writes_and_leaves_no_work_to_its_last_step(
    writes: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorter, "RUN_BYTES", 10_000)
    rng, store = Random(1), store_with(3_000, PLAN)
    rows = {f"{number:05}": f"p{number}" for number in range(3_000)}
    index, merged = store.keyspace.indexes.get(PLAN.key(TABLE).encode()), 0
    assert index is not None

    while state(store) == "building":
        for _ in range(40 * (writes != "none")):
            name = f"{rng.randrange(3_100):05}" if writes == "anywhere" else max(rows)
            if writes == "anywhere" and rng.random() < 0.7:
                rows[name] = f"p{rng.randrange(99)}"
                store.apply(kv.put(TABLE + name, row(rows[name])))
            elif rows.pop(name, None):
                store.apply(kv.delete(TABLE + name))
        merged = len(index.entries)
        store.advance(store.time_ms + 1)

    assert len(rows) - merged < 500
    assert found(store, PLAN) == sorted(rows, key=lambda name: (rows[name], name))
    assert restarted(store).keyspace.charged_bytes == store.keyspace.charged_bytes


def test_a_store_in_memory_ends_a_build_although_its_clock_stands() -> None:
    store = store_with(500, PLAN)

    for _ in range(500 // indexes.ROWS_PER_MS):
        store.advance(store.time_ms)

    assert state(store) == "ready"


def test_a_step_takes_few_large_rows() -> None:
    store = store_with()
    for name in "abcdef":
        store.apply(kv.put(TABLE + name, row(name, text="x" * 600_000)))
    store.apply(kv.put(PLAN.key(TABLE), PLAN.value))

    store.advance(60_000)

    assert look_up(store, span(PLAN)) == Unindexed(PLAN.key(TABLE), "building", 3, 6)


def test_a_definition_that_was_stored_at_level_3_works_from_the_rise_on() -> None:
    store = store_with(3, PLAN, level=3)
    assert state(store) == "unavailable"

    store.at_cluster_level(4)
    build(store)

    assert found(store, PLAN, "p1") == ["00001"]
    assert state(store, BOTH) == "missing"


@pytest.mark.parametrize("others", [0, 1, INDEXES_MAX - 1, INDEXES_MAX])
def test_an_index_of_stored_forms_begins_at_level_5_on_every_server(others: int) -> None:
    plain = [IndexDefinition([IndexPart(f"a{number}")]) for number in range(others)]
    steady = store_with(200, ANY, *plain)
    stores = [steady, restarted(steady)]
    for store in stores:
        assert [key for key, _ in store.keyspace.indexes.rows()] == [one.key(TABLE).encode() for one in plain]
        store.at_cluster_level(5)
        store.advance(1)
    behind = store_with(level=4)
    behind.restore(steady.snapshot())
    behind.at_cluster_level(5)
    stores += [behind, restarted(steady, 5)]
    assert len({b"".join(store.compared_state()) for store in stores}) == 1

    for store in stores:
        store.apply(kv.put(TABLE + "new", row([0.5])))
        if others == INDEXES_MAX:
            assert state(store, ANY) == "unavailable"
            store.apply(encode(kv.Delete(plain[0].key(TABLE))))
        build(store)
        assert found(store, ANY, [0.5]) == ["new"]


@pytest.mark.parametrize(("level", "expected"), [(4, "unavailable"), (5, "ready")])
def test_a_restored_index_of_stored_forms_waits_for_level_5(level: int, expected: str) -> None:
    by_keys = store_with(3, PLAN, level=level)
    draft = StoreDraft(by_keys.keyspace, StorePlan("overwrite", 0, 100, 100))
    draft.add(encode(PartContent([ANY.key(TABLE).encode()], [first_head(100) + ANY.value])))
    assert draft.install() == 0

    for store in (by_keys, restarted(store_with(3, PLAN, ANY, level=5), level)):
        build(store)
        assert (state(store), state(store, ANY)) == ("ready", expected)


def test_a_restored_table_is_indexed_anew() -> None:
    store = store_with(3, PLAN)
    pairs = {TABLE + "restored": row("p1"), BOTH.key(TABLE): BOTH.value}
    draft = StoreDraft(store.keyspace, StorePlan("overwrite", 0, 100, 100))
    draft.add(
        encode(PartContent([key.encode() for key in pairs], [first_head(100) + value for value in pairs.values()]))
    )

    assert draft.install() == 0
    build(store)

    assert found(store, PLAN, "p1") == found(store, BOTH, "p1") == ["00001", "restored"]


def test_a_lookup_loses_to_a_row_that_enters_leaves_or_changes_and_to_no_other() -> None:
    writes = {"enters": ("9", row("p1")), "leaves": ("00001", row("x")), "changes": ("00001", row("p1", age=1))}
    for name, (key, value) in (writes | {"other": ("00002", row("x"))}).items():
        store = store_with(3, PLAN)
        commit = TimedCommit(store.revision, writes={"out": b""}, lookups=[(*span(PLAN, "p1"), 1)])
        store.apply(kv.put(TABLE + key, value))

        assert isinstance(apply(store, encode(commit)), CommitConflict) == (name in writes), name


def test_a_lost_lookup_reserves_its_entries_against_other_calls() -> None:
    store = store_with(3, PLAN)
    loser, rival = (Ticket("replicated/site/main/~turns", owner, 1_000 * (owner == 1)) for owner in (1, 2))
    assert isinstance(insert(store, "mine", "p1", loser), CommitConflict)

    def write(name: str, value: bytes | None) -> KvResult:
        return apply(store, encode(TimedCommit(writes={TABLE + name: value}, ticket=rival)))

    for blocked in (write("new", row("p1")), write("00001", None), write("00001", row("x"))):
        assert isinstance(blocked, CommitConflict)
        assert blocked.is_blocked
    assert isinstance(write("00002", row("x")), Changed)


def test_a_commit_may_check_as_many_free_entries_as_keys() -> None:
    store = store_with(0, PLAN)
    free = [(*span(PLAN, number), 0) for number in range(10_001)]

    assert isinstance(apply(store, encode(TimedCommit(lookups=free[1:]))), Changed)
    assert code(apply(store, encode(TimedCommit(lookups=free)))) == "too_large"


def test_a_frozen_view_keeps_its_index_however_much_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "UNDONE_ROWS_MAX", 2)
    store = store_with(3, PLAN)
    revision, before = store.revision, found(store, PLAN, reader=7)

    for name in before:
        store.apply(kv.delete(TABLE + name))

    assert found(store, PLAN, revision=revision, reader=7) == before
    assert code(look_up(store, span(PLAN), revision)) == "compacted"


def test_a_definition_beyond_the_limit_waits_until_another_is_deleted() -> None:
    others = [IndexDefinition([IndexPart(f"a{number}")]) for number in range(INDEXES_MAX)]
    store = restarted(store_with(3, *others, PLAN))
    assert state(store) == "unavailable"

    store.apply(kv.delete(others[0].key(TABLE)))

    assert found(store, PLAN, "p2") == ["00002"]
    assert state(store, others[0]) == "missing"


def test_a_key_means_only_the_definition_that_it_is_named_after() -> None:
    store = store_with(3, PLAN)

    store.apply(kv.put(PLAN.key(TABLE), BOTH.value))

    assert state(store) == "unavailable"


def test_lookups_need_the_right_to_their_table_and_show_no_other() -> None:
    store = store_with(2, PLAN, BOTH)
    store.apply(kv.put("secret", row("p1")))
    start = span(PLAN)[0]

    for one in (Fetch([], [(start, "z", False, 9)], []), TimedCommit(lookups=[(start, "z", 0)])):
        assert keys_in(one) == [TABLE]
    assert keys_in(Fetch([], [], [(start, "z")])) == keys_in(PlainFetch([], [], [(start, "z")])) == [TABLE]
    assert look_up(store, (start, "z")) == look_up(store, span(PLAN))


def test_storing_a_definition_needs_the_right_to_its_table() -> None:
    key, definitions = PLAN.key(TABLE), "replicated/site/main/~index/"

    assert TABLE in missing_right("write", [definitions], "write", [key])
    assert missing_right("write", [TABLE], "write", [key])
    assert not missing_right("write", [definitions, TABLE], "write", [key])


def test_entries_count_towards_the_quota_until_their_index_is_dropped() -> None:
    store = store_with(50, PLAN)
    quota = Quota(store.keyspace.size + 1)
    quota.check(store.keyspace)
    assert quota.is_full
    assert restarted(store).keyspace.charged_bytes == store.keyspace.charged_bytes

    store.apply(kv.delete(TABLE + "00001"))
    store.apply(kv.delete(PLAN.key(TABLE)))

    assert store.keyspace.charged_bytes == store.keyspace.size


def test_a_waiting_definition_begins_on_every_server_whatever_keys_lie_before_it() -> None:
    others = [IndexDefinition([IndexPart(f"a{number}")]) for number in range(INDEXES_MAX)]
    store = store_with(3, *others, PLAN)
    for number in range(100):
        store.apply(kv.put(f"{PLAN.key(TABLE)[:-16]}{number:016}", b"no definition"))
    stores = [store, restarted(store)]

    for one in stores:
        for other in others:
            one.apply(kv.delete(other.key(TABLE)))

    assert [state(one) for one in (*stores, restarted(store))] == ["ready"] * 3


def test_a_large_delete_steps_by_the_items_of_lists() -> None:
    """Thirty rows would otherwise go at once."""
    store = store_with(0, EACH, level=6)
    for number in range(30):
        store.apply(kv.put(f"{TABLE}{number}", row([*range(1_000)])))
    store.apply(encode(etcd.DeleteRangeRequest(TABLE.encode(), TABLE.encode() + b"\xff")))
    for left in (10, 5, 0):
        assert len(store) == left + 1  # and the definition
        store.advance(store.time_ms + 1)
    assert store.keyspace.indexes.size == 0


def table_with_three_indexes(rows, level, *, lease=False, expiry_ms=0):
    store = store_with(0, PLAN, BOTH, ANY, level=level)
    store.advance_wall(WALL_MS)
    lease_id = apply(store, encode(kv.Grant(1_000))).lease if lease else 0
    for number in range(rows):
        key, value = f"{TABLE}{number:05}", row(f"p{number}")
        timed = TimedCommit(writes={key: value}, expiries={key: expiry_ms})
        store.apply(encode(timed if expiry_ms else kv.Put(key, value, lease_id)))
    return store


def delete_table(store):
    return store.apply(encode(etcd.DeleteRangeRequest(TABLE.encode(), TABLE.encode() + b"\xff")))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("packed", [False, True])
@pytest.mark.parametrize(("level", "steps"), [(6, [800]), (7, [171, 171, 171, 171, 116])])
def test_a_step_of_a_delete_counts_index_entries_from_level_7_on(level, steps, packed, monkeypatch):
    if packed:
        use_tiny_pages(monkeypatch)
        monkeypatch.setattr(index_maps, "OPEN_MAX", 3)
    store = table_with_three_indexes(800, level)
    sizes = [len(store)]

    delete_table(store)
    while store.keyspace.sweeps:
        sizes.append(len(store))
        store.advance(store.time_ms + 1)

    assert [before - after for before, after in pairwise([*sizes, len(store)])] == steps
    store.keyspace.indexes.catch_up()
    assert store.keyspace.indexes.size == 0


@pytest.mark.parametrize(("level", "removed"), [(6, 800), (7, 164)])
def test_a_step_at_the_end_of_a_lease_counts_index_entries_from_level_7_on(level, removed):
    store = table_with_three_indexes(800, level, lease=True)
    before = len(store)

    store.advance(1_000)

    assert before - len(store) == removed


@pytest.mark.parametrize(("level", "removed"), [(6, 256), (7, 32)])
def test_a_step_of_expiry_counts_index_entries_from_level_7_on(level, removed):
    store = table_with_three_indexes(300, level, expiry_ms=50)
    for number in range(INDEXES_MAX - 3):
        definition = IndexDefinition([IndexPart(f"a{number}")])
        store.apply(kv.put(definition.key(TABLE), definition.value))
    before = len(store)

    store.advance_wall(WALL_MS + 50)

    assert before - len(store) == removed


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("level", "items"), [(6, 1_000), (7, 1_000), (7, 1)])
def test_a_restarted_server_shows_no_half_deleted_table_however_few_rows_a_step_had(level, items):
    store = store_with(0, EACH, PLAN, BOTH, level=level)
    for number in range(400 if items == 1 else 30):
        store.apply(kv.put(f"{TABLE}{number}", row([*range(items)])))
    delete_table(store)
    halfway = store.revision
    while store.keyspace.sweeps:
        store.advance(store.time_ms + 1)

    answer = read(restarted(store, level), encode(Fetch([], [(TABLE, TABLE[:-1] + "0", False, 999)], [], halfway)))

    assert (code(answer), answer.revision) == ("compacted", BEING_DELETED)


@pytest.mark.parametrize(("level", "size", "left"), [(6, 16_000, 0), (7, 16_000, 75), (7, 20_000, 0)])
def test_a_step_of_a_delete_counts_the_values_that_it_has_to_unpack_from_level_7_on(level, size, left):
    store = store_with(level=level)
    for number in range(600):
        store.apply(kv.put(f"{TABLE}{number}", bytes(size)))

    delete_table(store)

    assert len(store) == left


@pytest.mark.parametrize("first", ["lookup", "write", "snapshot", "definition", "later turn"])
def test_a_large_change_leaves_its_indexes_for_later_and_nobody_can_tell(first, monkeypatch):
    eager, store = store_with(20, PLAN, level=7), store_with(20, PLAN, level=7)
    change = encode(TimedCommit(writes={f"{TABLE}{number:05}": row("new") for number in range(10)}))
    eager.apply(change)
    monkeypatch.setattr(keyspace, "LARGE_CHANGE_KEYS", 10)
    store.apply(change)
    assert store.keyspace.has_postponed_work

    for one in (eager, store):
        if first == "write":
            one.apply(kv.put(TABLE + "00003", row("newer")))
        elif first == "definition":
            one.apply(kv.put(BOTH.key(TABLE), BOTH.value))
        elif first == "later turn":
            one.keyspace.do_postponed_work()
        elif first == "lookup":
            assert len(found(one, PLAN, "new")) == 10
        else:
            assert len(found(restarted(one, 7), PLAN, "new")) == 10

    assert not store.keyspace.indexes.postponed
    assert b"".join(store.compared_state()) == b"".join(eager.compared_state())


def test_a_change_with_too_many_entries_updates_its_indexes_in_its_own_entry(monkeypatch):
    """Otherwise a lookup would do that work, in a turn for which the other servers make no allowance."""
    monkeypatch.setattr(keyspace, "LARGE_CHANGE_KEYS", 10)
    monkeypatch.setattr(indexes, "POSTPONED_ENTRIES", 19)
    store = store_with(0, PLAN, BOTH, level=7)

    store.apply(encode(TimedCommit(writes={f"{TABLE}{number}": row("new") for number in range(10)})))

    assert not store.keyspace.indexes.postponed


@pytest.mark.parametrize("rows", [3, 300])
def test_an_index_of_level_7_begins_at_the_rise_and_outlasts_a_restart(rows):
    """A snapshot names no level, and has the same format at levels 6 and 7."""
    caseless = IndexDefinition([IndexPart("plan", "caseless")])
    steady = store_with(rows, PLAN, caseless, level=6)
    steady.apply(kv.put(TABLE + "new", row("E\u0301")))
    build(steady)
    assert state(steady, caseless) == state(restarted(steady, 6), caseless) == "unavailable"

    steady.at_cluster_level(7)
    for expected in ("building", "ready"):
        other = restarted(steady, 7)
        assert state(steady, caseless) == state(other, caseless) == expected
        assert b"".join(other.compared_state()) == b"".join(steady.compared_state())
        build(steady)
    assert found(other, caseless, "\u00e9") == ["new"]
    assert state(restarted(steady, 6), caseless) == "unavailable"
