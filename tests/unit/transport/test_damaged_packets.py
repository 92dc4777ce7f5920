"""With a key, a damaged packet costs one connection, whatever the kind of connection and the direction."""

import asyncio
from contextlib import suppress

import pytest

from quorate import Client
from tests.unit.transport.client.fakes import FakeServer, Script
from tests.unit.transport.links.harness import Server, port_of, until
from transport import keys
from transport.client.errors import Unreachable
from transport.client.one_server import OneServerClient
from transport.keys import Ring, RotationStage
from transport.limits import LinkLimits
from transport.protocol import Code, Response, encode_payload
from transport.wire import OutgoingMessage, encode_body, kind_of

LIMITS = LinkLimits(ack_frames=1, hold_s=0.2, heartbeat_ms=600_000, window_stall_s=600)
"""Every frame is answered, and no timeout ends a connection that is stuck."""
BODY = bytes(range(256))

both_directions = pytest.mark.parametrize("direction", ["to the server", "from the server"])


def new_key():
    return keys.parse(keys.generate().encode(), "generated")


class Network:
    """A TCP relay to a server, which can change one byte."""

    def __init__(self, target):
        self.handshakes = 0
        self.has_damaged = False
        self._port = port_of(target)
        self._direction, self._command = "", b""
        self._writers = []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for writer in self._writers:
            writer.transport.abort()
        await self._server.wait_closed()

    def damage(self, direction, command=b"MESSAGE"):
        """Damage the next packet that carries this command of CURVE."""
        self._direction, self._command = direction, command

    async def _serve(self, reader, writer):
        self._writers.append(writer)
        answers, requests = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers.append(requests)
        await asyncio.gather(
            self._carry(reader, requests, "to the server"), self._carry(answers, writer, "from the server")
        )

    async def _carry(self, reader, writer, direction):
        with suppress(ConnectionError):
            while packet := bytearray(await reader.read(65_536)):
                self.handshakes += b"\x05READY" in packet
                if direction == self._direction and self._command in packet and not self.has_damaged:
                    self.has_damaged = True
                    packet[-1] ^= 1
                    # libzmq overwrites errno only if the monitor has had no event for about a millisecond.
                    await asyncio.sleep(0.01)
                writer.write(packet)
        writer.close()


@both_directions
@pytest.mark.parametrize("urgent", [True, False], ids=["urgent", "bulk"])
@pytest.mark.parametrize("is_rotating", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["one key", "two"])
async def test_a_link_between_servers_is_replaced(direction, urgent, is_rotating):
    ring = Ring(new_key(), new_key(), RotationStage.INSTALLED) if is_rotating else Ring(new_key())
    async with (
        Server("s1", ring=ring, limits=LIMITS) as one,
        Server("s2", ring=ring, limits=LIMITS) as two,
        Network(two.address) as network,
    ):

        def tell(body):
            return one.tell(network.address, body, urgent=urgent)

        await until(lambda: tell(BODY) and two.frames, "the link is up")
        before = network.handshakes

        network.damage(direction)

        await until(lambda: tell(BODY) and network.handshakes > before, "there is a new connection")
        await until(lambda: tell(b"later") and b"later" in two.bodies, "frames arrive again")
        assert {*two.bodies} == {BODY, b"later"}
        assert not one.dead
        assert not one.links._dialer._on_spare
        assert not two.dropped("handshake failed")


@both_directions
async def test_an_applications_write_is_applied_once(direction):
    key = new_key()
    with FakeServer(Script(), key=key) as server:
        async with Network(server.address) as network, Client(network.address, key=key, timeout_s=20) as client:
            assert await client.kv.put("a", "first") == 1

            network.damage(direction)

            assert await client.kv.put("a", BODY) == 2
            assert (await client.kv.get("a")).value == BODY
            assert network.handshakes == 2


async def ask(client, server):
    """Have the command line's client ask a real listener, and answer its request if that arrives."""
    call = asyncio.create_task(asyncio.to_thread(client.call, "status"))
    await until(lambda: server.frames or call.done(), "the request arrives or fails")
    if server.frames:
        header, _, _, routing_id = server.frames.pop()
        answer = Response(header.ask, Code.OK, encode_payload("here"))
        server.links.reply(routing_id, OutgoingMessage("", kind_of(answer), encode_body(answer), ask=-header.ask))
    return await call


@both_directions
async def test_a_command_learns_that_its_connection_broke(direction):
    key = new_key()
    async with Server(key=key) as server, Network(server.address) as network:
        with OneServerClient(network.address, key=key, timeout_s=10) as client:
            assert await ask(client, server) == "here"

            network.damage(direction)

            with pytest.raises(Unreachable, match="the connection broke"):
                await ask(client, server)
            assert await ask(client, server) == "here"
        assert not server.dropped("handshake failed")


@pytest.mark.parametrize("command", [b"HELLO", b"WELCOME", b"INITIATE", b"READY"])
async def test_a_command_does_not_mistake_a_damaged_handshake_for_a_wrong_key(command):
    key = new_key()
    async with Server(key=key) as server, Network(server.address) as network:
        network.damage("to the server" if command in (b"HELLO", b"INITIATE") else "from the server", command)
        with OneServerClient(network.address, key=key, timeout_s=10) as client:
            assert await ask(client, server) == "here"
        assert network.has_damaged
