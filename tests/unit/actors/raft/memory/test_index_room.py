"""Which new indexes a leader accepts."""

from types import SimpleNamespace

import pytest

from actors.raft.memory.guard import IndexRoom, Room
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Commit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.store import KeyValueStore
from storage.usage.index_growth import new_indexes, unbuilt_index_bytes

TABLE = "replicated/site/default/users/"


def needed(kind="plain"):
    definition = IndexDefinition([IndexPart("email", kind)])
    return kv.Put(definition.key(TABLE), definition.value)


def early():
    put = needed()
    return Commit(absent=[put.key], counts=[(TABLE, TABLE + "\0", 1)], writes={put.key: put.value})


def filled(count=200, level=8, row=lambda number: b'{"email":"%d@example.org"}' % number):
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.apply(kv.encode(Commit(writes={f"{TABLE}{number:05}": row(number) for number in range(count)})))
    return store


def check():
    core = SimpleNamespace(applied_index=0, state=SimpleNamespace(journal=SimpleNamespace(last_index=0)))
    return IndexRoom(core, float, has_quota=True)


def admits(store, command, used, quota, room=None):
    """used and quota are multiples of the index's size."""
    size = new_indexes(command, store.keyspace, for_quota=True).size
    return (room or check()).admits(
        command, store.keyspace, lambda: Room(used * size, quota * size, (quota - used) * size)
    )


@pytest.mark.parametrize(
    ("used", "quota", "verdicts"),
    [(2, 2.9, [False, False]), (2, 3.5, [True, False]), (90, 100, [True, False]), (80, 100, [True, True])],
)
def test_a_needed_index_has_to_fit_and_an_early_one_has_to_leave_room(used, quota, verdicts):
    assert [admits(filled(), command, used, quota) for command in (needed(), early())] == verdicts


def test_definitions_that_are_not_applied_yet_count():
    store, room = filled(), check()
    assert [admits(store, needed(kind), 2, 3.5, room) for kind in ("plain", "caseless")] == [True, False]


def test_the_estimate_sees_the_middle_of_a_table_and_holds_throughout_the_build():
    store = filled(5_000, row=lambda number: b'{"email":"%s"}' % (b"x" * 100 * (500 < number < 4_500)))
    keys = store.keyspace
    estimates = [new_indexes(needed(), keys, for_quota=True).size]
    store.apply(kv.encode(needed()))
    while keys.indexes.building:
        estimates.append(keys.indexes.size + unbuilt_index_bytes(keys, for_quota=True))
        store.advance(store.time_ms + 10)
    assert estimates == pytest.approx([keys.indexes.size] * len(estimates), rel=0.2)
