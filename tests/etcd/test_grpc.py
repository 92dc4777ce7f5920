"""gRPC at a node in this process: a client from PyPI, bad requests, limits, and clients that stall."""

import asyncio
import logging
import ssl
import subprocess
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from functools import partial
from unittest import mock
from urllib.parse import unquote

import aetcd
import pytest
from aetcd import rpc
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes

from actors.edge.gateway.admission.pacing import DecodeThrottle
from actors.edge.gateway.data.requests import GatewayCore
from actors.web.etcd.grpc import limits
from actors.web.etcd.grpc.connection import GrpcConnection
from actors.web.etcd.grpc.frames import GOAWAY, PREFACE, frame
from actors.web.etcd.grpc.port import ProtocolSniffer
from actors.web.etcd.grpc.schema import COMPILED, FileDescriptorSet, messages_of
from actors.web.etcd.methods import METHODS
from quorate import KeyValue, Node, NodeConfig
from scripts.protos import compile_to
from tests.ports import free_ports
from tests.support.certificates import until
from tests.support.server import HOST
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(DEADLINE_S)]

ROUTES = {method.name.partition("/")[2]: method.route for method in METHODS}
OK = 0, ""
LATE = 4, "context deadline exceeded"
BUSY = 8, "etcdserver: too many requests"


def framed(message):
    """A message with gRPC's prefix."""
    return b"\0" + len(message).to_bytes(4) + message


def request(method, **fields):
    """The bytes of a request."""
    return framed(messages_of(ROUTES[method])[0](**fields).SerializeToString())


class Raw:
    """A client that does what it is told and no more. It never opens a stream's window."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self.h2 = H2Connection(H2Configuration(header_encoding="ascii"))
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(1 << 30)
        self.headers, self.data, self.events = defaultdict(dict), defaultdict(bytes), []
        self.ended = set()

    def open(self, method, data=b"", *, end=False, headers=()):
        stream = self.h2.get_next_available_stream_id()
        target = {":method": "POST", ":scheme": "http", ":authority": HOST, ":path": ROUTES.get(method, method)}
        self.h2.send_headers(stream, (target | {"content-type": "application/grpc"} | dict(headers)).items())
        for start in range(0, len(data), 16_000):
            self.h2.send_data(stream, data[start : start + 16_000])
        if end:
            self.h2.end_stream(stream)
        return stream

    def flush(self):
        self.writer.write(self.h2.data_to_send())

    async def until(self, holds):
        while not holds():
            self.flush()
            data = await self.reader.read(1 << 16)
            assert data, "the server has closed the connection"
            for event in self.h2.receive_data(data):
                self.events.append(type(event))
                if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                    self.headers[event.stream_id].update(event.headers)
                elif isinstance(event, events.DataReceived):
                    self.data[event.stream_id] += event.data
                elif isinstance(event, events.StreamEnded):
                    self.ended.add(event.stream_id)

    async def status(self, stream):
        await self.until(lambda: "grpc-status" in self.headers[stream])
        return int(self.headers[stream]["grpc-status"]), unquote(self.headers[stream].get("grpc-message", ""))

    async def call(self, method, **fields):
        return await self.status(self.open(method, request(method, **fields), end=True))

    async def watch(self):
        stream = self.open("Watch", request("Watch", create_request={"key": b"k"}))
        await self.until(lambda: self.headers[stream])
        return stream

    async def rest(self):
        """Wait until the server closes the connection, and answer nothing meanwhile."""
        with suppress(ConnectionError):
            return await self.reader.read()


class Scene:
    """A node and its clients."""

    def __init__(self, folder, stack):
        self.port = free_ports(2)
        self.node = Node(NodeConfig(folder, bind=f"{HOST}:{self.port + 1}", http="off"), etcd=f"{HOST}:{self.port}")
        self.kv = KeyValue(self.node)
        self._stack = stack

    async def start(self):
        await self._stack.enter_async_context(self.node)
        await self.kv.put("k", "v")
        return await self.connect()

    async def connect(self, **options):
        client = Raw(*await asyncio.open_connection(HOST, self.port, **options))
        # The stack keeps the writer too: newer Pythons close one that is dropped, and warn.
        self._stack.callback(client.writer.close)
        self._stack.callback(client.writer.transport.abort)
        return client


@pytest.fixture
async def scene(tmp_path, caplog):
    """Nothing that a client does is logged as an error."""
    async with AsyncExitStack() as stack:
        yield Scene(tmp_path / "data", stack)
    assert [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []


def test_the_compiled_messages_are_those_of_the_definitions(tmp_path):
    """If not: python -m scripts.protos"""
    compile_to(tmp_path / "fresh")

    fresh, kept = (FileDescriptorSet.FromString(path.read_bytes()) for path in (tmp_path / "fresh", COMPILED))
    assert fresh == kept


async def test_a_client_of_etcd_shares_the_process(scene):
    """aetcd has put the same names into protobuf's default pool."""
    assert rpc.PutRequest.DESCRIPTOR.full_name == messages_of(ROUTES["Put"])[0].DESCRIPTOR.full_name
    await scene.start()
    async with aetcd.Client(HOST, scene.port) as client:
        watch, lease = await client.watch(b"\xff"), await client.lease(600)
        await client.put(b"\xff", b"v" * 1_000_000, lease=lease.id)
        assert (await lease.refresh()).TTL == 600
        await lease.revoke()
        changes = aiter(watch)
        assert len((await anext(changes)).kv.value) == 1_000_000
        assert (await anext(changes)).kind == "DELETE"
        await watch.cancel()

        async with client.lock(b"job", ttl=600):
            assert await client.replace(b"k", b"v", b"w")
        assert (await scene.kv.get("k")).value == b"w"
        assert (await client.status()).leader.client_urls == [f"http://{HOST}:{scene.port}"]


