"""A secured server inside the test, and one small client for each of its four APIs.

All clients have the same methods, and raise `Refusal` with the same words: "unknown", "forbidden", "rate", "in doubt".
"""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from hashlib import sha256
from time import monotonic

import pytest
from aiohttp import ClientConnectionError, ClientSession, TCPConnector
from google.protobuf.json_format import MessageToDict, Parse
from grpclib import GRPCError
from grpclib.client import Channel, StreamStreamMethod
from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded, StreamReset
from h2.settings import SettingCodes

from actors.web.etcd import errors as etcd
from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.methods import METHODS
from quorate import Client, KeyValue, Node, NodeConfig
from storage.kv.messages.protocol import decode_result, lease_of
from tests.etcd.servers import encode
from tests.ports import free_ports
from tests.support.certificates import CA, holding, issue, year
from tests.support.command import run
from tests.support.waiting import DEADLINE_S, PERIOD_S
from transport import keys
from transport.client import errors
from transport.client.local_route import ConnectionPool, NotSentError
from transport.wire import unpack

HOST = "127.0.0.1"


class Refusal(Exception):  # noqa: N818
    """The server has refused or ended a call."""


class Secured:
    """A node with a cluster key and tokens.  Each token's secret is its name."""

    def __init__(self, folder):
        self.folder = folder
        self.stack = AsyncExitStack()
        self.port = free_ports(3)
        self.native, self.http, self.etcd = (f"{HOST}:{self.port + offset}" for offset in range(3))
        self.rights = {}

    async def start(self, **settings):
        """Start the node, and write to it.  `kv` is its store, with all rights."""
        await self.start_unused(**settings)
        await self.kv.put("till", "0")

    async def start_unused(self, **settings):
        """Start the node, without waiting for it to serve."""
        key, tokens = self.folder / "key", self.folder / "tokens"
        keys.save(key, keys.generate())
        self.write_tokens()
        if settings.get("tls_client_names"):
            files = issue(self.folder / "tls")
            settings |= {"tls_cert": files / "cert", "tls_key": files / "key", "tls_client_ca": files / "ca"}
        config = NodeConfig(
            self.folder / "data",
            bind=self.native,
            http=self.http,
            etcd=self.etcd,
            key_file=key,
            http_tokens=tokens,
            **settings,
        )
        self.node = await self.stack.enter_async_context(Node(config))
        self.kv = KeyValue(self.node)

    @property
    def memory(self):
        """The node's budget for its clients."""
        return self.node._wiring._admission.memory

    def write_tokens(self):
        """Write `rights` to the file, without telling the node."""
        entries = [
            f'[[token]]\nname="{name}"\nsha256="{sha256(name.encode()).hexdigest()}"\n'
            f'role="{role}"\nprefixes={json.dumps(prefixes)}\n'
            for name, (role, prefixes) in self.rights.items()
        ]
        (self.folder / "tokens").write_text("".join(entries))

    async def allow(self, name, role, *prefixes):
        """Add a token, or change its rights."""
        self.rights[name] = role, prefixes or ("",)
        self.write_tokens()
        await self.node.reload()

    async def connect(self, adapter, name, role="write", *prefixes):
        """A client of one API, with a token or key file that has these rights."""
        await self.allow(name, role, *prefixes)
        client = adapter(self, name)
        await client.open()
        return client


class ApiAdapter:
    """A client.  `watch` yields None once it is open, and then each new value."""

    def __init__(self, server, name):
        self.server, self.name = server, name
        self.tls = None
        if server.node.tls:
            # It shows a certificate instead of its token.
            self.certificate = CA.issue_cert(name, common_name=name, not_after=year(2060))
            self.tls = holding(self.certificate)

    async def lock_out(self):
        """Do what an operator does to end this client's access."""
        del self.server.rights[self.name]
        self.server.write_tokens()
        await self.server.node.reload()

    async def _send_and_stall(self, address, line, body=b""):
        _, writer = await asyncio.open_connection(*address.split(":"))
        self.server.stack.callback(writer.close)
        writer.transport.pause_reading()
        head = f"{line} HTTP/1.0\r\nAuthorization: Bearer {self.name}\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body)

    async def _session(self, address):
        if self.tls:
            session = ClientSession(f"https://{address}", connector=TCPConnector(ssl=self.tls))
        else:
            session = ClientSession(
                f"http://{address}", headers={"Authorization": f"Bearer {self.name}"}, read_bufsize=1 << 19
            )
        return await self.server.stack.enter_async_context(session)


