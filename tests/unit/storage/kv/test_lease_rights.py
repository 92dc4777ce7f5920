"""The store keeps each client's leases within its prefixes, and leaves leases and sessions for the others."""

import msgspec
import pytest

from storage.envelope import EXPIRED, OPEN, RAW, SESSION
from storage.kv.lease_rights import RANDOM_BITS, owner_prefix_of
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.protocol import Rights
from storage.kv.state.leases import LEASES_MAX
from storage.kv.store import KeyValueStore
from storage.sessions import SessionLimits, SessionMachine
from storage.usage.quota import without_additions

SHOP, TILL = Rights("shop", (b"shop/",)), Rights("till", (b"till/",))


def _new_store(level=3):
    store = KeyValueStore()
    store.at_cluster_level(level)
    return store


def _run(store, command, rights=None):
    result = store.apply(kv.encode(kv.Limited(command, rights) if rights else command))
    return msgspec.msgpack.decode(result, type=kv.KvResult | etcd.Result)


def _allows(store, command, rights):
    return not isinstance(_run(store, command, rights), kv.Failed | etcd.Refusal)


def _restarted(store):
    again = _new_store()
    again.restore(store.snapshot())
    return again


def test_no_command_reaches_anothers_lease_even_before_its_first_key_or_after_a_restart():
    """Ids count up, so they are easy to guess."""
    store = _new_store()
    lease = _run(store, kv.Grant(9_000), TILL).lease
    store = _restarted(store)
    put, etcd_put = kv.Put("shop/a", b"", lease), etcd.PutRequest(b"shop/a", b"", lease)
    inner = etcd.TxnRequest([], [etcd.RequestOp(request_put=etcd_put)])
    nested = etcd.TxnRequest([], [etcd.RequestOp(request_txn=inner)])
    for command in (put, etcd_put, kv.Txn([], [put], []), nested, kv.Revoke(lease), etcd.LeaseRevokeRequest(lease)):
        assert not _allows(store, command, SHOP)
    assert not len(store)
    assert _allows(store, kv.Revoke(lease), TILL)


@pytest.mark.parametrize("keys", [1, 100])
def test_a_foreign_key_stops_the_owners_revoke_while_it_is_there_but_no_renewal(keys):
    """A large lease counts its foreign keys, and a small one is searched."""
    store = _new_store()
    lease = _run(store, kv.Grant(9_000), SHOP).lease
    for number in range(keys):
        assert _allows(store, kv.Put(f"shop/{number}", b"", lease), SHOP)
    for _ in range(2):
        _run(store, kv.Put("till/a", b"", lease))
        assert _run(store, kv.Revoke(lease), SHOP).is_denied
        assert _allows(store, kv.Renew(lease), SHOP)
        _run(store, kv.Delete("till/a"))
    assert _allows(store, kv.Revoke(lease), SHOP)


def test_a_lease_from_level_2_stays_its_owners():
    """It has no stored owner, only the mark in its id."""
    store, lease = _new_store(2), owner_prefix_of(["shop/"]) << RANDOM_BITS
    _run(store, etcd.LeaseGrantRequest(9, lease))
    assert not _allows(store, kv.Renew(lease), SHOP), "0.2.0 does not know the command"
    store.at_cluster_level(3)
    assert not _allows(store, kv.Revoke(lease), TILL)
    assert _allows(store, kv.Revoke(lease), SHOP)


@pytest.mark.slow
def test_a_client_that_takes_all_it_gets_leaves_20000_leases_for_the_next():
    """The count outlasts a restart, and falls when leases end."""
    store = _new_store()
    taken = next(count for count in range(LEASES_MAX + 1) if not _allows(store, kv.Grant(9_000), SHOP))
    assert taken == 43_691
    store = _restarted(store)
    assert "kept for others" in _run(store, etcd.LeaseGrantRequest(9), SHOP).message
    assert all(_allows(store, kv.Grant(9_000), TILL) for _ in range(20_000))
    while store.next_end_ms:
        store.advance(9_000)
    assert not store.keyspace.leases.held


def test_a_full_store_refuses_a_limited_grant():
    """The quota looks at the command inside."""
    assert without_additions(RAW + kv.encode(kv.Limited(kv.Grant(9_000), SHOP))) == RAW + kv.OVER_QUOTA


@pytest.mark.parametrize("limits", [SessionLimits(sessions_max=4), SessionLimits(results_bytes_max=400)])
def test_a_key_file_with_too_many_sessions_or_results_loses_its_own(limits):
    """The older sessions of others stay, also after a restart."""
    machine = SessionMachine(KeyValueStore(), limits)
    machine.at_cluster_level(3)

    def lives(session):
        return machine.apply(SESSION + kv.encode([session, 1, 1, [kv.put("a", b"")]])) != EXPIRED

    sessions = []
    for mark in [b"", b"one"] + [b"two"] * 20:
        sessions.append(machine.apply(OPEN + bytes(8) + mark)[1:])
        assert lives(sessions[-1])
        if len(sessions) == 10:
            machine.restore(list(machine.snapshot()))
    assert [*map(lives, sessions[:3])] == [True, True, False]
