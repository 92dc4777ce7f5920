"""The memory guard of a real server in virtual time, in a container whose use the story sets."""

import asyncio
import os
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from actors.raft import memory_guard
from actors.raft.actor import RaftActor
from actors.raft.core.messages import Continue, RaftStatusRequest
from storage.kv.messages.protocol import delete, put
from tests.simulation.life.story import story
from transport.system.memory import MemoryUse

MIB = 1 << 20
LIMIT = 140 * MIB


@contextmanager
def container():
    memory = SimpleNamespace(mib=50)
    with mock.patch.multiple(
        memory_guard,
        memory_use=lambda: MemoryUse(memory.mib * MIB, LIMIT),
        memory_limit=lambda: LIMIT,
        anonymous_bytes=lambda: memory.mib * MIB,
    ):
        yield memory


async def status(world):
    await asyncio.sleep(3)
    return (await world.ask("raft", RaftStatusRequest())).to_json()


async def fill(world, memory):
    await world.found(1, backup_to="")
    for number in range(30):
        await world.write(str(number), bytes(100_000))
    memory.mib = 120
    assert (await status(world))["store_full"]


@story
async def test_a_full_store_takes_no_burst_while_its_leader_replays_the_log(world):
    with container() as memory:
        await fill(world, memory)
        world.patch("actors.raft.actor.APPLY_ENTRIES_PER_TURN", 1)
        world.patch(RaftActor, "_go_on", lambda raft: raft.context.after(0.05, Continue()))
        host = world.leader.host
        host.switch_off()
        world.servers = [host.start()]
        await asyncio.gather(*(world.propose(put(f"more {number}", bytes(100_000))) for number in range(20)))
        assert (await status(world))["store_keys"] == len(world.written)


@story
async def test_a_store_is_full_by_its_data_and_deleting_a_tenth_ends_that(world):
    """The process keeps its size throughout."""
    with container():
        await world.found(1, backup_to="")
        count = 0
        while not (await status(world))["store_full"]:
            await world.propose(put(f"row {count}", os.urandom(100_000)))
            count += 1
        for number in range(count // 10):
            await world.propose(delete(f"row {number}"))
        after = await status(world)
        assert not after["store_full"]
        assert 0.88 < after["store_budget_ratio"] < 0.95


@story
async def test_status_shows_the_budget_of_an_empty_store(world):
    with container():
        await world.found(1, backup_to="")
        assert 0 < (await status(world))["store_budget_ratio"] < 0.01
