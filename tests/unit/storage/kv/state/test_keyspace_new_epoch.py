"""After a restore or a recovery the store repeats no revision and no lease id, and does not vouch for the past."""

import pytest

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import Get, Leased, Put, encode, grant, renew, revoke, watch
from storage.kv.state.stored_values import key_value
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from tests.unit.storage.kv.harness import apply, code, read

NOW_US = 1_800_000_000 * 10**6
PUT = encode(Put("k", b"v"))


def new_store(level: int = 3) -> KeyValueStore:
    """A store with one key, at revision 1."""
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.apply(PUT)
    return store


def restarted(store: KeyValueStore) -> KeyValueStore:
    """Another store, made of this one's snapshot."""
    again = new_store()
    again.restore(store.snapshot())
    return again


def granted(store: KeyValueStore) -> int:
    """The id of a new lease of ten seconds."""
    answer = apply(store, grant(10_000))
    assert isinstance(answer, Leased)
    return answer.lease


def test_two_epochs_from_one_state_do_not_overlap() -> None:
    """As when one backup is restored twice."""
    first, second = new_store(), new_store()
    first.keyspace.begin_epoch(NOW_US, 1)
    first.apply_puts([PUT] * 5_000)
    second.keyspace.begin_epoch(NOW_US + 10_000, 1)

    assert first.revision < second.revision < 2**53
    assert len({granted(store) for store in (first, second, new_store()) for _ in range(100)}) == 300
    assert granted(first) < 2**52


@pytest.mark.parametrize("wall_us", [-1, 0, NOW_US - 10**9, 2**63])
@pytest.mark.parametrize("reached", [1, NOW_US])
def test_revisions_rise_with_a_wrong_clock(wall_us: int, reached: int) -> None:
    """They also stay exact in JavaScript."""
    store = new_store()
    store.keyspace.begin_epoch(wall_us, reached)

    assert reached + 10**9 < store.revision < 2**53


@pytest.mark.parametrize("seen", [1, 500])
def test_the_past_is_compacted(seen: int) -> None:
    """Both what this store has seen, and what only the lost epoch had."""
    store = new_store()
    SessionMachine(store).recovered(NOW_US)
    store.apply(PUT)

    for one in (store, restarted(store)):
        assert code(read(one, watch("quiet", seen, is_prefix=False))) == "compacted"
        assert code(read(one, encode(Get("k", seen)))) == "compacted"
        assert code(read(one, watch("k", NOW_US, is_prefix=False))) == ""


def test_a_lease_lasts_one_more_ttl_and_is_not_renewed() -> None:
    """At either API, and after a restart. It can be revoked."""
    store = new_store()
    lease, other = granted(store), granted(store)
    store.apply(encode(Put("held", b"", lease)))
    store.advance(9_000)
    SessionMachine(store).recovered(NOW_US)
    store = restarted(store)
    store.advance(18_999)

    assert code(apply(store, renew(lease))) == "not_found"
    gone = etcd.LeaseKeepAliveResponse(etcd.ResponseHeader(0, 0, NOW_US), lease)
    assert store.apply(encode(etcd.LeaseKeepAliveRequest(lease))) == encode(gone)
    assert code(apply(store, revoke(other))) == ""
    assert store.keyspace.stored(b"held")
    store.advance(19_000)
    assert not store.keyspace.stored(b"held")


@pytest.mark.parametrize("level", [1, 3])
def test_locks_keep_their_order_and_lose_their_tokens(level: int) -> None:
    """The waiter may have followed the holder in the lost epoch. Other leased keys keep their revisions."""
    store = new_store(level)
    waiter, holder = granted(store), granted(store)
    leases = {f"lock/a/{holder:x}": holder, f"lock/a/{waiter:016x}": waiter, "service": holder}
    for key, lease in leases.items():
        store.apply(encode(Put(key, b"v", lease)))
    store.at_cluster_level(3)
    SessionMachine(store).recovered(NOW_US)
    keys = restarted(store).keyspace
    found = [key_value(b"", keys.stored(key.encode()) or b"") for key in leases]

    assert [kv.create_revision for kv in found] == [kv.mod_revision for kv in found] == [NOW_US + 1, NOW_US + 2, 4]
    assert {key.decode(): lease.id for key, lease in keys.leases.of_key.items()} == leases
    assert keys.revision == NOW_US + 2


@pytest.mark.parametrize(("level", "head_bytes"), [(2, 33), (3, 21)])
@pytest.mark.parametrize("revision", [2**32 - 3, NOW_US])
def test_large_revisions_have_the_same_records_in_a_batch(level: int, head_bytes: int, revision: int) -> None:
    """Level 2 keeps the form that its release knows."""
    alone, together = new_store(level), new_store(level)
    alone.keyspace.revision = together.keyspace.revision = revision
    for _ in range(5):
        alone.apply(PUT)
    together.apply_puts([PUT] * 5)
    record = restarted(alone).keyspace.stored(b"k") or b""

    assert [*alone.snapshot()] == [*together.snapshot()]
    assert key_value(b"k", record) == etcd.KeyValue(b"k", 1, revision + 5, 6, b"v")
    assert len(record) == head_bytes + 1
