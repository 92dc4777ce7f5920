"""Long waits show in `status` and `health` while they last."""

import asyncio
from unittest.mock import patch

import pytest

from actors.edge.backups import founding
from actors.raft.apply_loop import ApplyLoop
from storage.kv.state.indexes import Indexes
from tests.simulation.life.service import until
from tests.simulation.life.steps import AUTO, come_back, copies, lose, serve, start
from tests.simulation.life.story import story

pytestmark = pytest.mark.slow

INSTANCE = "replicated/shop/default/"


async def progress(server, op="health"):
    return (await server.ask(op) or {}).get("progress", [])


async def first_estimate(server, words):
    for _ in range(120):
        await asyncio.sleep(0.5)
        for one in await progress(server):
            if words in one["what"] and one["left_s"]:
                return one
    raise AssertionError(f"there is no estimate for {words!r}")


async def fill(world):
    for number in range(20):
        await world.write(f"{INSTANCE}orders/{number}", b'{"ref":%d}' % number)


@story
async def test_a_recovery_shows_its_wait_and_then_every_founder_shows_the_restore(world):
    take_step = founding._take_step

    async def take_slowly(*arguments):
        await asyncio.sleep(0.5)
        return await take_step(*arguments)

    *lost, survivor = await serve(world, **AUTO)
    await fill(world)
    lose(world, lost)
    servers = [survivor, *start(world, 2, **AUTO)]
    with patch("storage.backup.upload.PART_KEYS_MAX", 1), patch.object(founding, "_take_step", take_slowly):
        wait = await first_estimate(survivor, "--auto-recover")
        await asyncio.sleep(wait["left_s"] - 2)
        assert not copies(survivor)
        assert await until(lambda: copies(survivor), 6)
        for server in servers:
            assert 5 <= (await first_estimate(server, "loading the data"))["left_s"] <= 11
        await come_back(world, servers)
    assert [await progress(server, "status") for server in servers] == [[]] * 3


@story
async def test_an_index_build_shows_how_many_rows_it_has_passed(world):
    *_, follower = await serve(world)
    await fill(world)
    with patch("storage.kv.state.indexes.AT_ONCE_ROWS", 5), patch.object(Indexes, "step"):
        await world.write(f"{INSTANCE}~index/orders/e2f49e26fd9a95b6", b'[["ref","plain",null]]')
        await asyncio.sleep(0.5)
        assert await progress(follower, "status") == [{"what": "building indexes", "percent": 25, "left_s": None}]
        assert (await follower.ask("health"))["ready"]
    await asyncio.sleep(1)
    assert not await progress(follower)


@story
async def test_a_starting_server_shows_its_replay(world):
    *others, server = await serve(world)
    await fill(world)
    server.kill()
    with patch.object(ApplyLoop, "is_on_break", new=True):  # The new server applies nothing meanwhile.
        server = server.host.start()
        await asyncio.sleep(3)
        assert [one["what"] for one in await progress(server)] == ["replaying the log"]
    await come_back(world, [*others, server])
    assert not await progress(server)


@story
async def test_an_empty_server_has_nothing_to_replay(world):
    [server] = start(world, 1)
    for _ in range(10):
        await asyncio.sleep(0.2)
        assert not await progress(server)
