"""The past of the key-value store: reads at a revision and watches, within the window of what is known."""

from __future__ import annotations

import gc
from random import Random
from unittest import mock
from unittest.mock import ANY

import pytest

from storage.kv.messages.etcd_protocol import CompactionRequest
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.protocol import (
    LIST_BYTES_MAX,
    Change,
    Changes,
    Delete,
    Failed,
    Found,
    Page,
    Put,
    delete,
    encode,
    get,
    list_down,
    list_keys,
    not_found,
    put,
    put_many,
    txn,
    watch,
)
from storage.kv.state import history
from storage.kv.state.stored_values import value_of
from storage.kv.store import KeyValueStore
from tests.unit.storage.kv.harness import apply, code, read


class TestThePast:
    """Reads at a revision and watches, within the window of what is known."""

    def test_a_key_as_it_was(self, store: KeyValueStore) -> None:
        apply(store, delete("k"))
        apply(store, put("k", b"4"))

        assert read(store, get("k", 1)) == Found("k", b"1", 1)
        assert read(store, get("k", 2)) == Found("k", b"2", 2)
        assert code(read(store, get("k", 3))) == "not_found"
        assert read(store, get("k", 4)) == Found("k", b"4", 4)
        assert code(read(store, get("k", 5))) == "bad_request"

    def test_pages_of_one_revision_are_one_picture(self, store: KeyValueStore) -> None:
        """A listing is read page by page while others write."""
        apply(store, put_many({"l": b"l", "m": b"m"}))
        first = read(store, list_keys(limit=2, revision=3))
        apply(store, txn([], [Delete("m"), Put("n", b"n"), Put("k", b"new")]))

        assert first == Page([Found("k", b"2", 2), Found("l", b"l", 3)], "m", 3)
        assert read(store, list_keys(start="m", revision=3)) == Page([Found("m", b"m", 3)], "", 3)

    def test_a_watch_tells_each_change_once_and_in_order(self, store: KeyValueStore) -> None:
        apply(store, txn([], [Put("k/1", b"a"), Delete("k")]))
        apply(store, put("other", b""))

        assert read(store, watch("k", 0)) == Changes(
            [Change("k", b"1", 1), Change("k", b"2", 2), Change("k", None, 3)], 4
        )
        assert read(store, watch("k", 1, is_prefix=True)) == Changes(
            [Change("k", b"2", 2), Change("k/1", b"a", 3), Change("k", None, 3)], 4
        )
        assert read(store, watch("k", 4)) == Changes([], 4)

    def test_a_watch_from_the_future_waits_for_it(self, store: KeyValueStore) -> None:
        """Another server had come further: what it told is not told again."""
        assert read(store, watch("k", 7)) == Changes([], 7)

    def test_a_large_transaction_is_not_torn_apart(self) -> None:
        """An answer is bounded, and ends between two revisions."""
        store = KeyValueStore()
        value = bytes(LIST_BYTES_MAX // 4)
        for _ in range(3):
            for half in ("a", "b"):
                store.apply(put_many({f"{half}/{number}": value for number in range(3)}))

        first = read(store, watch("", 0, is_prefix=True))
        assert isinstance(first, Changes)
        assert [one.revision for one in first.changes] == [1, 1, 1, 2, 2, 2]
        assert first.revision == 2

    def test_what_is_not_known_any_more_is_said(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Never a history with a gap; changes of one revision go together."""
        monkeypatch.setattr(history, "CHANGES_MAX", 7)
        store = KeyValueStore()
        for number in range(1, 6):
            store.apply(put_many({"a": b"%d" % number, "b": b""}))

        assert read(store, watch("a", 0)) == Failed("compacted", ANY, 1)
        assert read(store, watch("a", 3)) == Changes([Change("a", b"4", 4), Change("a", b"5", 5)], 5)
        assert code(read(store, list_keys(revision=2))) == ""
        assert read(store, get("a", 2)) == Found("a", b"2", 2)
        for number in (6, 7):
            store.apply(put_many({"a": b"%d" % number, "b": b""}))
        assert code(read(store, get("a", 2))) == "compacted"
        assert code(read(store, list_keys(revision=2))) == "compacted"

    def test_what_takes_too_much_room_is_not_known_any_more(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The records that were replaced count, and those of the last change stay whatever they take."""
        monkeypatch.setattr(history, "BYTES_MAX", 8_000)
        store = KeyValueStore()
        for size in (4_000, 9_000, 0):
            store.apply(put("a", bytes(size)))
        assert read(store, get("a", 1)) == Found("a", bytes(4_000), 1)

        store.apply(put("b", b""))
        assert read(store, get("a", 2)) == Failed("compacted", ANY, 3)
        assert read(store, list_keys(revision=3)) == Page([Found("a", b"", 3)], "", 3)

    def test_a_snapshot_holds_the_last_changes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """So that a watcher that was a little behind on one server finds the thread on another one."""
        monkeypatch.setattr(history, "TAIL_CHANGES_MAX", 3)
        store, other = KeyValueStore(), KeyValueStore()
        for number in range(3):
            store.apply(put_many({"a": b"%d" % number, "b": b""}))
        other.restore(store.snapshot())

        assert code(read(other, watch("a", 1))) == "compacted"
        assert read(other, watch("a", 2)) == Changes([Change("a", b"2", 3)], 3)


MINUTE_MS = 60_000


def keeping(age_ms: int = 10 * MINUTE_MS, size: int = 256 << 20) -> KeyValueStore:
    """An empty store of level 3 with this retention."""
    store = KeyValueStore()
    store.at_cluster_level(3)
    store.keyspace.history.retention = history.Retention(age_ms, size)
    store.advance(1)
    return store


def restarted(store: KeyValueStore) -> KeyValueStore:
    """The store as its snapshot has it."""
    other = keeping()
    other.restore(store.snapshot())
    other.keyspace.history.retention = store.keyspace.history.retention
    return other


def update(store: KeyValueStore, times: int, size: int = 0) -> None:
    """Change one key again and again."""
    for _ in range(times):
        store.apply(put("busy", bytes(size)))


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Blocks of 4 changes, of which 128 stay at any age, and 8 after a compaction."""
    monkeypatch.setattr(history, "CHANGES_MAX", 128)
    monkeypatch.setattr(history, "TAIL_CHANGES_MAX", 8)
    monkeypatch.setattr(history, "RECENT_BYTES", 2_000)


@pytest.mark.usefixtures("small")
def test_young_changes_stay_and_a_restart_does_not_make_them_younger() -> None:
    """The last ones stay at any age."""
    store = keeping()
    update(store, 500)
    store.advance(6 * MINUTE_MS)
    update(store, 500)
    store = restarted(store)
    store.advance(10 * MINUTE_MS)
    assert store.keyspace.history.floor == 0
    store.advance(11 * MINUTE_MS)
    assert store.keyspace.history.floor == 496
    store.advance(600 * MINUTE_MS)
    assert len(store.keyspace.history) == 128


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize(("value_size", "kept"), [(0, 512), (10_000, 104)])
def test_the_size_limits_bytes_and_changes(value_size: int, kept: int) -> None:
    """However young they are."""
    store = keeping(size=1 << 20)
    update(store, 2_000, value_size)
    assert kept - 4 <= len(store.keyspace.history) <= kept + 4


@pytest.mark.usefixtures("small")
def test_a_compaction_frees_young_changes_but_not_the_tail() -> None:
    """Running watches may not have read that yet."""
    store = keeping()
    update(store, 500)
    for revision, floor in ((201, 200), (500, 492)):
        store.apply(encode(CompactionRequest(revision)))
        assert store.keyspace.history.floor == floor


def test_a_snapshot_has_each_past_value_once() -> None:
    """And so has the memory of the server that loads it."""
    store = keeping()
    update(store, 40, 900_000)
    assert 40 * 900_000 < sum(map(len, store.snapshot())) < 41 * 900_000

    other = restarted(store)
    assert read(other, get("busy", 1)) == Found("busy", bytes(900_000), 1)
    changes = other.keyspace.history.within(prefix_span(b""), 0, other.keyspace.stored_values)
    records = [record for one in changes for record in (one.before, one.after) if record]
    assert len({*map(id, records)}) == 40


def test_the_history_is_no_second_copy_of_new_keys() -> None:
    """Watches and the shipper get the values all the same."""
    store = keeping(size=1 << 20)
    values = [bytes([number]) * 500_000 for number in range(60)]
    for number, value in enumerate(values):
        store.apply(put(f"k{number}", value))
    store.apply(delete("k0"))
    keys = store.keyspace
    assert sum(len(one.after or b"") for one in keys.history.after(0)) < 10_000_000
    assert read(store, watch("k0", 0)) == Changes([Change("k0", values[0], 1), Change("k0", None, 61)], 61)
    assert read(store, watch("k1", 0)) == Changes([Change("k1", values[1], 2)], 61)
    steps = keys.history.steps(0, keys.stored_values, 1 << 20)
    assert {key: record for _, step in steps for key, record in step.items()} == {
        b"k0": None,
        **dict(keys.stored_values.freeze()),
    }


def test_loading_the_history_reads_no_record(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each would unpack a page."""
    store = keeping()
    store.at_cluster_level(6)
    for command in put("a", b"1"), put("b", b"2"), delete("a"):
        store.apply(command)
    with monkeypatch.context() as patch:
        patch.setattr(type(store.keyspace.stored_values), "get", None)
        other = restarted(store)
    assert read(other, watch("", 0, is_prefix=True)) == read(store, watch("", 0, is_prefix=True))


@pytest.mark.parametrize("at_once", [False, True])
def test_a_snapshot_leaves_out_what_a_shrunk_store_has_lost(at_once: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server itself still knows it.  After a restart only watches of the deleted keys are compacted."""
    monkeypatch.setattr(history, "REMOVALS_PER_STEP", 10)
    store = keeping()
    store.apply(put("quiet", b""))
    deletes = [Delete(f"old/{number}") for number in range(100)]
    for one in deletes:
        store.apply(put(one.key, bytes(300_000)))
    for command in [txn([], deletes)] if at_once else map(encode, deletes):
        store.apply(command)

    chunks = [*store.snapshot()]
    assert sum(map(len, chunks)) < history.SHRUNK_BYTES + 1_000
    assert store.keyspace.snapshot_bytes < history.SHRUNK_BYTES + 1_000
    assert at_once or sum(len(chunk) < 100 for chunk in chunks) > 5, "tombstones are made in steps"
    assert code(read(store, get("old/0", 101))) == ""
    other = restarted(store)
    assert code(read(other, watch("old/0", 101))) == "compacted"
    assert read(other, watch("quiet", 1)) == Changes([], store.revision)


@pytest.mark.usefixtures("small")
def test_many_removals_are_dropped_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Making their tombstones holds the server up."""
    monkeypatch.setattr(history, "REMOVALS_PER_STEP", 20)
    store = keeping()
    for number in range(100):
        store.apply(put(f"k{number}", b""))
        store.apply(delete(f"k{number}"))
    store.apply(encode(CompactionRequest(200)))
    floors = []
    for second in range(1, 6):
        floors.append(store.keyspace.history.floor)
        store.advance(second * 1_000)
    assert floors == [40, 80, 120, 160, 192]


@pytest.mark.slow_after(1)
@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("seed", range(4))
def test_every_known_revision_is_as_it_was(seed: int) -> None:
    """Through restarts and expiry.  A server that keeps less has the same results, and compares as equal."""
    rng, store, sparing = Random(seed), keeping(30_000), keeping(0, 16 << 10)
    keys = [first + last for first in "abc" for last in "012"]
    states: list[dict[str, Found]] = [{}]
    changes: list[Change] = []
    for step in range(600):
        ops = [Put(key, b"%d" % step) if rng.random() < 0.6 else Delete(key) for key in rng.sample(keys, step % 3 + 1)]
        for one in (store, sparing):
            one.advance(step * 200 + 2)
        assert store.apply(txn([], ops)) == sparing.apply(txn([], ops))
        if (revision := store.revision) == len(states):
            states.append(state := states[-1].copy())
            for op in ops:
                if isinstance(op, Put):
                    state[op.key] = Found(op.key, op.value, revision)
                if isinstance(op, Put) or state.pop(op.key, None):
                    changes.append(Change(op.key, getattr(op, "value", None), revision))
        store = restarted(store) if rng.random() < 0.03 else store
        if not revision:
            continue
        then, key = rng.randint(store.keyspace.history.floor or 1, revision), rng.choice(keys)
        items = [states[then][one] for one in sorted(states[then]) if one[0] == key[0]]
        assert read(store, list_keys(key[0], revision=then)) == Page(items, "", then)
        assert read(store, list_down(key[0], revision=then)) == Page(items[::-1], "", then)
        assert store.keyspace.count(prefix_span(key[0].encode()), then) == len(items)
        assert read(store, get(key, then)) == states[then].get(key, not_found(key))
        for start in (key, key[0]):
            expected = [one for one in changes if one.revision > then and one.key.startswith(start)]
            assert read(store, watch(start, then, is_prefix=start != key)) == Changes(expected, revision)
    assert 0 < store.keyspace.history.floor < sparing.keyspace.history.floor
    assert [*store.compared_state()] == [*sparing.compared_state()]


def test_the_past_of_a_key_is_found_without_a_look_at_others() -> None:
    """However much was changed since: pages of a backup, reads of the past, and watches that come again."""
    store, compared = KeyValueStore(), []

    class Key(bytes):
        __hash__ = bytes.__hash__

        def __eq__(self, other: object) -> bool:
            compared.append(other)
            return super().__eq__(other)

    for revision in range(1, 20_001):
        store.keyspace.put(revision, Key(b"k/%d" % (revision % 10_000)), b"%d" % revision)
    assert code(read(store, get("nobody", 1))) == "not_found"
    compared.clear()

    assert read(store, get("k/55", 10_000)) == Found("k/55", b"55", 55)
    assert read(store, watch("nobody", 1)) == Changes([], store.revision)
    assert len(compared) < 10


def test_the_collector_does_not_visit_past_changes() -> None:
    """Or a full collection would take longer with every change that is kept."""
    store = keeping()
    update(store, 20_000)
    gc.collect()
    seen, waiting = set(), [store.keyspace.history]
    while waiting:
        referents = [one for one in gc.get_referents(waiting.pop()) if not isinstance(one, type)]
        waiting += [one for one in referents if gc.is_tracked(one) and id(one) not in seen]
        seen.update(map(id, referents))
    assert len(seen) < 5_000


def test_a_list_of_the_past_does_not_search_the_history_for_each_later_key(monkeypatch):
    store = KeyValueStore()
    store.at_cluster_level(7)
    for key in ("a", "y", "z"):
        store.apply(put(key, b"old"))
    revision = store.revision
    store.apply(delete("y"))
    for number in range(5_000):
        store.apply(put(f"later/{number}", b""))
    for key in ("y", "z"):
        store.apply(put(key, b"new"))
    searches = mock.Mock(side_effect=store.keyspace.history.then)
    monkeypatch.setattr(store.keyspace.history, "then", searches)

    pairs = store.keyspace.pairs((b"a", b"zz"), revision)

    assert [(key, value_of(record)) for key, record in pairs] == [(b"a", b"old"), (b"y", b"old"), (b"z", b"old")]
    assert searches.call_count < 1_100