class Native(ApiAdapter):
    """Quorate's own port."""

    async def open(self):
        text = keys.limited_client(keys.load(self.server.folder / "key"), *self.server.rights[self.name])
        client = Client(self.server.native, key=keys.parse(text.encode(), self.name), timeout_s=DEADLINE_S)
        self.client = await self.server.stack.enter_async_context(client)

    async def lock_out(self):
        old, new = (str(self.server.folder / name) for name in ("key", "new"))
        keys.save(new, keys.generate())
        for step in ((new, "--key", old), ("--finish", "--key", new)):
            done = await asyncio.to_thread(run, "keys", "rotate", *step, "--address", self.server.native)
            assert done.code == 0, done

    async def put(self, key, value, lease=0):
        with self.refusals():
            await self.client.kv.put(key, value, lease=lease)

    async def grant(self):
        with self.refusals():
            return await self.client.kv.grant(600)

    async def lease(self, verb, lease):
        with self.refusals():
            if verb != "show":
                await getattr(self.client.kv, verb)(lease)
            elif getattr(decode_result(await self.client.read(lease_of(lease))), "is_denied", False):
                raise Refusal("forbidden")

    async def get(self, key):
        with self.refusals():
            return (await self.client.kv.get(key)).value

    async def watch(self, key):
        with self.refusals():
            updates = await self.client.kv.watch(key)
            yield None
            async for update in updates:
                yield update.changes[0].value

    async def lock(self, name):
        with self.refusals():
            async with self.client.lock(name):
                pass

    @contextmanager
    def refusals(self):
        try:
            yield
        except errors.TurnedAway as error:
            raise Refusal("unknown") from error
        except errors.Refused as error:
            raise Refusal("forbidden") from error


class Local(Native):
    """The local socket.  It carries all requests here, and only the server closes it."""

    async def open(self):
        await super().open()
        while not self.client._local.is_ready(lambda ask: ask()):  # noqa: ASYNC110
            await asyncio.sleep(PERIOD_S)
        self.pool = ConnectionPool(self.client._local._pool._ticket)
        self.server.stack.callback(self.pool.close)
        self.client._calls.send = self.send

    def send(self, _address, frame):
        async def ask():
            with suppress(NotSentError):
                answer = await asyncio.to_thread(self.pool.ask, unpack(frame)[1], monotonic() + DEADLINE_S)
                self.client._calls.answered(monotonic(), answer)

        return self.client._spawn(ask())

    async def lock_out(self):
        await super().lock_out()
        for pool in (self.pool, ConnectionPool(self.pool._ticket)):
            with pytest.raises(NotSentError):
                await asyncio.to_thread(pool.ask, b"", monotonic() + DEADLINE_S)


class Http(ApiAdapter):
    """The HTTP API."""

    async def open(self):
        self.session = await self._session(self.server.http)

    async def list_without_reading(self, prefix):
        await self._send_and_stall(self.server.http, f"GET /v1/kv?prefix={prefix}")

    @asynccontextmanager
    async def request(self, method, path, body=None):
        async with self.session.request(method, path, data=body) as response:
            if not response.ok:
                words = {401: "unknown", 403: "forbidden", 429: "rate", 504: "in doubt"}
                raise Refusal(words.get(response.status) or await response.text())
            yield response

    async def call(self, method, path, body=None):
        async with self.request(method, path, body) as response:
            return await response.json()

    async def put(self, key, value, lease=0):
        await self.call("PUT", f"/v1/kv/{key}" + f"?lease={lease}" * bool(lease), value)

    async def grant(self):
        return (await self.call("POST", "/v1/leases?ttl=600"))["lease"]

    async def lease(self, verb, lease):
        await self.call({"show": "GET", "renew": "PUT", "revoke": "DELETE"}[verb], f"/v1/leases/{lease}")

    async def get(self, key):
        return (await self.call("GET", f"/v1/kv/{key}"))["value"].encode()

    async def watch(self, key):
        async with self.request("GET", f"/v1/watch?key={key}") as response:
            yield None
            async for line in response.content:
                if line.startswith(b"data:"):
                    for change in json.loads(line[5:]).get("changes", ()):
                        yield change["value"].encode()
        # Like a browser, it learns why the stream has ended when it connects again.
        async with self.request("GET", f"/v1/watch?key={key}"):
            pass


