"""Large requests are counted before they are decoded, and each client's are decoded in its share of the time."""

import asyncio
import tracemalloc
from functools import partial
from pathlib import Path

import pytest
from msgspec.msgpack import decode, encode

from actors.config import NodeConfig
from actors.edge.gateway.admission.pacing import DecodeThrottle, ThrottledWork
from actors.edge.gateway.admission.request_limits import GatewayLimits
from actors.edge.gateway.admission.screening import why_too_large
from actors.edge.gateway.data.messages import Finish
from actors.shared.app import STORE
from actors.web.etcd import json_codec
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import put, put_many
from tests.unit.actors.edge.gateway.fakes import ONE, Server
from tests.unit.actors.runtime.harness import linked
from tests.unit.actors.runtime.virtual_time import story
from transport.protocol import NO_GATEWAY, Request

CONFIG = NodeConfig(data_dir=Path("data"))
EMPTY_OPERATIONS = encode(["e.txn_list", [], [[]] * 100_000])
TOO_LARGE = {
    "commands": ("propose", [b"ab"] * 100_000),
    "queries": ("read", [[b"ab"] * 100_000, "stale"]),
    "commands of a session": ("session.propose", [bytes(16), 1, 1, [b"ab"] * 100_000]),
    "operations that write": ("propose", [EMPTY_OPERATIONS]),
    "operations that read": ("read", [EMPTY_OPERATIONS, "stale"]),
    "operations in short commands": ("propose", [encode(["e.txn_list", [], [[]] * 400])] * 1_000),
    "keys": ("propose", [encode(["put_many", ["ab"] * 100_000, []])]),
    "unknown fields": ("propose", [encode(["put", "k", b"", 0, [[]] * 100_000])]),
    "operations between puts": ("propose", [put("a", b""), EMPTY_OPERATIONS, put("b", b"")]),
    "keys in short commands": ("propose", [encode(["put_many", [""] * 30_000, []])] * 9),
    "keys that are only announced": ("read", [b"\x94\xaafetch_list\xdd\x7f\xff\xff\xff" + bytes(4_000), "stale"]),
    "arguments": ("join", {"peers": ["ab"] * 100_000}),
}


@pytest.mark.parametrize("name", TOO_LARGE)
@story
async def test_the_native_port_refuses_too_many_before_raft_sees_them(name):
    """In the log they would hold up every server."""
    op, payload = TOO_LARGE[name]
    request = Request(7, op, encode(payload), 1_000)
    server = Server(CONFIG)
    server.identity.app = STORE
    async with server:
        linked({ONE: server.stage})
        await server.follow(ONE)
        server.from_client(b"client", request)
        await server.stage.settle(1)

        assert [answer.code for _, answer in server.replies()] == ["too_large"]
        assert why_too_large(request, GatewayLimits(), is_store=True)
        assert not server.batches


def test_the_largest_proper_requests_pass():
    """Values may look like lists, and a program's own commands may be anything."""
    read = etcd.RequestOp(etcd.RangeRequest(b"a", b"b", 1, 1, *[etcd.SortOrder.ASCEND, etcd.SortTarget.MOD]))
    txn = etcd.TxnRequest(success=[etcd.RequestOp(request_txn=etcd.TxnRequest(success=[read] * 63))] * 16)
    commands = [encode(txn), put("k", b"\x90" * 500_000), put_many({str(n): b"\xdc" * 999 for n in range(128)})]

    assert not why_too_large(Request(1, "propose", encode(commands), 1), GatewayLimits(), is_store=True)
    assert not why_too_large(Request(1, "propose", encode([EMPTY_OPERATIONS]), 1), GatewayLimits(), is_store=False)
    assert json_codec.decode(etcd.TxnRequest, json_codec.dumps(json_codec.plain(txn))) == txn


