"""A busy server learns of a connection only after its end, and still has to blame the right callers."""

import asyncio

import pytest

from tests.simulation.life.loops import Time
from transport.links.context import Drops
from transport.links.unread import Connection
from transport.links.wrong_keys import WrongKeys


@pytest.mark.parametrize(
    ("pauses_s", "warnings"),
    [([0.1, 0.2, 100] * 2, 2), ([0.1] * 50, 0), ([1] * 9, 0), ([1.3] * 9, 0), ([5] + [0, 0, 30] * 9, 0)],
    ids=["two commands", "rapid checks", "a check each second", "slower checks", "three balancers"],
)
def test_a_command_is_told_from_health_checks(caplog, pauses_s, warnings):
    async def call():
        loop = asyncio.get_running_loop()
        wrong_keys = WrongKeys(Drops(loop.time), loop, is_secured=True)
        for pause_s in pauses_s:
            wrong_keys.failed(wrong_keys.accepted(Connection(-1, 0)))
            await asyncio.sleep(pause_s)

    with Time(0) as time:
        time.run(call())
    assert caplog.text.count("another key") == warnings


@pytest.mark.parametrize("is_inherited", [True, False])
async def test_a_client_that_inherits_a_descriptor_is_not_blamed(caplog, monkeypatch, is_inherited):
    monkeypatch.setattr("transport.links.wrong_keys.peer_of", lambda _: ("10.0.0.2", 40_000))
    loop = asyncio.get_running_loop()
    drops = Drops(loop.time)
    wrong_keys = WrongKeys(drops, loop, is_secured=True)
    caller = wrong_keys.accepted(Connection(-1, 1))
    caller.has_greeted = True
    wrong_keys.failed(caller)
    if is_inherited:
        wrong_keys.accepted(Connection(-1, 1))
    await asyncio.sleep(0)
    assert drops.counts() == {"handshake failed": 1}
    assert ("10.0.0.2" in caplog.text) != is_inherited
