"""The leader notices a target that does not restore, says so, and repairs it: real servers in virtual time."""

import asyncio
import io

import pytest

from actors.config import OWNERSHIP_S
from actors.edge.backups.lease import NAME, decode
from actors.edge.backups.restorable import why_not_restorable
from actors.edge.gateway.operations.reports import with_backups
from storage.backup.retention import DAY_S
from storage.backup.target import Target
from tests.simulation.life.story import refuse, story
from tests.support.memory_target import MemoryTarget

SHORT_ROUND_S = 3


async def found_with_short_rounds(world):
    for name in "ROUND_S", "IDLE_ROUND_S", "FIRST_ROUND_S":
        world.patch(f"actors.edge.backups.compaction.{name}", SHORT_ROUND_S)
    await world.found(1, backup_every=DAY_S)
    await write_segments(world)


async def write_segments(world):
    for _ in range(3):
        await world.write(f"key {len(world.written)}")
        await asyncio.sleep(2)


async def why_not(world, state=None):
    return await why_not_restorable(world.bucket.sound_target(), io.BytesIO, state)


async def check_repair(world, reason, rounds=2):
    """The warning stays while no base can be stored, and ends with the one base that is."""
    upload, bases = Target.upload, {*world.bases}
    world.patch(Target, "upload", refuse)
    await asyncio.sleep(rounds * SHORT_ROUND_S)
    warnings = with_backups({"warnings": []}, await world.status(), 1)["warnings"]
    assert any("cannot be restored" in one and reason in one for one in warnings), warnings
    world.patch(Target, "upload", upload)
    assert await world.is_shipped_after(20)
    assert not await why_not(world)
    assert "cannot be restored" not in (await world.status()).upkeep_error
    assert len({*world.bases} - bases) == 1


@story
async def test_an_idle_store_gets_a_new_base_each_time_that_its_base_is_deleted(world):
    await found_with_short_rounds(world)
    for _ in range(2):
        del world.bucket.objects[world.bases[-1]]
        assert "is missing" in await why_not(world)
        await check_repair(world, ".backup, is missing")


@story
async def test_a_base_that_is_cut_off_is_replaced(world):
    await found_with_short_rounds(world)
    name = world.bases[-1]
    world.bucket.objects[name] = world.bucket.objects[name][:-5]
    await check_repair(world, name)


@story
async def test_the_daily_rehearsal_finds_a_base_that_is_listed_and_cannot_be_read(world):
    world.patch("actors.edge.backups.compaction.DAY_S", 10)
    await found_with_short_rounds(world)
    archived, download = world.bases[-1], MemoryTarget._download

    def unless_archived(target, call, name):
        if name == archived:
            raise OSError("InvalidObjectState")
        return download(target, call, name)

    world.patch(MemoryTarget, "_download", unless_archived)
    await check_repair(world, "InvalidObjectState", rounds=5)


@story
async def test_a_missing_segment_is_repaired_in_the_middle_and_at_the_end(world):
    await found_with_short_rounds(world)
    for place in -2, -1:
        await write_segments(world)
        name = sorted(name for name in world.bucket.objects if name.startswith("log/"))[place]
        del world.bucket.objects[name]
        await check_repair(world, f"{name} is missing")


async def lose_the_base(world):
    """Returns the server once it knows of the loss.  Uploads fail, and a stop has no time to spare for one."""
    await found_with_short_rounds(world)
    world.patch("actors.edge.backups.final.BACKUP_BYTES_PER_S", 0)
    world.patch(Target, "upload", refuse)
    del world.bucket.objects[world.bases[-1]]
    await asyncio.sleep(2 * SHORT_ROUND_S)
    assert (await world.status()).unrestorable
    return world.leader


@story
async def test_a_stop_replaces_a_base_that_is_known_to_be_lost(world):
    upload = Target.upload
    server = await lose_the_base(world)
    server.stop()
    await asyncio.sleep(2)
    world.patch(Target, "upload", upload)
    await asyncio.sleep(8)
    assert server.exit_code == 0
    assert not await why_not(world)


@story
async def test_a_stop_that_cannot_replace_a_lost_base_fails_and_keeps_the_lease(world):
    server = await lose_the_base(world)
    server.stop()
    await asyncio.sleep(10)
    assert server.exit_code == 74
    assert not decode(world.bucket.objects[NAME], "").released


@story
async def test_a_state_is_restorable_once_it_is_shipped(world):
    await world.found(1)
    await asyncio.sleep(2)
    revision = await world.write("last")
    await asyncio.sleep(2)
    cluster_id = decode(world.bucket.objects[NAME], "").cluster_id
    assert not await why_not(world, (cluster_id, revision))
    assert "has only reached revision" in await why_not(world, (cluster_id, revision + 1))
    assert "belongs to another cluster" in await why_not(world, ("other", revision))


@pytest.mark.long
@story
async def test_an_idle_hour_takes_under_800_requests(world):
    """With the default settings, and the renewals of the profiles `lan` and `wan`."""
    world.patch("actors.edge.backups.ownership_actor.OWNERSHIP_S", {"local": OWNERSHIP_S["lan"]})
    await world.found(1)
    await asyncio.sleep(10)
    before = world.bucket.fates.total()
    await asyncio.sleep(3600)
    requests = world.bucket.fates.total() - before
    print(f"{requests} requests")
    assert 700 < requests < 800
