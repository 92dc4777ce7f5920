"""The target has every write within a second: stories of real servers in virtual time."""

import asyncio
import tempfile
import time
from math import inf
from unittest import mock

import pytest
from attrs import evolve

from actors.edge.backups.lease import NAME
from actors.edge.backups.messages import BackUp, BackupStatusRequest, ShipTail
from actors.raft.apply_loop import ApplyLoop
from actors.raft.core.messages import RaftContinue, TransferLeadership
from storage.backup.replay import fetched
from storage.backup.target import Target
from storage.backup.timeline import Timeline
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import PutMany, decode_result, encode, put
from tests.simulation.life.bucket import Fate
from tests.simulation.life.story import refuse, story


@story
async def test_writes_outlast_total_losses_in_a_row_without_any_base(world):
    world.patch(Target, "upload", refuse)
    for _ in range(3):
        await world.found(1)
        assert await world.is_shipped_after(1.2)
        world.lose_all()
    assert len(world.written) == 3


@story
async def test_a_crash_loop_uploads_no_further_base(world):
    for _ in range(3):
        await world.found(1)
        assert await world.is_shipped_after(2)
        world.lose_all()
    assert len(world.bases) == 1


@story
async def test_a_leader_that_still_replays_its_log_uploads_one_base_to_a_new_target(world):
    await world.found(1, backup_to="")
    for number in range(200):
        await world.write(f"key {number}")
    world.patch("actors.raft.apply_loop.APPLY_ENTRIES_PER_TURN", 1)
    world.patch(ApplyLoop, "ask_for_turn", lambda loop: loop._context.after(1.0, RaftContinue()))
    host = world.leader.host
    host.switch_off()
    host.config = evolve(host.config, backup_to="s3://bucket/app")
    world.servers = [host.start()]
    await asyncio.sleep(2)
    assert world.leader.raft.applied_index < 200
    await world.write("later")
    assert await world.is_shipped_after(3)
    assert len(world.bases) == 1


@story
async def test_changes_keep_their_seconds_and_their_age_through_an_outage_and_a_change_of_leader(world):
    await world.found()
    await asyncio.sleep(2)
    world.bucket.outage, moments = Fate.REFUSED, {}
    for number in range(6):
        await world.write("count", b"%d" % number)
        await asyncio.sleep(2.1)  # a follower learns of a commit with the next heartbeat
        moments[time.time()] = dict(world.written)
    await world.change_leader()
    await asyncio.sleep(1)
    status = await world.status()
    assert status.unshipped_s > 6
    assert "503" in status.ship_error
    world.bucket.outage = None
    assert await world.is_shipped_after(3)
    assert {at: await world.at_target(at) for at in moments} == moments
    status = await world.status()
    assert (status.unshipped_s, status.ship_error) == (0, "")


@story
async def test_the_tail_for_a_restore_has_what_only_a_follower_has_committed(world):
    await world.found()
    leader, follower = world.leader, next(one for one in world.servers if one is not world.leader)
    follower.raft.state.commits_wanted_until = inf
    await asyncio.sleep(3)
    with mock.patch.object(leader.raft.leader, "on_reply"):
        writing = asyncio.create_task(world.write("early"))
        await asyncio.sleep(0.1)
        assert follower.raft.applied_index > leader.raft.applied_index
        shipping = asyncio.create_task(world.ask("shipper", ShipTail(catches_up=True)))
        await asyncio.sleep(0.3)
    assert (await shipping).revision == await writing


@story
async def test_a_follower_that_ships_ahead_of_its_leader_costs_no_base(world):
    await world.found(ship_every=3600)
    leader, follower = world.leader, next(one for one in world.servers if one is not world.leader)
    follower.raft.state.commits_wanted_until = inf
    await asyncio.sleep(3)
    bases = world.bases
    await world.write("known to both")
    with mock.patch.object(leader.raft.leader, "on_reply"):
        writing = asyncio.create_task(world.write("early"))
        await asyncio.sleep(0.1)
        ahead = await world.ask("shipper", ShipTail(), follower)
        shipping = asyncio.create_task(world.ask("shipper", ShipTail()))
        await asyncio.sleep(0.5)
    assert ahead.revision == await writing
    assert not (await shipping).needs_base
    assert await world.is_shipped_after(3)
    assert world.bases == bases


async def check_moments_with_a_wrong_clock(world, error_s):
    """One server has it while it follows during an outage, and then ships and backs up as the leader."""
    await world.found()
    wrong, moments = next(one for one in world.servers if one is not world.leader), {}

    def clock():
        return world.time.wall() + error_s * (asyncio._get_running_loop() is wrong.loop)

    async def write(key):
        await world.write(key)
        await asyncio.sleep(2.1)
        moments[time.time()] = dict(world.written)

    world.time.replace({"time.time": clock, "time.time_ns": lambda: int(clock() * 1e9)})
    await asyncio.sleep(10)
    world.bucket.outage = Fate.REFUSED
    await write("first")
    await write("second")
    assert (await world.ask("raft", TransferLeadership(wrong.host.name))).value["ok"]
    world.bucket.outage = None
    await write("third")
    await write("fourth")
    assert not (await world.ask("backups", BackUp(final=False), wrong)).value
    assert {at: await world.at_target(at) for at in moments} == moments