class Etcd(ApiAdapter):
    """etcd's API.  Requests and answers are dictionaries, spelled as in its JSON."""

    async def call(self, path, **request):
        (answer,) = [answer async for answer in self.stream(path, **request)]
        return answer

    async def put(self, key, value, lease=0):
        await self.call("kv/put", key=key.encode(), value=value, lease=lease)

    async def grant(self):
        return int((await self.call("lease/grant", TTL=600))["ID"])

    async def lease(self, verb, lease):
        await self.call("lease/" + {"show": "timetolive", "renew": "keepalive", "revoke": "revoke"}[verb], ID=lease)

    async def get(self, key):
        return b64decode((await self.call("kv/range", key=key.encode()))["kvs"][0]["value"])

    async def watch(self, key):
        async with aclosing(self.stream("watch", create_request={"key": key.encode()})) as answers:
            async for answer in answers:
                if answer.get("canceled"):
                    raise self.refusal(answer["cancel_reason"].rpartition("= ")[2])
                yield None if answer.get("created") else b64decode(answer["events"][0]["kv"]["value"])

    async def lock(self, name):
        await self.call("lock/lock", name=f"lock/{name}".encode())

    def result_of(self, line):
        answer = json.loads(line)
        if "error" in answer:
            raise self.refusal(answer.get("message") or answer["error"]["message"])
        return answer.get("result", answer)

    def refusal(self, message):
        words = {
            etcd.BAD_TOKEN[1]: "unknown",
            etcd.DENIED[1]: "forbidden",
            etcd.TOO_MANY_REQUESTS[1]: "rate",
            etcd.TIMED_OUT[1]: "in doubt",
        }
        return Refusal(words.get(message, message))


class Json(Etcd):
    """etcd's API as JSON."""

    async def open(self):
        self.session = await self._session(self.server.etcd)

    async def list_without_reading(self, prefix):
        span = {"key": prefix.encode(), "range_end": prefix.encode() + b"~"}
        await self._send_and_stall(self.server.etcd, "POST /v3/kv/range", encode(span))

    async def stream(self, path, **request):
        async with self.session.post(f"/v3/{path}", data=encode(request)) as response:
            async for line in response.content:
                yield self.result_of(line)


class Grpc(Etcd):
    """etcd's API as gRPC."""

    async def open(self):
        self.channel = await self.server.stack.enter_async_context(Channel(HOST, self.server.port + 2, ssl=self.tls))

    async def list_without_reading(self, prefix):
        route = "/etcdserverpb.KV/Range"
        asked, answered = messages_of(route)
        call = (
            await StreamStreamMethod(self.channel, route, asked, answered)
            .open(metadata={} if self.tls else {"token": self.name})
            .__aenter__()
        )
        await call.send_message(asked(key=prefix.encode(), range_end=prefix.encode() + b"~"), end=True)

    async def stream(self, path, **request):
        route = next(method.route for method in METHODS if method.path == path)
        asked, answered = messages_of(route)
        method = StreamStreamMethod(self.channel, route, asked, answered)
        try:
            async with method.open(metadata={} if self.tls else {"token": self.name}) as call:
                await call.send_message(Parse(encode(request), asked()), end=True)
                async for answer in call:
                    yield MessageToDict(answer, preserving_proto_field_name=True)
        except GRPCError as error:
            raise self.refusal(error.message) from None


class JsonHttp2(Etcd):
    """etcd's API as JSON over HTTP/2, with a connection for each call."""

    async def open(self):
        pass

    async def _post(self, path, request):
        """Yields the bytes of the response."""
        reader, writer = await asyncio.open_connection(HOST, self.server.port + 2, ssl=self.tls)
        h2, body = H2Connection(), encode(request)
        headers = {":method": "POST", ":scheme": "http", ":authority": HOST, ":path": f"/v3/{path}"}
        h2.initiate_connection()
        # As with the other clients, an event arrives before the test asks for it.
        h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1 << 20})
        h2.increment_flow_control_window(1 << 20)
        h2.send_headers(1, (headers | ({} if self.tls else {"authorization": self.name})).items())
        try:
            while True:
                while body and (room := min(h2.local_flow_control_window(1), h2.max_outbound_frame_size)):
                    h2.send_data(1, body[:room], end_stream=len(body) <= room)
                    body = body[room:]
                writer.write(h2.data_to_send())
                if not (data := await reader.read(1 << 16)):
                    raise ClientConnectionError
                for event in h2.receive_data(data):
                    if isinstance(event, DataReceived):
                        yield event.data
                        h2.acknowledge_received_data(event.flow_controlled_length, 1)
                    elif isinstance(event, StreamEnded):
                        return
                    elif isinstance(event, StreamReset):
                        raise ClientConnectionError
        except ConnectionError as error:
            raise ClientConnectionError from error
        finally:
            writer.transport.abort()

    async def list_without_reading(self, prefix):
        parts = self._post("kv/range", {"key": prefix.encode(), "range_end": prefix.encode() + b"~"})
        self.server.stack.push_async_callback(parts.aclose)
        first = asyncio.ensure_future(anext(parts))
        self.server.stack.push_async_callback(asyncio.wait, [first])
        self.server.stack.callback(first.cancel)

    async def stream(self, path, **request):
        text = b""
        async with aclosing(self._post(path, request)) as parts:
            async for part in parts:
                *lines, text = (text + part).split(b"\n")
                for line in lines:
                    yield self.result_of(line)
        if text:
            yield self.result_of(text)


WITH_TOKENS = (Http, Json, JsonHttp2, Grpc)
ADAPTERS = (Native, *WITH_TOKENS)