async def test_more_calls_than_a_connection_takes_wait_at_the_client(scene, monkeypatch):
    """And a range that is encoded in parts arrives whole."""
    monkeypatch.setattr("actors.web.etcd.grpc.connection.CALLS_PER_CONNECTION_MAX", 50)
    await scene.start()
    keys = [b"many/%04d" % number for number in range(1_100)]
    async with aetcd.Client(HOST, scene.port) as client:
        await asyncio.gather(*(client.put(key, b"v") for key in keys))

        assert [one.key for one in await client.get_prefix(b"many/")] == keys


async def test_a_bad_request_is_told_why_and_its_connection_goes_on(scene):
    """A message that is too large is refused before it is sent."""
    client = await scene.start()
    for method, data, code, why in [
        ("/etcdserverpb.KV/Get", framed(b""), 12, "unknown method"),
        ("Put", b"", 3, "before a complete request"),
        ("Put", request("Put", key=b"k")[:-1], 3, "before a complete request"),
        ("Watch", b"\0\0", 3, "before a complete request"),
        ("Put", framed(b"\xff"), 3, "not a valid PutRequest"),
        ("Put", b"\1\0\0\0\0", 12, "compressed"),
        ("Put", b"\0" + (limits.MESSAGE_BYTES_MAX + 1).to_bytes(4), 3, "too large"),
        ("Authenticate", b"\0\0\1\0\0", 3, "too large"),
        ("Watch", b"\0\0\1\0\0", 3, "too large"),
        ("Range", request("Range", key=b"k", sort_order=9), 3, "not a valid SortOrder"),
        ("Watch", request("Watch", create_request={"filters": [0] * 2_000}), 3, "too many operations"),
    ]:
        status = await client.status(client.open(method, data, end=True))
        assert (status[0], why in status[1]) == (code, True), (why, status)

    assert await client.call("Range", key=b"k") == OK


async def test_a_compressed_request_learns_which_encoding_is_taken(scene):
    """Also on a stream."""
    client = await scene.start()
    for method in ("Put", "Watch"):
        stream = client.open(method, b"\1\0\0\0\0", end=True, headers={"grpc-encoding": "gzip"})

        assert (await client.status(stream))[0] == 12
        assert client.headers[stream]["grpc-accept-encoding"] == "identity"