@pytest.mark.parametrize("fields", [{"op": "x" * 2_000}, {"user": "x" * 2_000}, {"traces": ("",) * 2_000}])
def test_the_fields_around_a_payload_are_bounded(fields):
    """They are decoded before the gateway sees the request."""
    request = Request(**{"id": 1, "op": "status", "payload": b"", "timeout_ms": 1} | fields)
    with pytest.raises(ValueError, match="length <="):
        decode(encode(request), type=Request)


@pytest.mark.parametrize(
    "request_",
    [
        {"success": [{}] * 500_000},
        {"unknown": [[]] * 500_000},
        {"failure": [{"requestTxn": {"compare": [{}] * 99}}] * 11},
    ],
)
def test_json_with_too_many_operations_is_refused_before_they_are_made(request_):
    """Half a million objects would take 30 MB."""
    body = json_codec.dumps(request_)
    tracemalloc.start()
    try:
        with pytest.raises(etcd.EtcdError, match="too many operations"):
            json_codec.decode(etcd.TxnRequest, body)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@story
async def test_a_stream_of_refused_requests_gets_a_quarter_of_the_time_and_others_go_first():
    """Each takes 0.1 s of this clock."""
    loop, decoded = asyncio.get_running_loop(), []
    throttle, began = DecodeThrottle(lambda: loop.time() + 0.1 * len(decoded)), loop.time()

    def refuse(body):
        decoded.append(body[:1])
        raise ValueError

    calls = [throttle.decode(client, refuse, client * 1_000) for client in [b"a"] * 11 + [b"b"]]
    await asyncio.gather(*calls, return_exceptions=True)

    assert decoded.index(b"b") == 1
    assert loop.time() - began == pytest.approx(3, abs=0.2)


def test_a_backlog_keeps_the_order_and_refuses_work_when_full():
    """A full one still serves a client that need not wait."""
    done, idle_s = [], 0
    backlog = ThrottledWork(DecodeThrottle(lambda: idle_s + 0.1 * len(done)), 25_000)

    assert [backlog.add("a", "a", partial(done.append, n), 10_000) for n in range(4)] == [True, True, True, False]
    assert backlog.add("b", "b", partial(done.append, "b"), 10_000)
    idle_s = 1
    backlog.resume()
    assert done == [0, "b", 1]
    assert backlog.add("a", "a", partial(done.append, 4), 10_000)


def test_the_connections_of_a_key_file_share_its_time_and_room_round_robin():
    """Another client still finds room to wait."""
    done, idle_s = [], 0
    backlog = ThrottledWork(DecodeThrottle(lambda: idle_s + 0.1 * len(done)), 35_000)

    added = [backlog.add("key:shop", name, partial(done.append, name), 11_000) for name in "abbcd"]
    assert added == [True, True, True, True, False]
    assert all(backlog.add("x", "x", partial(done.append, "x"), 1_000) for _ in range(2))
    assert done == ["a", "x"]
    while backlog.queues:
        idle_s += 1
        backlog.resume()
    assert done[2:] == ["b", "c", "x", "b"]


@pytest.mark.parametrize(
    ("timeout_ms", "stops", "code"), [(5_000, 0, "ok"), (100, 0, "overloaded"), (5_000, 1, NO_GATEWAY)]
)
@story
async def test_throttled_requests_are_answered_in_order(monkeypatch, timeout_ms, stops, code):
    """A short one stays behind a large one, and none is carried out after its client gave up."""
    async with Server(CONFIG) as server:
        linked({ONE: server.stage})
        await server.follow(ONE)
        monkeypatch.setattr(DecodeThrottle, "wait_s", lambda *_: 1.0)
        for number, command in enumerate((b"a" * 9_000, b"b"), 1):
            server.from_client(b"client", Request(number, "propose", encode([command]), timeout_ms))
        await server.stage.settle(1)
        assert not server.batches

        if stops:
            server.stage.system.ref("gateway").tell(Finish(1.0))
        else:
            monkeypatch.undo()
        await server.stage.settle(1)

        assert [(answer.id, answer.code) for _, answer in server.replies()] == [(1, code), (2, code)]
