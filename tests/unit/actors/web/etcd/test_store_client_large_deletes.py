"""Large deletes and the end of large leases are finished, and only then answered."""

import pytest

from actors.raft.apply.applier import Applier
from actors.raft.core.entries import encode_commands
from storage.envelope import RAW
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import TimedCommit
from storage.sessions import SessionMachine
from tests.unit.actors.web.etcd.fakes import Server, restarted
from tests.unit.storage.kv.harness import apply, read

DELETE = etcd.DeleteRangeRequest(b"k", b"l")


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    """Ten keys each."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 10)
    monkeypatch.setattr("storage.kv.store.ENDED_KEYS_MAX", 10)


def keys_of(store):
    """All keys."""
    return [one.key for one in read(store, kv.list_keys()).items]


def leased(store, keys):
    """A new lease with these keys, in which its id is filled in."""
    lease = apply(store, kv.grant(1_000)).lease
    for key in keys:
        store.apply(kv.put(str(key).format(lease), b"", lease))
    return lease


async def test_a_delete_is_answered_with_its_last_revision():
    """And with the count of all steps."""
    server = Server(3, keys=45)
    server.meanwhile = lambda: server.store.advance(server.store.time_ms + 1)
    answer = await server.call(DELETE)
    assert (answer.deleted, answer.header.revision, keys_of(server.store)) == (45, 50, [])


@pytest.mark.parametrize(("prefix", "commands"), [(b"replicated/c/other/", 3), (b"config/", 1)])
async def test_a_delete_returns_its_keys_while_items_of_queues_are_due(prefix, commands, monkeypatch):
    """It waits for those only if its range could have some."""
    monkeypatch.setattr("storage.kv.state.keyspace.EXPIRED_KEYS_MAX", 1)
    server, sent = Server(4), []
    store, writes = server.store, {f"replicated/c/i/~queue/q/delayed/{token}/": b"1" for token in "ab"}
    store.apply(kv.encode(TimedCommit(writes=writes, expiries=dict.fromkeys(writes, 1))))
    store.apply(kv.put(prefix.decode() + "key", b"old"))
    store.advance_wall(1)
    server.meanwhile = lambda: (sent.append(1), store.advance(len(sent)), store.advance_wall(1))
    answer = await server.call(etcd.DeleteRangeRequest(prefix, prefix[:-1] + b"0", prev_kv=True))
    assert (answer.deleted, [one.value for one in answer.prev_kvs], len(sent)) == (1, [b"old"], commands)


def test_a_delete_outlives_its_server_and_spares_later_writes():
    """The snapshot knows what is left."""
    store = Server(3, keys=45).store
    store.apply(kv.encode(DELETE))
    store.apply(kv.put("k0030", b"later"))
    store = restarted(store)
    while store.next_end_ms is not None:
        store.advance(store.next_end_ms + 1)
    assert keys_of(store) == ["k0030"]


@pytest.mark.parametrize(("lock", "place"), [("job/{:x}", 20), ("lock/job/{:016x}", 45), ("leader", 0)])
def test_an_expired_lease_frees_its_lock_last(lock, place):
    """So the next holder finds none of its keys."""
    store = Server(3).store
    lease = leased(store, [*range(place), lock, *range(place, 45)])
    while lock.format(lease) in keys_of(store):
        store.advance(store.time_ms + 1_000)
    assert keys_of(store) == []


@pytest.mark.parametrize("level", [2, 3])
@pytest.mark.parametrize("revoke", [kv.Revoke, etcd.LeaseRevokeRequest])
def test_a_revoke_is_answered_when_its_last_key_is_gone(level, revoke):
    """So is its repetition. Other writes, and the revoke of a small lease, do not wait."""
    store = Server(level).store
    applier = Applier(SessionMachine(store))
    applier.enter(level)
    large, small = (kv.encode(revoke(leased(store, keys))) for keys in (range(45), ["small"]))
    left_at_answer = {}
    for index, command in enumerate([large, small, large, kv.delete("none"), kv.delete("none")], 1):
        applier.expect(index, 1, [index])
        applier.apply([(encode_commands([RAW + command], index), index, 1)])
        left_at_answer |= {key: len(store) for key, _, _ in applier.take_answers()}
    assert left_at_answer == {1: 0, 2: 25, 3: 0, 4: 5, 5: 0}