async def test_every_kind_of_call_ends_at_its_deadline(scene):
    """A put without a task, a call with one, and streams.  An earlier call with a later deadline goes on."""
    client, soon = await scene.start(), {"grpc-timeout": "50m"}
    watch = request("Watch", create_request={"key": b"k"})
    patient = client.open("Watch", watch, headers={"grpc-timeout": "1H"})
    await client.until(lambda: client.data[patient])
    assert await client.call("Put", key=b"other") == OK
    with mock.patch.object(GatewayCore, "request"):
        streams = [
            client.open("Put", request("Put", key=b"k"), end=True, headers=soon),
            client.open("LeaseGrant", request("LeaseGrant", TTL=9), end=True, headers={"grpc-timeout": "90m"}),
            client.open("LeaseKeepAlive", headers=soon),
            client.open("/grpc.health.v1.Health/Watch", framed(b""), end=True, headers=soon),
        ]
        assert [await client.status(stream) for stream in streams] == [LATE] * 4
    assert await client.status(client.open("Watch", watch, headers=soon)) == LATE

    await scene.kv.put("k", "news")
    await client.until(lambda: b"news" in client.data[patient])


async def test_a_call_without_time_or_with_a_malformed_timeout_is_not_begun(scene):
    """Its connection goes on."""
    client = await scene.start()
    for timeout, code in (("0m", 4), ("5s", 13)):
        stream = client.open("Put", request("Put", key=b"k"), end=True, headers={"grpc-timeout": timeout})
        assert (await client.status(stream))[0] == code

    assert await client.call("Put", key=b"other") == OK
    assert (await scene.kv.get("k")).value == b"v"


@pytest.mark.parametrize("method", ["Lock", "Campaign"])
@pytest.mark.parametrize("is_free", [False, True])
async def test_a_silent_waiter_has_no_key_after_its_deadline(scene, method, is_free):
    """It waits behind a holder, or has won and has no room for the answer."""
    client = await scene.start()
    if is_free:
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    else:
        assert await client.call(method, name=b"job") == OK
    stream = client.open(method, request(method, name=b"job"), end=True, headers={"grpc-timeout": "300m"})

    assert await client.status(stream) == LATE
    while len((await scene.kv.list("job/")).items) > (not is_free):  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def test_all_that_http2_allows_is_taken(scene, caplog):
    """Single bytes, empty, padded and unknown frames, and pings without a pause. No log has a header."""
    client = await scene.start()
    caplog.set_level(logging.DEBUG)
    stream = client.open("Put", headers={"x-secret": "open-sesame"})
    client.h2.send_data(stream, b"")
    client.h2.send_data(stream, request("Put", key=b"k", value=b"slow"), pad_length=9)
    for byte in client.h2.data_to_send() + b"\0\0\0\x7f" + bytes(5):
        client.writer.write(bytes([byte]))
        await asyncio.sleep(0)
    for _ in range(100):
        client.h2.ping(bytes(8))

    assert await client.status(stream) == OK
    await client.until(lambda: client.events.count(events.PingAckReceived) == 100)
    assert (await scene.kv.get("k")).value == b"slow"
    assert "open-sesame" not in caplog.text


def update(revision, value):
    """The fields of an update of the key k, as Kubernetes makes it."""
    return {
        "compare": [{"key": b"k", "target": "MOD", "mod_revision": revision}],
        "success": [{"request_put": {"key": b"k", "value": value}}],
        "failure": [{"request_range": {"key": b"k"}}],
    }


@pytest.mark.parametrize("room", [0, 1 << 30])
async def test_of_many_updates_one_wins_and_the_others_learn_its_value(scene, room):
    """Also those that had no room for that value when they began. The memory comes back."""
    client, admission = await scene.start(), scene.node._wiring._admission
    admission.memory.budget.results.share = room
    assert await client.call("Range", key=b"k") == OK
    revision = (await scene.kv.get("k")).revision
    values = [b"%d" % number * 1_500 for number in range(1, 20)]
    streams = [client.open("Txn", request("Txn", **update(revision, value)), end=True) for value in values]

    assert [await client.status(stream) for stream in streams] == [OK] * len(values)

    answers = [messages_of(ROUTES["Txn"])[1].FromString(client.data[stream][5:]) for stream in streams]
    (won,) = [value for value, answer in zip(values, answers, strict=True) if answer.succeeded]
    assert {answer.responses[0].response_range.kvs[0].value for answer in answers if not answer.succeeded} == {won}
    assert (await scene.kv.get("k")).revision == revision + 1
    await until(lambda: not admission.memory.budget.results.used)


