"""Waits, watches and alarms end with their cause: stories of real servers in virtual time."""

import asyncio

import pytest

from actors.config import RAFT_TIMING
from actors.edge.backups.lease import NAME
from actors.edge.backups.lease_messages import OwnershipStatus
from actors.edge.gateway.data.messages import LocalRequest
from actors.gossip.config import GossipConfig
from storage.kv.messages.protocol import watch
from tests.simulation.life.bucket import Fate
from tests.simulation.life.service import until
from tests.simulation.life.story import Story, story
from transport.protocol import Code, encode_payload


async def watched(server, wait_s=60):
    """The answer to a watch of a key that never changes.  Each port gets its changes by this request."""
    request = LocalRequest(0, "watch", encode_payload(watch("quiet", 0, is_prefix=False)), wait_s * 1000)
    return await server.call(lambda node: node.system.ref("gateway").ask(request, timeout_s=90), 90)


async def complaints(server):
    health = await server.ask("health")
    return [*health["alarms"], *health["warnings"]]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("apart_s", [0.0, 0.4, -0.4])
def test_a_stop_right_after_the_leaders_death_is_quick_and_clean(apart_s, monkeypatch):
    """The dead leader acknowledges no leave, and the next one does not stay for long."""
    monkeypatch.setattr("tests.simulation.life.stand_ins.GOSSIP", GossipConfig())
    monkeypatch.setattr("tests.simulation.life.stand_ins.RAFT", RAFT_TIMING["lan"])
    world = Story()

    async def run():
        await world.found(leave_on_stop=True)
        await asyncio.sleep(3)
        world.dns_hangs = True
        world.servers.remove(dead := world.leader)
        dead.host.switch_off()
        await world.write("last")
        began = world.now
        for server in world.servers:
            delay_s = apart_s if server is world.leader else -apart_s
            world.time.loop.call_later(max(0.0, delay_s), server.stop)
        await until(lambda: not any(server.host.process for server in world.servers))
        assert [server.exit_code for server in world.servers] == [0, 0]
        assert world.now - began < 4
        assert await world.at_target() == world.written

    world.run(run)


@story
async def test_a_replaced_server_ends_its_watches_until_it_serves_again(world):
    await world.found(1)
    assert await world.is_shipped_after(3)
    old = world.leader
    old.host.reaches_bucket = False
    watching = asyncio.create_task(watched(old))
    world.servers = [world.add_host("app0", peers=()).start()]
    await world.write("seat")
    assert not watching.done()

    old.host.reaches_bucket = True
    for answer in await watching, await watched(old):
        assert answer.code == Code.NO_LEADER
        assert "replaced" in answer.message

    await until(lambda: old.raft.state.configuration.seal)
    await asyncio.sleep(1)
    old.kill()
    old.host.reaches_bucket = False
    old = old.host.start()
    await asyncio.sleep(2)
    assert (await watched(old, 3)).code == Code.OK, "a short seal ends no watch"
    assert (await watched(old)).code == Code.NO_LEADER

    world.lose_all()
    await asyncio.sleep(1)
    await world.bucket.sound_target().delete(NAME)
    old.host.reaches_bucket, world.servers = True, [old]
    await world.write("again")
    await asyncio.sleep(1)
    assert (await watched(old, 1)).code == Code.OK


@story
async def test_all_alarms_end_soon_after_a_long_outage(world):
    await world.found(1, backup_every=40)
    assert await world.is_shipped_after(3)
    await asyncio.sleep(5)
    await world.write("seat")
    assert await world.is_shipped_after(2)
    world.bucket.outage = Fate.REFUSED
    await asyncio.sleep(65)
    status = await world.status()
    assert status.error
    assert status.upkeep_error
    world.bucket.outage = None
    await asyncio.sleep(5)
    assert not await complaints(world.leader)


@story
async def test_a_follower_drops_a_former_leaders_alarm_of_which_the_new_one_has_not_heard(world):
    await world.found()
    await asyncio.sleep(15)
    follower = next(one for one in world.servers if one is not world.leader)

    async def hear(node):
        node.system.ref("mark").tell(OwnershipStatus("ExpiredToken"))
        return await node.health()

    assert "ExpiredToken" in str(await follower.call(hear))
    await asyncio.sleep(2)
    assert not await complaints(follower)
