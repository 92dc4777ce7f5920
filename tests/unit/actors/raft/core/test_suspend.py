"""A machine that slept: what its server says of itself afterwards, and what becomes of the leases that it keeps."""

from __future__ import annotations

from pathlib import Path

from actors.raft.core.messages import Heartbeat, Propose, Read
from storage.kv.messages.protocol import Leased, decode_result, get, grant, renew
from tests.unit.actors.raft.actor_harness import ELECTION_S, house
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.storage.disk.fakes import FULL
from transport.protocol import STALE

HOUR_S = 3600.0


@story
async def test_a_stale_read_is_as_old_as_it_is(tmp_path: Path) -> None:
    """Others may have written for an hour; what the leader said before that is no news when it is read later."""
    async with house(tmp_path) as built:

        async def age_s() -> float:
            built.stage.tell("raft", Read([(1, get("k"), STALE)]))
            await built.pass_time(0.01)
            return built.heard[-1].age_ms / 1000

        built.hear("other", Heartbeat(7, 1, 0))
        assert await age_s() < ELECTION_S

        built.stage.slept_s = HOUR_S
        built.hear("other", Heartbeat(7, 2, 0))
        assert HOUR_S <= await age_s() < HOUR_S + ELECTION_S

        await built.pass_time(ELECTION_S)
        built.hear("other", Heartbeat(7, 3, 0))
        assert await age_s() < ELECTION_S


@story
async def test_a_server_with_a_full_disk_forgets_a_sleep_too(tmp_path: Path) -> None:
    """It has no timer of Raft's that would notice the sleep soon: a read long after it must not count it."""
    async with house(tmp_path) as built:
        built.disk.refuse(FULL)
        built.hear("other", Heartbeat(7, 1, 0))
        await built.pass_time(1.0)
        assert (await built.status())["storage_error"]

        built.stage.slept_s = HOUR_S
        await built.pass_time(2 * ELECTION_S)
        built.hear("other", Heartbeat(7, 2, 0))
        built.stage.tell("raft", Read([(1, get("k"), STALE)]))
        await built.pass_time(0.01)

        assert built.heard[-1].age_ms / 1000 < ELECTION_S


@story
async def test_a_lease_outlives_the_sleep_of_all_servers(tmp_path: Path) -> None:
    """Its holder could renew it as little as in an election, and can now."""
    async with house(tmp_path) as built:
        built.stage.tell("raft", Propose([(1, grant(5_000))]))
        await built.pass_time(0.1)
        built.stage.slept_s = HOUR_S
        await built.pass_time(1.0)
        built.stage.tell("raft", Propose([(2, renew(1))]))
        await built.pass_time(0.1)

        assert decode_result(built.results[2]) == Leased(1, 5_000, 5_000, 0)
