"""A rule gives a unique index to every instance of its class."""

from random import Random

import pytest

from quorate.replicated.transactions.store_source import finish_builds
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.layout import UNIQUE_FLAG, UNIQUE_PAUSE, rule_key
from storage.kv.messages.protocol import Delete, Put, Txn, encode, put, put_many
from storage.kv.state.indexes import AT_ONCE_ROWS, INDEXES_MAX
from storage.kv.store import KeyValueStore
from storage.kv.tables.unique import DuplicateSearch
from storage.kv.tables.unique_rules import spreading_step
from storage.levels import LEVEL, UNIQUE_RULES_LEVEL
from tests.unit.storage.kv.tables.unique_writes import commands_for, found_in, is_refused, row

EMAIL = IndexDefinition([IndexPart("email", "plain")])
RULE = rule_key(EMAIL.key("replicated/site/any/users/"))


def users(instance, name="site"):
    return f"replicated/{name}/{instance}/users/"


def new_store(level=LEVEL, rows=None):
    """The rows are older than the rule."""
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.advance_wall(1_000)
    store.apply(encode(TimedCommit(writes={"replicated/~shape.site": b"[]", **(rows or {})})))
    store.apply(put(RULE, EMAIL.value))
    return store


def is_protected(store, table):
    assert not is_refused(store, Put(table + "one", row("same")))
    return is_refused(store, Put(table + "two", row("same")))


def spread(store):
    start, count = b"", 0
    while start is not None:
        commands, start = spreading_step(store.keyspace, start, 3)
        count += len([store.apply(encode(command)) for command in commands])
    finish_builds(store)
    return count


def test_a_new_instance_is_protected_from_the_first_command_of_any_kind():
    table = users("new")
    for command in commands_for(new_store(), {table + "1": row("a"), table + "2": row("a")}):
        assert is_refused(new_store(), command), command
    for command in commands_for(new_store(), {table + "1": row("a")}):
        assert not is_refused(store := new_store(), command)
        assert store.keyspace.stored((EMAIL.key(table) + UNIQUE_FLAG).encode()), command
    assert new_store().apply_puts([put(table + key, row("a")) for key in "12"]) is None


def test_values_are_compared_within_one_table_of_one_instance_of_the_class():
    store = new_store()

    assert [is_protected(store, users(instance)) for instance in "ab"] == [True, True]
    assert not is_protected(store, users("a", "site2"))
    assert not is_protected(store, "replicated/site/a/guests/")


@pytest.mark.parametrize("instance", ["a", "~index"])
def test_the_mark_of_one_instance_binds_no_other(instance):
    store, key = new_store(), EMAIL.key(users(instance))
    store.apply(encode(Delete(RULE)))
    store.apply(put_many({key: EMAIL.value, key + UNIQUE_FLAG: b""}))

    assert (is_protected(store, users(instance)), is_protected(store, users("b"))) == (True, False)


def test_a_rule_takes_effect_when_the_level_rises_and_ends_when_it_is_deleted():
    store = new_store(UNIQUE_RULES_LEVEL - 1)
    assert (is_protected(store, users("a")), spread(store)) == (False, 0)
    store.at_cluster_level(LEVEL)
    copy = KeyValueStore()
    copy.at_cluster_level(LEVEL)
    copy.restore(store.snapshot())
    copy.advance_wall(store.wall_ms)

    for one in (store, copy):
        assert is_protected(one, users("b"))
        one.apply(encode(Delete(RULE)))
        assert not is_protected(one, users("c"))
    assert b"".join(store.compared_state()) == b"".join(copy.compared_state())


def test_a_rule_that_is_no_definition_of_its_name_does_nothing():
    store = new_store()
    store.apply(put(RULE, IndexDefinition([IndexPart("name", "plain")]).value))

    assert (is_protected(store, users("a")), spread(store), store.keyspace.indexes.of_table) == (False, 0, {})


def test_a_table_without_room_for_another_index_gets_none():
    others = [IndexDefinition([IndexPart(f"field{number}", "plain")]) for number in range(INDEXES_MAX)]
    store = new_store(rows={one.key(users("a")): one.value for one in others})

    assert (is_protected(store, users("a")), spread(store)) == (False, 0)


def test_the_leader_reaches_large_and_idle_instances_and_their_duplicates_are_found():
    rows = {f"{users('large')}{number}": row(str(number)) for number in range(AT_ONCE_ROWS + 1)}
    rows |= {f"{users(instance)}{key}": row("a") for instance in range(10) for key in ("1", "2")}
    store = new_store(rows=rows | {"replicated/site/no-users/open": b"true", "replicated/site/~shape": b"[]"})
    store.keyspace.indexes.are_rules_spread = True
    store.apply(put(users("large") + "more", row("more")))
    assert (store.keyspace.indexes.of_table, store.keyspace.indexes.are_rules_spread) == ({}, False)

    assert (spread(store), spread(store)) == (11, 0)

    assert is_protected(store, users("large"))
    assert len(found_in(DuplicateSearch(store.keyspace), store)) == 10


def test_the_leaders_command_does_nothing_after_the_rule_is_dropped():
    store = new_store(rows={users("a") + "1": row("a")})
    [command], _ = spreading_step(store.keyspace, b"", 10)
    store.apply(encode(Delete(RULE)))
    store.apply(encode(command))

    assert store.keyspace.indexes.of_table == {}


@pytest.mark.parametrize("has_mark", [False, True])
def test_a_paused_instance_takes_duplicates_which_are_found_when_the_pause_ends(has_mark):
    store, pause = new_store(), "replicated/site/a/" + UNIQUE_PAUSE
    search = DuplicateSearch(store.keyspace)
    if has_mark:
        store.apply(put(users("a") + "0", row("b")))
    store.apply(encode(TimedCommit(writes={pause: b""}, expiries={pause: 500})))
    assert found_in(search, store) == []
    assert (is_protected(store, users("a")), spread(store)) == (False, 0)
    store.keyspace.indexes.are_rules_spread = True

    store.advance_wall(2_000)

    assert not store.keyspace.indexes.are_rules_spread
    assert spread(store) == (not has_mark)
    assert found_in(search, store) == [(users("a") + "one", users("a") + "two")]
    assert is_refused(store, Put(users("a") + "three", row("same")))


def test_a_server_that_has_just_loaded_its_snapshot_does_what_the_others_do():
    """It remembers none of the tables that it has checked."""
    rng, store, fresh = Random(0), new_store(), new_store()
    for _ in range(400):
        table = users(rng.choice("ab"))
        key, value = rng.choice(
            [
                (RULE, EMAIL.value),
                (EMAIL.key(table), EMAIL.value),
                (EMAIL.key(table) + UNIQUE_FLAG, b""),
                (table.removesuffix("users/") + UNIQUE_PAUSE, b""),
                *((table + name, row(rng.choice("xy"))) for name in "123"),
            ]
        )
        command = encode(rng.choice([Put(key, value), Delete(key), Txn([], [Delete(key)], [])]))
        fresh.restore([*fresh.snapshot()])

        assert store.apply(command) == fresh.apply(command)
