"""etcd's requests on the store: what a comparison with etcd itself (tests/etcd) cannot show."""

import pytest

from actors.edge.gateway.admission.permissions import why_refused
from actors.runtime.actor import Sender
from actors.shared.app import STORE
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.etcd_protocol import (
    DeleteRangeRequest,
    EtcdError,
    KeyValue,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from storage.kv.messages.protocol import etcd_result
from storage.levels import LEVEL
from tests.unit.actors.edge.gateway.data.harness import Desk
from tests.unit.actors.web.etcd.fakes import Server
from tests.unit.storage.kv.harness import apply, read
from transport.protocol import Request, decode_payload, encode_payload

ALL = b"\0", b"\0"


def ops(*requests):
    """The branch of a transaction."""
    kinds = [RangeRequest, PutRequest, DeleteRangeRequest, TxnRequest]
    return [etcd.RequestOp(*[None] * kinds.index(type(one)), one) for one in requests]


async def test_both_apis_count_the_versions_of_a_key():
    """Whichever command writes it."""
    server = Server()
    assert (await server.call(RangeRequest(b"k"))).header.revision == 1
    await server.call(PutRequest(b"k", b"1"))
    for own in (kv.put("k", b""), kv.put_many({"k": b""}), kv.cas("k", b"", b""), kv.txn([], [kv.Put("k", b"5")])):
        apply(server.store, own)

    assert (await server.call(RangeRequest(b"k"))).kvs == [KeyValue(b"k", 2, 6, 5, b"5")]
    assert read(server.store, kv.get("k", 2)) == kv.Found("k", b"1", 2)


async def test_each_key_of_a_batch_has_its_own_version():
    """Also where its neighbours share one."""
    server = Server()
    for keys in ("abd", "c", "abcde", "b", "abcde"):
        apply(server.store, kv.put_many(dict.fromkeys(keys, b"")))
    kvs = (await server.call(RangeRequest(*ALL))).kvs
    assert [(one.create_revision, one.version) for one in kvs] == [(1, 3), (1, 4), (2, 3), (1, 3), (3, 2)]


async def test_versions_go_on_beyond_revisions_of_32_bits():
    """Records take another form there."""
    server, edge = Server(keys=1), 1 << 32
    await server.call(etcd.RaiseRevision(edge - 2))
    for version, revision in enumerate(range(edge - 1, edge + 2), 2):
        apply(server.store, kv.put_many({"k0000": b"v"}))
        assert (await server.call(RangeRequest(*ALL))).kvs == [KeyValue(b"k0000", 1, revision, version, b"v")]
        assert read(server.store, kv.get("k0000")).revision == revision


async def test_keys_of_level_1_begin_with_version_1_and_keep_their_lease():
    server = Server(level=1)
    for command in (kv.grant(5_000), kv.put("k", b"1"), kv.put("k", b"2", 1)):
        apply(server.store, command)
    server.store.at_cluster_level(LEVEL)

    put = await server.call(PutRequest(b"k", b"3", prev_kv=True, ignore_lease=True))
    assert put.prev_kv == KeyValue(b"k", 2, 2, 1, b"2", 1)
    assert (await server.call(RangeRequest(b"k"))).kvs == [KeyValue(b"k", 2, 3, 2, b"3", 1)]


async def test_the_pages_of_a_range_show_one_revision():
    """Although all is deleted and compacted after the first."""
    server = Server(keys=2_500)
    commands = DeleteRangeRequest(*ALL), etcd.CompactionRequest(2_501)
    server.meanwhile = lambda: [server.store.apply(kv.encode(one)) for one in commands]
    answer = await server.call(RangeRequest(*ALL))

    assert [one.mod_revision for one in answer.kvs] == [*range(1, 2_501)]
    assert (answer.count, answer.header.revision, len(server.store)) == (2_500, 2_500, 0)


async def test_a_range_too_large_for_an_answer_is_still_counted_and_searched(monkeypatch):
    """Only the whole of it is refused."""
    monkeypatch.setattr("actors.web.etcd.store_client.RANGE_BYTES_MAX", 150_000)
    server = Server(keys=2_500)
    with pytest.raises(EtcdError, match="in parts"):
        await server.call(RangeRequest(*ALL))
    last = await server.call(RangeRequest(*ALL, 1, 2_400, etcd.SortOrder.DESCEND, etcd.SortTarget.CREATE))
    assert ([one.key for one in last.kvs], last.more, last.count) == ([b"k2399"], True, 2_400)


async def test_a_large_range_is_deleted_in_steps(monkeypatch):
    """A failure after the first step must not say that nothing was done."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 100)
    answer = await Server(keys=250).call(DeleteRangeRequest(*ALL))
    assert (answer.deleted, answer.header.revision) == (250, 253)

    server = Server(keys=250)
    server.meanwhile = lambda: server.store.at_cluster_level(1)
    with pytest.raises(EtcdError, match="timed out"):
        await server.call(DeleteRangeRequest(*ALL))


@pytest.mark.parametrize(
    "large",
    [
        RangeRequest(*ALL),
        DeleteRangeRequest(b"k0002", b"l"),
        TxnRequest([etcd.Compare(key=b"k", range_end=b"l", version=1)]),
    ],
)
async def test_a_transaction_that_touches_too_much_leaves_no_trace(monkeypatch, large):
    """What it has written by then is undone."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 100)
    server = Server(keys=250)
    before = [*server.store.snapshot()]
    writes = PutRequest(b"new"), PutRequest(b"k0000"), DeleteRangeRequest(b"k0001")
    with pytest.raises(EtcdError, match="may touch 100 keys"):
        await server.call(TxnRequest([], ops(*writes, large)))
    assert [*server.store.snapshot()] == before


async def test_a_transaction_does_the_same_whatever_past_a_server_knows(monkeypatch):
    """A server that has lost the past refuses it for all, and only if the branch with the read is chosen."""
    monkeypatch.setattr("storage.kv.state.history.TAIL_CHANGES_MAX", 1)
    knowing, restarted = Server(keys=5), Server()
    restarted.store.restore(knowing.store.snapshot())
    branch = ops(PutRequest(b"new"), RangeRequest(*ALL, revision=2))
    txn = TxnRequest([], branch)

    assert knowing.store.apply(kv.encode(txn)) == restarted.store.apply(kv.encode(txn))
    assert (await knowing.call(txn)).responses[1].response_range.count == 2
    with pytest.raises(EtcdError, match="compacted"):
        await restarted.call(txn)
    assert (await restarted.call(TxnRequest([], [], branch))).header.revision == 6


async def test_the_deepest_transaction_is_done_and_a_deeper_one_refused():
    """As etcd counts them."""
    txn = PutRequest(b"k")
    for _ in range(kv.TXN_OPS_MAX):
        txn = TxnRequest([], ops(txn))
    assert (await Server().call(txn)).header.revision == 2
    with pytest.raises(EtcdError, match="too many operations"):
        await Server().call(TxnRequest([], ops(txn)))


def test_a_query_cannot_write():
    """It would change one server alone, and need only the right to read."""
    store = Server(keys=1).store
    with pytest.raises(EtcdError, match="no query"):
        etcd_result(store.read(kv.encode(TxnRequest([], ops(TxnRequest([], ops(PutRequest(b"new"))))))))
    assert len(store) == 1


async def test_chosen_lease_ids_and_the_compaction_are_in_a_snapshot():
    """Quorate's own leases go around the ids that clients have chosen."""
    first, server = Server(keys=3), Server()
    for request in (etcd.LeaseGrantRequest(5, 1), etcd.LeaseGrantRequest(9, -7), etcd.CompactionRequest(3)):
        await first.call(request)
    server.store.restore(first.store.snapshot())
    apply(server.store, kv.grant(7_000))

    assert [one.ID for one in (await server.call(etcd.LeaseLeasesRequest())).leases] == [1, 2, -7]
    with pytest.raises(EtcdError, match="compacted"):
        await server.call(RangeRequest(*ALL, revision=2))


def test_a_watch_of_a_range_waits_for_its_keys():
    """Beside Quorate's own watches, each with an answer in its form."""
    desk = Desk()
    desk.store.at_cluster_level(2)
    desk.apply(kv.put("c", b"1"))
    for number, (start, end, prev_kv) in enumerate([(b"b", b"d", True), (b"b", b"d", False), (b"e", b"\0", False)]):
        payload = encode_payload(kv.encode(etcd.RangeWatch(start, end, 1, prev_kv)))
        desk.watches.request(desk.now, Sender("", "", "", number, b"c"), Request(number, "watch", payload, 9_000))
    desk.ask(3, "c", 1)
    desk.apply(kv.put_many({"a": b"", "d": b""}))
    desk.serve()
    assert not desk.answers

    desk.apply(kv.txn([], [kv.Delete("c"), kv.Put("d", b""), kv.Put("b", b"2")]))
    desk.flush()
    desk.serve()
    full, plain = (etcd_result(decode_payload(desk.answers[number].payload)).events for number in (0, 1))
    assert full == [
        etcd.Event(etcd.EventType.DELETE, KeyValue(b"c", mod_revision=3), KeyValue(b"c", 1, 1, 1, b"1")),
        etcd.Event(etcd.EventType.PUT, KeyValue(b"b", 3, 3, 1, b"2")),
    ]
    assert plain == [etcd.Event(one.type, one.kv) for one in full]
    assert (desk.answer(2), desk.answer(3)) == (None, kv.Changes([kv.Change("c", None, 3)], 3))


def is_allowed(op, request):
    """Whether a key file for shop/ may send this."""
    bare = kv.encode(request)
    payload = {"propose": [bare], "read": [bare, "stale"], "watch": bare}[op]
    return not why_refused("write", ["shop/"], Request(1, op, encode_payload(payload), 1_000), STORE)


@pytest.mark.parametrize(
    ("key", "end", "is_inside"),
    [
        (b"shop/\xff", b"", True),
        (b"shop/", b"shop0", True),
        (b"shop/a", b"shop/b", True),
        (b"shop", b"", False),
        (b"shop/", b"shop0\0", False),
        (b"shop/", b"\0", False),
        (b"shop.", b"shop/b", False),
    ],
)
def test_a_key_file_allows_only_ranges_inside_its_prefix(key, end, is_inside):
    """Wherever the range stands."""
    requests = [
        ("propose", DeleteRangeRequest(key, end)),
        ("propose", TxnRequest([], [], ops(TxnRequest([etcd.Compare(key=key, range_end=end)])))),
        ("read", TxnRequest([], ops(RangeRequest(key, end)))),
        ("read", etcd.RangeFrom(RangeRequest(key, end))),
        ("watch", etcd.RangeWatch(key, end, 0)),
    ]
    assert {is_allowed(*one) for one in requests} == {is_inside}


def test_a_key_file_with_a_prefix_allows_nothing_about_all_keys():
    """Leases, compactions and the revision concern the keys of others."""
    commands = PutRequest(b"lamp"), etcd.LeaseRevokeRequest(1), etcd.CompactionRequest(1), etcd.RaiseRevision(9)
    assert not any(is_allowed("propose", one) for one in commands)
    assert not any(is_allowed("read", one) for one in (etcd.LeaseTimeToLiveRequest(1), kv.ChangesIn((b"a", b"z"), 0)))
