"""Real servers in virtual time keep their target small, and say how far it is behind."""

import asyncio
import time

import pytest

from actors.edge.backups.messages import BackupStatus
from actors.edge.console.views import health_view
from actors.edge.gateway.operations.metrics import backup_samples
from storage.backup.target import Target
from tests.simulation.life.bucket import Fate
from tests.simulation.life.story import refuse, story

pytestmark = pytest.mark.slow


def log_of(world):
    return sorted(name for name in world.bucket.objects if name.startswith("log/"))


async def metric(server, name):
    status = BackupStatus(**(await server.ask("status"))["backups"])
    return backup_samples(status, 0, time.time())[name][0][1]


@story
async def test_every_moment_comes_back_after_merging_thinning_and_a_total_loss(world):
    moments = {}
    for _ in range(2):
        world.lose_all()
        await world.found(1, ship_every=0.2, backup_every=5, backup_keep=1, backup_retain=3600)
        for _ in range(66):
            await world.write("seat", b"%d" % len(moments))
            await asyncio.sleep(0.4)
            moments[time.time()] = dict(world.written)
            await asyncio.sleep(0.01)
    await asyncio.sleep(190)
    assert len(log_of(world)) < 20
    assert len(world.bases) == 4, "the first and the last of each cluster"
    for at, state in moments.items():
        assert await world.at_target(at) == state


@story
async def test_a_lost_segment_brings_a_base_long_before_the_daily_one(world):
    await world.found(1, backup_every=86_400)
    for key in "abc":
        await world.write(key)
        await asyncio.sleep(2)
    del world.bucket.objects[log_of(world)[-2]]
    assert await world.is_shipped_after(65)
    assert len(world.bases) == 2


@story
async def test_refused_deletes_warn_and_fail_no_backup(world):
    delete = Target.delete
    world.patch(Target, "delete", lambda target, *names: refuse() if names else delete(target))
    await world.found(1, backup_every=10, backup_keep=1, backup_retain=0)
    for number in range(25):
        await world.write(f"k{number}")
        await asyncio.sleep(1)
    assert len(world.bases) == 3
    assert "[!]warning: cannot prune old backups" in health_view(await world.leader.ask("health"))
    assert await metric(world.leader, "backup_failing") == 0


@story
async def test_every_server_shows_the_oldest_unshipped_write_across_leaders(world):
    await world.found(backup_every=86_400)
    await asyncio.sleep(5)
    world.bucket.outage = Fate.LOST
    for key in "ab":
        await world.write(key)
        await asyncio.sleep(5)
        await world.change_leader()
        await asyncio.sleep(5)
    for server in world.servers:
        health = await server.ask("health")
        assert health["ready"]
        assert 17 < health["unshipped_s"] < 23
        assert 17 < await metric(server, "backup_unshipped_seconds") < 23
        assert "s have not been shipped" in health_view(health)
    world.bucket.outage = None
    await asyncio.sleep(90)
    for server in world.servers:
        health = await server.ask("health")
        assert (health["warnings"], health["unshipped_s"]) == ([], 0)
        assert "every write is shipped" in health_view(health)


@story
async def test_a_restart_between_daily_bases_does_not_call_backups_missing(world):
    await world.found(1, backup_every=86_400)
    await asyncio.sleep(5)
    world.lose_all()
    await asyncio.sleep(3600)
    server = world.servers[0].host.start()
    await asyncio.sleep(10)
    assert len(world.bases) == 1
    assert await metric(server, "backup_timestamp_seconds") == pytest.approx(time.time(), abs=2)
    assert (await server.ask("status"))["backups"]["current_at"] == pytest.approx(time.time() - 3615, abs=5)
