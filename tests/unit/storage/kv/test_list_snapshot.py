"""The state that is held outside of pages is counted, and from level 8 on snapshots hold it in pieces."""

import tracemalloc

import pytest

from actors.raft.apply.own_machine import OwnMachines
from storage.envelope import OPEN, RAW, SESSION
from storage.kv.messages import protocol as kv
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.state.history import History
from storage.kv.state.keyspace import PendingDelete
from storage.kv.state.sorted_map import HotBudget, SortedMap
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from storage.usage.growth import memory_of
from transport.protocol import SessionCommands, encode_commands

MIB = 1 << 20


def made(level=8):
    machine = SessionMachine(KeyValueStore())
    machine.at_cluster_level(level)
    return machine


def long_leased_keys(machine):
    keys = machine.inner.keyspace
    lease = keys.leases.grant(5_000, 0).id
    for number in range(3_000):
        keys.put(number + 1, b"%05d" % number + b"x" * 2_000, b"", lease)


def owned_leases(machine):
    rights = kv.Rights("tenant", tuple(b"prefix/%d" % number for number in range(50)))
    for number in range(2_000):
        machine.inner.apply(kv.encode(kv.Limited(kv.Grant(5_000), rights)))
        machine.inner.apply(kv.encode(kv.Put(f"key/{number}", b"", number + 1)))


def long_deletes(machine):
    machine.inner.keyspace.sweeps.extend(PendingDelete(bytes(20_000), b"%20000d" % number, 0) for number in range(150))


def long_index_names(machine):
    definition = IndexDefinition([IndexPart("a")])
    for number in range(1_500):
        machine.inner.apply(kv.put(definition.key(f"replicated/c/{number:01900}/t/"), definition.value))


def in_session(machine, commands):
    machine.apply(SESSION + encode_commands(SessionCommands(machine.apply(OPEN + bytes(8))[1:], 1, 1, commands)))


def many_sessions(machine):
    for _ in range(3_000):
        in_session(machine, [kv.put("k", b"")])


def large_results(machine):
    machine.inner.apply(kv.put("k", bytes(100_000)))
    in_session(machine, [kv.encode(kv.Txn([], [kv.Get("k")], []))] * 60)


def traced(work):
    """The memory that the work keeps, and how much more it has taken for a while."""
    tracemalloc.start()
    try:
        work()
        kept, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return kept, peak - kept


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "fill", [long_leased_keys, owned_leases, long_deletes, long_index_names, many_sessions, large_results]
)
def test_what_clients_can_grow_is_counted_and_never_copied_as_a_whole(fill, monkeypatch):
    monkeypatch.setattr(SortedMap, "budget", HotBudget(200_000))
    monkeypatch.setattr("storage.kv.state.index_maps.OPEN_MAX", 8)
    monkeypatch.setattr("storage.sessions._UNPACKED_MAX", 8)
    machine, loaded = made(), made()
    fill(machine)
    machine.inner.keyspace.history = History(machine.inner.revision)
    chunks = [*machine.snapshot()]

    _, to_write = traced(lambda: sum(map(len, machine.snapshot())))
    real, to_load = traced(lambda: loaded.restore(chunks))

    assert [*loaded.compared_state()] == [*machine.compared_state()]
    assert max(to_write, to_load) < 5 * MIB
    for one in (machine, loaded):
        assert memory_of(one.inner.keyspace) + one.session_memory == pytest.approx(real, rel=0.3)


def test_the_count_of_leased_keys_falls_however_they_leave():
    store = made().inner
    store.keyspace.leases.add_retired(9, 1_000, 0, [b"restored"])
    store.apply(kv.put("unrelated", b""))
    commands = [kv.Grant(1_000), *(kv.Put(key, b"", 1) for key in ("a", "bb", "ccc", "ccc", "restored"))]
    for command in (*commands, kv.Delete("a"), kv.Put("bb", b"")):
        store.apply(kv.encode(command))
    store.advance(1_000)
    assert store.keyspace.leases.memory() == 0


def test_a_backup_of_a_subclass_stays_readable_for_earlier_releases():
    machine = OwnMachines(type("Own", (KeyValueStore,), {}))()
    machine.at_cluster_level(8)
    machine.apply(RAW + kv.encode(kv.Grant(1_000)))
    assert [b"".join(chunks)[:4] for chunks in (machine.backup(), machine.inner.snapshot())] == [b"QKV5", b"QKV8"]


@pytest.mark.parametrize("level", [7, 8])
@pytest.mark.parametrize("method", ["snapshot", "compared_state"])
def test_no_chunk_has_to_visit_all_indexes(level, method, monkeypatch):
    """A server makes each chunk in one turn, so a list that takes one byte for each index would stall it."""
    monkeypatch.setattr("storage.chunk_stream.SNAPSHOT_CHUNK_BYTES_MAX", 1_024)
    monkeypatch.setattr("storage.kv.snapshot._SECTION_BYTES", 256)
    store, definition = made(level).inner, IndexDefinition([IndexPart("a")])
    for number in range(1_000):
        store.apply(kv.put(definition.key(f"replicated/c/{number}/t/"), definition.value))
    visits, freeze = [0], SortedMap.freeze

    def counted(pairs):
        for pair in pairs:
            visits[-1] += 1
            yield pair

    monkeypatch.setattr(SortedMap, "freeze", lambda self: counted(freeze(self)))
    for _ in getattr(store, method)():
        visits.append(0)

    assert sum(visits) >= 2_000
    assert max(visits) <= 64


def test_a_loaded_store_does_not_search_its_keys_for_definitions(monkeypatch):
    """A server sets the level in its event loop, where a search through many instances would stall it."""
    machine, loaded, definition = made(), SessionMachine(KeyValueStore()), IndexDefinition([IndexPart("a")])
    machine.inner.apply(kv.put(definition.key("replicated/c/i/t/"), definition.value))
    loaded.restore([*machine.snapshot()])

    with monkeypatch.context() as patched:
        patched.setattr(SortedMap, "keys_with", lambda *_: pytest.fail("the store searches all its keys"))
        loaded.at_cluster_level(8)

    assert [*loaded.compared_state()] == [*machine.compared_state()]