async def test_gets_that_wait_for_room_keep_no_copies(scene):
    """The client opens no window, so the first answer stays. The others are read again when it is given up."""
    client, answers = await scene.start(), scene.node._wiring._admission.memory.budget.answers
    answers.share = answers.small_share = 1
    await scene.kv.put("large", bytes(100_000))
    streams = [client.open("Range", request("Range", key=b"large"), end=True) for _ in range(3)]
    while sum(map(len, answers.waiting.values())) < 2:
        assert await client.call("Range", key=b"k") == OK
    await scene.kv.put("large", "small")

    client.h2.reset_stream(streams[0])

    for stream in streams[1:]:
        assert await client.status(stream) == OK
        assert b"small" in client.data[stream]


async def test_a_put_that_is_given_up_keeps_its_place_until_it_is_done(scene, monkeypatch):
    """Or resets would let a client have any number in progress."""
    monkeypatch.setattr(limits, "CALLS_MAX", 1)
    client = await scene.start()
    with mock.patch.object(GatewayCore, "request") as held:
        put = client.open("Put", request("Put", key=b"k"), end=True)
        client.flush()
        await until(lambda: held.called)
        client.h2.reset_stream(put)

        assert await client.call("Put", key=b"k") == BUSY


async def test_calls_outlive_their_clients_goaway(scene):
    """npm's etcd3 says it when it gives a channel up, with watches still open."""
    client = await scene.start()
    watch, put = await client.watch(), client.open("Put", request("Put", key=b"k", value=b"last"), end=True)
    client.flush()
    client.writer.write(frame(GOAWAY, payload=bytes(8)))

    assert await client.status(put) == OK
    await client.until(lambda: b"last" in client.data[watch])


async def test_a_ping_is_answered_also_if_the_call_beside_it_is_not(scene):
    """A client would take the server for dead while a put waits for a leader."""
    client = await scene.start()
    assert await client.call("Range", key=b"k") == OK
    assert await client.call("Range", key=b"k") == OK
    with mock.patch.object(GatewayCore, "request"):
        client.open("Put", request("Put", key=b"k"), end=True)
        client.h2.ping(bytes(8))

        await client.until(lambda: events.PingAckReceived in client.events)


async def test_a_flood_of_pings_is_read_slowly_and_answered(scene, monkeypatch):
    """The connection rests, and goes on."""
    rests, end_rest = [], GrpcConnection._end_rest
    monkeypatch.setattr(GrpcConnection, "_end_rest", lambda self: rests.append(end_rest(self)))
    monkeypatch.setattr("actors.web.etcd.grpc.connection._READ_S", DEADLINE_S)
    client, count = await scene.start(), limits.CONTROL_FRAMES_MAX + 3_000
    for _ in range(count):
        client.h2.ping(bytes(8))

    assert await client.call("Range", key=b"k") == OK
    assert client.events.count(events.PingAckReceived) == count
    assert rests


async def test_health_is_told_until_the_server_stops(scene):
    """Only the empty name is a service."""
    client, check, watch = await scene.start(), "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"
    serving, not_serving, unknown = (framed(b"\x08" + bytes([status])) for status in (1, 2, 3))
    whole, other = (client.open(check, framed(message), end=True) for message in (b"", b"\x0a\1x"))
    watches = [client.open(watch, framed(message), end=True) for message in (b"", b"\x0a\1x")]
    assert (await client.status(whole), client.data[whole]) == (OK, serving)
    assert await client.status(other) == (5, "unknown service")
    assert (await client.status(client.open(check, framed(b"\xff"), end=True)))[0] == 3
    await client.until(lambda: all(client.data[stream] for stream in watches))

    await scene.node.stop()

    told = await client.rest()
    assert [client.data[stream] for stream in watches] == [serving, unknown]
    assert told.count(not_serving) == 1


