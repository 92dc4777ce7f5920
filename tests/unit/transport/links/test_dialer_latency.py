"""A server far away: a handshake takes four round trips, and is not cut off in the midst of them."""

from __future__ import annotations

import time

import pytest

from tests.support.slow_way import slow_way
from tests.unit.transport.links.harness import Server, until
from transport import keys

ONE_WAY_S = 0.3
HANDSHAKE_S = 8 * ONE_WAY_S


@pytest.mark.slow
@pytest.mark.parametrize("is_heard", [False, True], ids=["silent", "heard"])
async def test_a_handshake_with_a_server_far_away_comes_to_its_end(is_heard: bool) -> None:
    """An attempt that is cut off costs its whole time, and writes wait for a new leader's links.

    is_heard: the server there speaks all the while, as followers do.
    """
    key = keys.parse(keys.generate().encode(), "generated")
    async with Server("s2", key=key) as two, slow_way(two.address) as way, Server(key=key) as one:
        way.pause_s = ONE_WAY_S
        began = time.monotonic()
        one.tell(way.address)
        await until(lambda: is_up(one, way.address, is_heard=is_heard), "the link is up")

        assert time.monotonic() - began < 2.5 * HANDSHAKE_S


def is_up(server: Server, address: str, *, is_heard: bool) -> bool:
    """Whether the server has a link to this address; it may hear a frame from there just now."""
    if is_heard:
        server.links._dialer.heard(address)
    return bool(server.link(address)["state"] == "up")
