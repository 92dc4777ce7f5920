"""The largest frame: with a key and without, whatever is taken arrives, and a byte more is refused where it is sent."""

from __future__ import annotations

import pytest

from tests.unit.transport.links.harness import RawPeer, Server, request, until
from transport import keys
from transport.keys import ClusterKey
from transport.limits import LinkLimits
from transport.wire import OutgoingMessage

FRAME_BYTES_MAX = 10_000
LIMITS = LinkLimits(frame_bytes_max=FRAME_BYTES_MAX)
AROUND = range(FRAME_BYTES_MAX - 200, FRAME_BYTES_MAX)
"""Bodies that are too large with their header, and bodies that are not."""


@pytest.fixture(params=["no key", "key"])
def key(request: pytest.FixtureRequest) -> ClusterKey | None:
    """A cluster's key, or none."""
    return keys.parse(keys.generate().encode(), "generated") if request.param == "key" else None


def sizes(bodies: list[bytes]) -> list[int]:
    """How large they are."""
    return list(map(len, bodies))


async def test_between_servers(key: ClusterKey | None) -> None:
    """CURVE adds to a frame what the receiver's limit counts: one too large for it would cost the connection."""
    async with Server("s1", key=key, limits=LIMITS) as one, Server("s2", key=key, limits=LIMITS) as two:
        one.tell(two)
        await until(lambda: two.frames, "the link is up")
        taken = [size for size in AROUND if one.tell(two, bytes(size))]
        one.tell(two)
        await until(lambda: len(two.frames) > 1 and two.bodies[-1] == b"", "all have arrived")

        assert sizes(two.bodies) == [0, *taken, 0]
        assert taken == list(range(AROUND.start, taken[-1] + 1))
        assert one.dropped("too large to send") == len(AROUND) - len(taken) > 0


async def test_to_a_client(key: ClusterKey | None) -> None:
    """The same for answers, to a client that counts what CURVE adds."""
    triple = (key.server_public, key.client.public, key.client.secret) if key else None
    async with Server(key=key, limits=LIMITS) as server:
        with RawPeer(server.address, key=triple, frame_bytes_max=FRAME_BYTES_MAX) as client:
            client.send(request())
            await until(lambda: server.frames, "the request arrives")
            routing_id = server.frames[0][3]
            assert routing_id is not None

            taken = [
                size for size in AROUND if server.links.reply(routing_id, OutgoingMessage("", "answer", bytes(size)))
            ]
            assert [len((await client.receive())[1]) for _ in taken] == taken
            assert server.dropped("too large to send") == len(AROUND) - len(taken) > 0
