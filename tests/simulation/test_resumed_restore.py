"""A large restore takes minutes, so the founders' next leader goes on where the last one stopped."""

import asyncio
from collections import Counter

import pytest

from actors.edge.backups import founding
from storage.backup.staging import BuildUpload, CommitUpload, UploadPart
from storage.kv.messages.keys import ALL_KEYS
from storage.kv.state.stored_values import value_of
from tests.simulation.life.service import until
from tests.simulation.life.steps import come_back, lose, serve, start
from tests.simulation.life.story import Story

pytestmark = pytest.mark.slow

INSTANCE = "replicated/shop/default/"
STEPS = pytest.mark.parametrize(
    "stop_after", [(UploadPart, 3), (BuildUpload, 2), (CommitUpload, 1)], ids=["parts", "build", "commit"]
)


async def interrupt(world, patch, stop_after, meanwhile=lambda: None):
    """Kill the founders' leader after a step, and start it again. Returns how often each kind of step was applied."""
    taken, take_step = Counter(), founding._take_step

    async def take_or_hang(raft, term, step):
        answer = await take_step(raft, term, step)
        taken[type(step)] += 1
        if (type(step), taken[type(step)]) == stop_after:
            await asyncio.Future()
        return answer

    patch.setattr("storage.backup.upload.PART_KEYS_MAX", 1)
    patch.setattr("storage.kv.state.indexes.STEP_ROWS_MAX", 1)
    patch.setattr(founding, "_take_step", take_or_hang)
    lose(world, world.servers)
    world.servers = start(world)
    assert await until(lambda: taken[stop_after[0]] == stop_after[1], 60)
    leader = world.leader
    leader.kill()
    meanwhile()
    await come_back(world, [one.host.start() if one is leader else one for one in world.servers])
    for server in world.servers:
        keys = server.node.system._cells["raft"]._life.actor._applier.keyspace()
        assert {key.decode(): value_of(record) for key, record in keys.stored_values.pairs(*ALL_KEYS)} == world.written
        assert keys.indexes.size
    return taken


async def fill(world):
    await serve(world)
    await world.write(f"{INSTANCE}~index/orders/e2f49e26fd9a95b6", b'[["ref","plain",null]]')
    for number in range(8):
        await world.write(f"{INSTANCE}orders/{number}", b'{"ref":%d}' % number)
    assert await world.is_shipped_after(3)


@STEPS
def test_the_next_leader_repeats_no_step(monkeypatch, stop_after):
    async def story():
        await fill(world)
        taken = await interrupt(world, monkeypatch, stop_after)
        assert (taken[UploadPart], taken[BuildUpload], taken[CommitUpload]) == (10, 17, 1)

    world = Story()
    world.run(story)


@STEPS
def test_the_next_leader_begins_again_if_the_target_has_changed(monkeypatch, stop_after):
    async def story():
        await fill(world)
        objects, known = world.bucket.objects, dict(world.bucket.objects)
        await world.write("first of app0", b"y")
        assert await world.is_shipped_after(3)
        late = {name: objects.pop(name) for name in objects.keys() - known.keys()}
        objects.update(known)
        taken = await interrupt(world, monkeypatch, stop_after, lambda: objects.update(late))
        assert taken[UploadPart] > 10

    world = Story()
    world.run(story)