async def test_json_by_http2_is_answered_as_by_http1(scene):
    """With the same checks of where a request comes from. A body cannot be longer than it has said."""
    client = await scene.start()

    async def ask(path, body=b"", end=True, **headers):
        headers = {":method": "POST" if body else "GET", "content-type": "text/plain"} | headers
        stream = client.open(path, body, end=end, headers=headers)
        await client.until(lambda: stream in client.ended)
        return client.headers[stream][":status"], client.data[stream].decode()

    assert await ask("/health?serializable=true") == ("200", '{"health":"true"}')
    assert await ask("/version", **{":method": "HEAD"}) == ("200", "")
    assert '"value":"dg=="' in (await ask("/v3/kv/range", b'{"key":"aw=="}'))[1]
    assert "quorate_" in (await ask("/metrics"))[1]
    for status, path, body, more in [
        ("404", "/v2/keys", b"", {}),
        ("405", "/v3/kv/put", b"", {}),
        ("400", "/v3/kv/put", b"{", {}),
        ("400", "/v3/kv/put", b'{"key":"aw=="}', {"grpc-timeout": "soon"}),
        ("403", "/v3/kv/put", b'{"key":"aw=="}', {"sec-fetch-site": "cross-site"}),
        ("421", "/v3/kv/put", b'{"key":"aw=="}', {":authority": "evil.example"}),
    ]:
        assert (await ask(path, body, **more))[0] == status
    client.open("/v3/kv/put", b" " * 50, headers={"content-type": "text/plain", "content-length": "5"})
    await client.until(lambda: events.StreamReset in client.events)


async def test_a_refusal_of_json_waits_for_the_end_of_its_request(scene, monkeypatch):
    """An earlier one would reset the stream, and curl would show no answer."""
    monkeypatch.setattr("actors.web.etcd.json_http2.SKIP_S", DEADLINE_S)
    client = await scene.start()
    stream = client.open("/v3/none", headers={"content-type": "application/json"})
    assert await client.call("Range", key=b"k") == OK

    client.h2.send_data(stream, b"{}", end_stream=True)

    await client.until(lambda: stream in client.ended)
    assert client.headers[stream][":status"] == "404"
    assert events.StreamReset not in client.events


async def test_a_breach_of_http2_ends_that_connection(scene, monkeypatch):
    """Nonsense, and headers beyond their limit. A stream more than the server has allowed is refused alone."""
    monkeypatch.setattr("actors.web.etcd.grpc.connection.CALLS_PER_CONNECTION_MAX", 20)
    good, nonsense, wordy, greedy = await scene.start(), *[await scene.connect() for _ in range(3)]
    nonsense.writer.write(PREFACE + bytes(100))
    wordy.open("Put", headers={"token": "t" * limits.HEADER_BYTES_MAX})
    for _ in range(21):
        greedy.open("Watch")

    await greedy.until(lambda: events.StreamReset in greedy.events)  # it had not heard of the limit yet
    for client in (nonsense, wordy):
        client.flush()
        await client.rest()
    for _ in range(19):
        good.open("Watch")
    assert [await good.call("Range", key=b"k") for _ in range(30)] == [OK] * 30


async def test_a_request_has_to_arrive_in_time(scene, monkeypatch):
    """With or without its first bytes."""
    monkeypatch.setattr("actors.web.etcd.grpc_api.BODY_TIMEOUT_S", 0.05)
    client = await scene.start()

    for data in (b"", request("Put", key=b"k")[:-1]):
        assert (await client.status(client.open("Put", data)))[0] == 4


async def test_watches_leave_room_for_other_calls(scene, monkeypatch):
    """A call that ends makes room."""
    monkeypatch.setattr(limits, "WAITING_CALLS_MAX", 1)
    monkeypatch.setattr(limits, "CALLS_MAX", 2)
    client = await scene.start()
    first = await client.watch()

    assert await client.status(await client.watch()) == BUSY
    assert await client.call("Put", key=b"k") == OK
    renewals = client.open("LeaseKeepAlive", request("LeaseKeepAlive", ID=1))
    await client.until(lambda: client.data[renewals])
    assert await client.call("Put", key=b"k") == BUSY
    client.h2.reset_stream(first)
    while await client.call("Put", key=b"k") != OK:
        pass


async def test_an_unread_call_ends_alone_while_its_connection_is_in_use(scene, monkeypatch):
    """The client's other calls go on."""
    monkeypatch.setattr("transport.liveness.STALL_S", 1.0)
    monkeypatch.setattr("actors.edge.gateway.admission.memory.STALL_CHECK_S", 0.2)
    client = await scene.start()
    await scene.kv.put("large", bytes(500_000))
    client.open("Range", request("Range", key=b"large"), end=True)

    while events.StreamReset not in client.events:
        assert await client.call("Range", key=b"k") == OK
    assert await client.call("Range", key=b"k") == OK