@story
async def test_a_slow_clock_brings_no_later_change_into_a_moment(world):
    await check_moments_with_a_wrong_clock(world, -8)


@story
async def test_a_fast_clock_keeps_no_change_out_of_a_moment(world):
    await check_moments_with_a_wrong_clock(world, 3600)


@story
async def test_lost_answers_and_new_leaders_need_no_base(world):
    await world.found()
    await asyncio.sleep(2)
    for fate in (Fate.ANSWER_LOST, Fate.REPEATED, Fate.FAILS_LATE, Fate.SLOW):
        world.bucket.outage = fate
        await world.write(f"before it {fate}")
        await asyncio.sleep(1.1)
        world.bucket.outage = None
        await world.write(f"after it {fate}")
        assert await world.is_shipped_after(2)
        await world.change_leader()
    assert len(world.bases) == 1


@story
async def test_compactions_and_a_small_history_need_no_base(world):
    await world.found(1)
    await asyncio.sleep(2)
    for number in range(100):
        keys = [f"{number}/{one}" for one in range(128)]
        revision = decode_result(await world.propose(encode(PutMany(keys, [b""] * 128)))).revision
        world.written |= dict.fromkeys(keys, b"")
    await world.propose(encode(etcd.CompactionRequest(revision)))
    assert await world.is_shipped_after(1.2)
    assert len(world.bases) == 1


@story
async def test_an_outage_that_outgrows_the_backlog_is_repaired_by_a_base_even_if_the_leader_changes(world):
    world.patch("actors.edge.backups.shipper.BACKLOG_BYTES_MAX", 50_000)
    await world.found()
    await asyncio.sleep(2)
    world.bucket.outage, before, upload = Fate.REFUSED, dict(world.written), Target.upload
    for number in range(7):  # What the backlog drops must also be too large to be recalled from the history.
        await world.write(str(number), bytes(20_000))
        await asyncio.sleep(1)
    world.patch(Target, "upload", refuse)
    world.bucket.outage = None
    await asyncio.sleep(3)
    await world.write("behind the gap")
    await world.change_leader()
    assert (await world.ask("shipper", ShipTail())).needs_base
    assert (await world.status()).unshipped_s > 7
    assert await world.at_target() == before | {"0": bytes(20_000)}  # that put was under way
    world.patch(Target, "upload", upload)
    assert await world.is_shipped_after(5)
    assert (await world.status()).unshipped_s == 0


@story
async def test_a_backlog_that_only_the_history_has_is_shipped_in_small_segments_without_a_base(world):
    world.patch("actors.edge.backups.shipper.BACKLOG_BYTES_MAX", 50_000)
    world.patch("actors.edge.backups.shipping.SEGMENT_BYTES", 10_000)
    await world.found()
    await asyncio.sleep(2)
    world.patch(Target, "upload", refuse)
    world.bucket.outage = Fate.REFUSED
    for number in range(60):
        await world.write(str(number % 40), bytes([number]) * 4_000)
    await world.change_leader()
    world.bucket.outage = None
    assert await world.is_shipped_after(8)
    assert max(one.size for one in await world.bucket.sound_target().below("log").entries()) < 15_000


async def write_in_an_outage(world):
    """Returns the revision at a moment after each write."""
    await world.found(1)
    await asyncio.sleep(2)
    world.patch(Target, "upload", refuse)
    world.bucket.outage, revisions = Fate.REFUSED, {}
    for number in range(20):
        revision = await world.write(str(number), bytes(4_000))
        await asyncio.sleep(1.1)
        revisions[time.time()] = revision
    return revisions


async def restores_after_the_outage(world, revisions):
    world.bucket.outage, target, outcomes = None, world.bucket.sound_target(), []
    assert await world.is_shipped_after(8)
    for at, revision in revisions.items():
        async with fetched(target, tempfile.TemporaryFile, at) as found:
            assert found.head.revision <= revision
            outcomes.append("warns" if found.lacks else "exact" if found.head.revision == revision else "silent")
    return outcomes


@story
async def test_a_restore_into_an_outage_that_outgrew_the_backlog_is_exact_or_warns(world):
    world.patch("actors.edge.backups.shipper.BACKLOG_BYTES_MAX", 50_000)
    world.patch("actors.edge.backups.shipping.SEGMENT_BYTES", 10_000)
    revisions = await write_in_an_outage(world)
    outcomes = await restores_after_the_outage(world, revisions)
    assert set(outcomes) == {"warns", "exact"}
    assert outcomes[-6:] == ["exact"] * 6  # the backlog has kept these
    observer = mock.Mock(load=mock.AsyncMock())
    timeline = Timeline(world.bucket.sound_target(), tempfile.TemporaryFile, observer, None, 0)
    await timeline.run(min(revisions))
    (gap,) = timeline.gaps
    assert gap.start < [*revisions][5] < gap.end


