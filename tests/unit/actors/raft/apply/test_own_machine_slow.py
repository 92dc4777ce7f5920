"""A program's own state machine that takes its time: the server goes on meanwhile, and says what holds it up."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors.raft.apply_loop import APPLY_TURN_S
from actors.raft.core.messages import RaftContinue
from storage.kv.store import KeyValueStore
from tests.unit.actors.raft.actor_harness import House, house
from tests.unit.actors.runtime.virtual_time import story

ENTRIES = 30


@story
async def test_slow_commands_let_others_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """After a restart all of the log is applied again; what is asked meanwhile waits for a few commands."""
    async with house(tmp_path) as built:
        for key in range(ENTRIES):
            built.propose(key)
            await built.pass_time(0.1)
        assert "took" not in caplog.text

        loop, apply = built.stage.loop, KeyValueStore.apply

        def apply_slowly(store: KeyValueStore, command: bytes) -> bytes:
            loop.advance(cost_s)
            return apply(store, command)

        cost_s = APPLY_TURN_S / 2
        monkeypatch.setattr(KeyValueStore, "apply", apply_slowly)
        waits = await restarted(built)
        assert sum(waits) > cost_s * ENTRIES * 0.9
        assert max(waits) < 6 * APPLY_TURN_S < cost_s * ENTRIES / 2

        cost_s = 0.3
        built.propose(ENTRIES)
        await built.pass_time(1.0)
        assert "the state machine took 300 ms for one entry" in caplog.text


@story
async def test_the_event_loop_comes_round_between_slow_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every message brings a turn, as those of many ready sockets do, but only one of these turns applies an entry."""
    async with house(tmp_path) as built:
        for key in range(ENTRIES):
            built.propose(key)
            await built.pass_time(0.1)
        loop, apply, system = built.stage.loop, KeyValueStore.apply, built.stage.system
        events: list[str] = []

        def socket_is_ready() -> None:
            system.scheduler.is_awake = True
            built.stage.tell("raft", RaftContinue())
            system.scheduler.run()

        def apply_slowly(store: KeyValueStore, command: bytes) -> bytes:
            events.append("entry")
            loop.call_later(0.0, events.append, "timer")
            for _ in range(3):
                loop.call_soon(socket_is_ready)
            loop.advance(2 * APPLY_TURN_S)
            return apply(store, command)

        monkeypatch.setattr(KeyValueStore, "apply", apply_slowly)
        await restarted(built)
        await built.pass_time(1.0)
        assert events == ["entry", "timer"] * ENTRIES


async def restarted(built: House) -> list[float]:
    """How long each question took while the log was applied again."""
    waits, before_it = [], len(built._machines)
    built.stage.system.kill("raft", 1)
    while len(built._machines) == before_it or len(built._machines[-1]) < ENTRIES:
        before = built.stage.loop.time()
        await built.status()
        waits.append(built.stage.loop.time() - before)
    return waits


@pytest.fixture(autouse=True)
def never_starved(monkeypatch):
    """On a busy machine, a slow entry would be put down to a lack of processor time."""
    monkeypatch.setattr("actors.runtime.stalls.Starvation.explains", lambda *_: False)