async def test_an_unfinished_request_keeps_its_room_until_it_is_given_up(scene):
    """The next one waits, and a small one does not."""
    client, large = await scene.start(), request("Put", key=b"k", value=bytes(60_000))
    bodies = scene.node._wiring._admission.memory.budget.bodies
    bodies.small_share = 100_000
    stalled, waiting = client.open("Put", large[:100]), client.open("Put", large, end=True)

    assert await client.call("Range", key=b"k") == OK
    assert bodies.waiting
    client.h2.reset_stream(stalled)
    assert await client.status(waiting) == OK


async def test_silent_connections_are_closed(scene, monkeypatch):
    """One with a call is pinged first."""
    idle, dead = await scene.start(), await scene.connect()
    await (await scene.connect()).call("Range", key=b"k")  # so the two before are accepted
    for module in ("port", "connection"):
        monkeypatch.setattr(f"actors.web.etcd.grpc.{module}.IDLE_S", 0.05)
    mute = await scene.connect()
    dead.open("Watch")
    idle.flush()
    dead.flush()

    assert await mute.rest() == b""
    assert type(idle.h2.receive_data(await idle.rest())[-1]) is events.ConnectionTerminated
    assert type(dead.h2.receive_data(await dead.rest())[-1]) is events.PingReceived


async def test_connections_are_limited_as_those_of_http(scene, monkeypatch):
    """One without a call makes room. One with a call stays."""
    monkeypatch.setattr("actors.web.http.actor.CONNECTIONS_MAX", 1)
    silent = await scene.start()
    await silent.until(lambda: silent.events)
    working = await scene.connect()
    assert await working.call("Range", key=b"k") == OK
    await silent.rest()

    late = await scene.connect()
    late.open("Watch")
    late.open("Watch")
    late.flush()

    assert (await late.rest()).count(b"too many connections") == 2
    assert await working.call("Range", key=b"k") == OK


async def test_a_call_for_a_lock_leaves_the_queue_with_its_client(scene):
    """Its lease is still alive."""
    holder, waiter = await scene.start(), await scene.connect()
    for lease in (1, 2):
        assert await holder.call("LeaseGrant", ID=lease, TTL=600) == OK
    assert await holder.call("Lock", name=b"job", lease=1) == OK
    waiter.open("Lock", request("Lock", name=b"job", lease=2), end=True)
    waiter.flush()
    while await scene.kv.get("job/2") is None:
        pass

    waiter.writer.close()

    while await scene.kv.get("job/2") is not None:
        pass


async def test_a_node_that_stops_sends_its_clients_away(scene):
    """It leaves no task behind in its program."""
    before = asyncio.all_tasks()
    client = await scene.start()
    stream = await client.watch()
    await client.until(lambda: client.data[stream])
    client.flush()

    await scene.node.stop()

    assert b"\0\0\x08\x07" + bytes(5) + stream.to_bytes(4) in await client.rest(), "GOAWAY names the last stream"
    assert asyncio.all_tasks() <= before


async def test_the_listener_may_have_tls(scene, tmp_path):
    """A call can see its client's certificate."""
    pem = tmp_path / "both.pem"
    make = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop -keyout - -addext subjectAltName=IP:{HOST}"
    pem.write_bytes(await asyncio.to_thread(subprocess.check_output, make.split()))
    ours, theirs = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in (ours, theirs):
        context.load_cert_chain(pem)
        context.load_verify_locations(pem)
        context.verify_mode = ssl.CERT_REQUIRED

    async def serve(call):
        await call.read(60_000)
        await call.send(call.connection.transport.get_extra_info("peercert")["subject"][0][0][1].encode())
        call.connection.go_away()

    grpc = partial(GrpcConnection, lambda call: call.start(serve), DecodeThrottle(asyncio.get_running_loop().time))
    listen = asyncio.get_running_loop().create_server
    async with await listen(lambda: ProtocolSniffer(asyncio.Protocol, grpc), HOST, scene.port, ssl=ours):
        client = await scene.connect(ssl=theirs)
        client.open("Put", bytes(60_000), end=True)
        client.flush()

        assert framed(b"shop") in await client.rest()