@story
async def test_a_restore_into_an_outage_before_a_restart_warns(world):
    revisions = await write_in_an_outage(world)
    host = world.leader.host
    host.switch_off()
    world.servers = [host.start()]
    await asyncio.sleep(5)
    assert set(await restores_after_the_outage(world, revisions)) == {"warns"}


@story
async def test_a_restore_into_an_outage_before_a_slow_restart_warns(world):
    revisions = await write_in_an_outage(world)
    apply, until = ApplyLoop.apply, time.time() + 4
    world.patch(ApplyLoop, "apply", lambda loop: time.time() > until and apply(loop))
    host = world.leader.host
    host.switch_off()
    world.servers = [host.start()]
    await asyncio.sleep(8)
    assert set(await restores_after_the_outage(world, revisions)) == {"warns"}


@story
async def test_a_base_outlasts_its_leader_and_changes_flow_meanwhile(world):
    upload = Target.upload

    async def slowly(*arguments):
        await asyncio.sleep(8)
        await upload(*arguments)

    world.patch(Target, "upload", slowly)
    await world.found()
    for number in range(6):
        await world.write(str(number))
        await world.change_leader()
        assert await world.is_shipped_after(1.2)
    assert world.bases


@story
async def test_the_last_write_before_the_history_ends_is_shipped_and_a_base_follows_at_once(world):
    await world.found(1, ship_every=3600)
    await asyncio.sleep(2)
    revision = await world.write("last")
    epoch = time.time_ns() // 1000
    await world.propose(encode(etcd.LoadRequest(after=revision, revision=epoch, kvs=[etcd.KeyValue(key=b"last")])))
    ended_at = time.time()
    await asyncio.sleep(1)
    assert await world.at_target(ended_at) == world.written
    assert "last" not in await world.at_target()


@story
async def test_a_move_from_etcd_is_shipped_without_a_base(world):
    await world.found(1)
    await asyncio.sleep(2)
    for number in range(12):
        revision = await world.write(f"before {number}")
        kvs = [etcd.KeyValue(b"moved %d" % number, 1, 2, 2, b"x"), etcd.KeyValue(b"moved %d" % (number - 5))]
        await world.propose(encode(etcd.LoadRequest(after=revision, revision=revision + 9, kvs=kvs)))
        world.written[f"moved {number}"] = b"x"
        world.written.pop(f"moved {number - 5}", None)
        await asyncio.sleep(0.3)
    assert await world.is_shipped_after(1.2)
    assert len(world.bases) == 1


@story
async def test_a_last_follower_ships_what_it_has_applied_when_it_is_asked(world):
    await world.found(ship_every=3600)
    await asyncio.sleep(2)
    await world.write("late")
    assert not await world.is_shipped_after(3)
    last = next(one for one in world.servers if one is not world.leader)
    world.servers.remove(last)
    world.lose_all()
    assert not (await world.ask("shipper", ShipTail(), last)).why_not
    assert await world.is_shipped_after(0)


@story
async def test_a_former_owner_adds_nothing_to_its_successors_log(world):
    await world.found(1)
    await asyncio.sleep(2)
    old = world.leader
    old.host.reaches_bucket = False
    assert await old.call(lambda node: node.propose(put("of the former owner", b"")))
    await world.found(1)
    old.host.reaches_bucket = True
    assert await world.is_shipped_after(30)
    assert (await world.ask("shipper", ShipTail(), old)).why_not


@story
async def test_an_emptied_target_is_filled_again(world):
    await world.found(1)
    await asyncio.sleep(2)
    world.bucket.objects.clear()
    await world.write("afterwards")
    assert await world.is_shipped_after(5)
    assert NAME in world.bucket.objects


@story
async def test_a_new_leader_repairs_a_log_whose_last_segment_is_damaged(world):
    await world.found()
    await asyncio.sleep(2)
    await world.write("in the last segment")
    await asyncio.sleep(2)
    world.bucket.objects[max(name for name in world.bucket.objects if name.startswith("log/"))] = b"rot"
    await world.change_leader()
    assert await world.is_shipped_after(2)


@story
async def test_followers_tell_the_age_of_writes_that_a_leader_without_a_target_does_not_ship(world):
    await world.found()
    await asyncio.sleep(2)
    first = world.leader
    host = next(one.host for one in world.servers if one is not first)
    host.process.kill()
    host.config = evolve(host.config, backup_to="")
    world.servers.append(host.start())
    await asyncio.sleep(3)
    assert (await world.ask("raft", TransferLeadership(host.name))).value["ok"]
    await world.write("unshipped")
    await asyncio.sleep(8)
    assert (await world.ask("backups", BackupStatusRequest(), first)).unshipped_s > 5
    await world.change_leader()
    assert await world.is_shipped_after(1)


@story
async def test_an_idle_cluster_asks_for_nothing_but_its_heartbeat(world):
    await world.found(1)
    await asyncio.sleep(5)
    before = world.bucket.fates.total()
    await asyncio.sleep(20)
    assert world.bucket.fates.total() - before == pytest.approx(10, abs=1)
