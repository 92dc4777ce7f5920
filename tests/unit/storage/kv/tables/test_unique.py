"""No command puts a duplicate into a unique index, and a search finds the duplicates that are older than its mark."""

from random import Random

import pytest

from quorate.replicated.transactions.store_source import finish_builds
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.layout import UNIQUE_FLAG
from storage.kv.messages.protocol import Delete, Put, encode, put
from storage.kv.state.stored_values import value_of
from storage.kv.store import KeyValueStore
from storage.kv.tables import unique
from storage.kv.tables.unique import DuplicateSearch
from storage.levels import LEVEL, UNIQUE_LEVEL
from tests.unit.storage.kv.tables.unique_writes import commands_for, found_in, is_refused, row

TABLE = "replicated/site/default/users/"


def store_with(rows, kind="plain", level=LEVEL):
    """The rows are older than the index."""
    store, definition = KeyValueStore(), IndexDefinition([IndexPart("email", kind)])
    store.at_cluster_level(level)
    store.advance_wall(1_000)
    for key, value in rows.items():
        store.apply(put(f"{TABLE}{key}", row(value)))
    store.apply(put(definition.key(TABLE), definition.value))
    store.apply(put(definition.key(TABLE) + UNIQUE_FLAG, b""))
    finish_builds(store)
    return store


VALUES = {
    "plain": ["a", "b", "c", "A", None],
    "caseless": ["a", "A", "b", "B", None],
    "each:plain": [[], ["a"], ["a", "b"], ["b", "c", "c"], ["d"], [None]],
}


@pytest.mark.parametrize("kind", VALUES)
def test_every_command_is_refused_exactly_if_it_adds_a_duplicate(kind):
    def items(value):
        found = {*value} if isinstance(value, list) else {value}
        return {one.lower() if kind == "caseless" else one for one in found - {None}}

    rng, model = Random(0), dict.fromkeys(range(2), VALUES[kind][1])
    store, refusals = store_with(model, kind), 0
    for _ in range(600):
        keys = rng.sample(range(6), rng.choice((1, 1, 2, 3)))
        new = {key: rng.choice(VALUES[kind]) for key in keys if rng.random() < 0.8}
        after = {key: value for key, value in model.items() if key not in keys} | new
        adds_one = any(
            (items(value) - items(model.get(key))) & items(others)
            for key, value in new.items()
            for other, others in after.items()
            if other != key
        )
        writes = {f"{TABLE}{key}": row(new[key]) if key in new else None for key in keys}
        command = rng.choice([*commands_for(store, writes)])

        assert is_refused(store, command) == adds_one, (model, command)
        model, refusals = model if adds_one else after, refusals + adds_one
        stored = store.keyspace.pairs((TABLE.encode(), TABLE.encode() + b"z"))
        assert {key.decode(): value_of(record) for key, record in stored} == {
            f"{TABLE}{key}": row(value) for key, value in model.items()
        }
    assert 100 < refusals < 500


def test_a_batch_of_puts_is_checked_one_by_one():
    assert store_with({}).apply_puts([put(f"{TABLE}{key}", row("a")) for key in range(2)]) is None


def test_the_value_of_an_expired_row_is_free_before_the_row_is_removed():
    store = store_with({})
    store.has_scheduler = True
    writes = {f"{TABLE}{key}": row(key) for key in range(4_000)}
    store.apply(encode(TimedCommit(store.revision, writes=writes, expiries=dict.fromkeys(writes, 10))))
    assert is_refused(store, Put(f"{TABLE}new", row(999)))

    store.advance_wall(2_000)

    assert store.keyspace.stored_values.get(f"{TABLE}999".encode())
    assert not is_refused(store, Put(f"{TABLE}new", row(999)))


def test_a_mark_takes_effect_when_the_level_rises_and_outlasts_a_snapshot():
    store = store_with({1: "a"}, level=UNIQUE_LEVEL - 1)
    assert not is_refused(store, Put(f"{TABLE}2", row("a")))
    store.at_cluster_level(LEVEL)
    copy = KeyValueStore()
    copy.at_cluster_level(LEVEL)
    copy.restore(store.snapshot())

    for one in (store, copy):
        assert is_refused(one, Put(f"{TABLE}3", row("a")))
        assert found_in(DuplicateSearch(one.keyspace), one) == [(f"{TABLE}1", f"{TABLE}2")]


@pytest.mark.parametrize("shared", range(10))
def test_a_search_finds_duplicates_across_its_steps_until_they_are_repaired(monkeypatch, shared):
    monkeypatch.setattr(unique, "SEARCHED_ENTRIES", 3)
    store = store_with({key: key for key in range(10)} | {"n": None, "o": None, "x": shared, "y": 9})
    search = DuplicateSearch(store.keyspace)
    assert found_in(search, store) == [(f"{TABLE}{shared}", f"{TABLE}x")]

    for repaired, left in (("x", [(f"{TABLE}9", f"{TABLE}y")]), ("y", [])):
        store.apply(encode(Delete(TABLE + repaired)))
        search.look_again(store.keyspace)
        assert found_in(search, store) == left
