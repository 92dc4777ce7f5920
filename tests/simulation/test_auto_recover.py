"""A server without a quorum ships its writes, and with --auto-recover it steps aside only when it may."""

import asyncio
from math import inf
from unittest import mock

import pytest
from attrs import evolve

from actors.config import OWNERSHIP_S
from actors.edge.backups.lease_io import LeaseClient
from actors.edge.backups.lease_messages import RecoveryOutlookRequest
from actors.edge.backups.messages import TargetChanged
from actors.raft.backup_source import BackupProvider
from actors.raft.core.messages import StoreRequest
from actors.server.survivor import Survivor
from storage.kv.messages.protocol import put
from tests.simulation.life.service import cluster_of, until
from tests.simulation.life.steps import (
    AUTO,
    come_back,
    copies,
    grow_to_five,
    grow_to_six,
    lose,
    serve,
    start,
    stay_out,
    stays,
    write_unshipped,
)
from tests.simulation.life.story import Story, refuse, story

pytestmark = pytest.mark.slow


async def advises_recover(server):
    return "`recover --address" in str(await server.ask("health"))


async def lose_two(world, **settings):
    *lost, survivor = await serve(world, **settings)
    await write_unshipped(world, lost)
    lose(world, lost)
    return survivor


@story
async def test_without_the_option_a_survivor_ships_and_waits(world):
    survivor = await lose_two(world)
    assert await world.is_shipped_after(8)
    start(world, 2, **AUTO)
    await stays(survivor, "")
    assert await advises_recover(survivor)


@story
async def test_a_lost_majority_comes_back_twice_and_one_copy_is_kept(world):
    survivor, *others = await serve(world, **AUTO)
    for _ in range(2):
        await write_unshipped(world, world.servers)
        lose(world, others)
        survivor.host.reaches_bucket = True
        began, others = world.now, start(world, 2, **AUTO)
        await asyncio.sleep(5)
        await come_back(world, [survivor, *others])
        assert world.now - began < 45
        assert len(copies(survivor)) == 1
    assert "auto-recover" not in str(await survivor.ask("health"))


@story
async def test_no_server_advises_recover_while_the_option_can_act(world):
    survivor = await lose_two(world, **AUTO)
    await asyncio.sleep(10)
    assert "--auto-recover will restore the cluster" in str(await survivor.ask("health"))
    servers = [survivor, *start(world, 2, **AUTO)]
    for _ in range(40):
        await asyncio.sleep(0.5)
        assert not any([await advises_recover(server) for server in servers])
    await come_back(world, servers)


@story
async def test_an_entry_that_is_only_stored_is_shipped_only_when_the_survivor_steps_aside(world):
    leader, *lost = await serve(world, **AUTO)
    lose(world, lost)
    assert not await leader.call(lambda node: node.propose(put("never committed", b"x")), 10)
    assert await world.is_shipped_after(30)
    world.written["never committed"] = b"x"
    await come_back(world, [leader, *start(world, 2, **AUTO)])


@story
async def test_a_restart_after_stepping_aside_brings_no_vote_back(world):
    survivor = await lose_two(world, **AUTO)
    old_id, new = survivor.node.identity.id, start(world, 2, **AUTO)
    assert await until(lambda: copies(survivor), 40)
    survivor.kill()
    await come_back(world, [survivor := survivor.host.start(), *new])
    assert survivor.node.identity.id != old_id


@story
async def test_a_survivor_in_a_crash_loop_steps_aside(world):
    survivor = await lose_two(world, **AUTO)
    new = start(world, 2, **AUTO)
    for _ in range(5):
        await asyncio.sleep(10)
        survivor.kill()
        survivor = survivor.host.start()
    assert copies(survivor)
    await come_back(world, [survivor, *new])


@story
async def test_servers_that_restart_slowly_find_their_cluster_despite_a_surge(world):
    *down, other, survivor = await grow_to_five(world)
    cluster = cluster_of(survivor.host)
    for server in down:
        server.kill()
    start(world, 1, **AUTO)
    await stays(survivor, "may only be restarting")
    await come_back(world, [survivor, other, *(server.host.start() for server in down)])
    assert cluster_of(survivor.host) == cluster


@story
async def test_a_majority_that_reboots_gets_its_data_back_although_enough_others_run(world):
    down, others = await grow_to_six(world)
    cluster = cluster_of(others[0].host)
    for server in down:
        server.host.switch_off()
    for _ in range(5):
        await stays(others[0], "may only be restarting or cut off")
    assert await advises_recover(others[0])
    for server in down:  # For a moment, DNS lacks them.
        server.host.listed_until = world.now
    await asyncio.sleep(15)
    for server in down:
        server.host.listed_until = inf
    await come_back(world, [*others, *(server.host.start() for server in down)])
    assert {cluster_of(server.host) for server in world.servers} == {cluster}


@story
async def test_the_wait_for_missing_voters_adds_up_in_a_crash_loop(world):
    lost, others = await grow_to_six(world)
    lose(world, lost)
    for _ in range(5):
        await asyncio.sleep(10)
        for server in others:
            server.kill()
        others = [server.host.start() for server in others]
    assert any(map(copies, others))
    await come_back(world, others)


@story
async def test_a_survivor_names_the_lookup_that_it_waits_for(world):
    lost, others = await grow_to_six(world)
    lose(world, lost)
    world.dns_hangs = True
    why = f"the DNS lookup fails for {others[0].host.dns_name}"
    with mock.patch("actors.server.survivor._log") as log:
        await stays(others[0], why)
    assert why in str(log.mock_calls)
    world.dns_hangs = False
    await come_back(world, others)


async def follow_advice(world, survivor):
    assert f"run `recover --address {survivor.host.address}`" in str((await survivor.ask("health"))["warnings"])
    own = (await survivor.call(lambda node: node.survivor.examine(), 10))["own"]
    await survivor.ask("recover.begin", cluster_id=own.cluster_id, last_index=own.last_index)


@story
async def test_a_survivor_with_an_outdated_list_keeps_its_data_and_names_the_command(world):
    def peers(*numbers):
        return {"peers": tuple(f"10.0.0.{number}:7946" for number in numbers)}

    await serve(world, **peers(1, 2, 3), **AUTO)
    survivor, *lost = world.servers
    lose(world, lost)
    new = start(world, 2, **peers(1, 4, 5), **AUTO)
    await stays(survivor, "--peer")
    await follow_advice(world, survivor)
    await come_back(world, [survivor, *new])


@story
async def test_a_service_that_is_killed_down_to_one_replica_names_the_command(world):
    survivor = await lose_two(world, **AUTO)
    await stays(survivor, "start 2 more servers")
    await follow_advice(world, survivor)
    await come_back(world, [survivor])


async def replace_a_majority_that_lives(world):
    leader, follower, third = await serve(world, **AUTO)
    for server in (leader, follower):
        server.host.island, server.host.reaches_bucket, server.host.listed_until = 1, False, world.now
    await come_back(world, [third, *start(world, 2, **AUTO)])
    assert not await takes_a_write(leader)
    return leader, follower


async def takes_a_write(server):
    return bool(await server.call(lambda node: node.propose(put("sold twice", b"x")), 5))


@pytest.mark.parametrize("who", ["all", "the follower", "all, after the successor has restarted"])
def test_a_returning_majority_stops_when_it_meets_its_successor(who):
    async def tell():
        leader, follower = old = await replace_a_majority_that_lives(world)
        for server in world.servers:
            server.host.reaches_bucket = False
            if who == "the follower":
                server.host.unheard.append(leader.host)
                leader.host.unheard.append(server.host)
        if "restarted" in who:
            for server in world.servers:
                server.kill()
            world.servers = [server.host.start() for server in world.servers]
        leader.host.island = follower.host.island = 0
        await asyncio.sleep(8)

        for server in old:
            assert not await takes_a_write(server)
            health = await server.ask("health")
            assert not health["ready"]
            assert "has replaced this cluster" in str(health)
        await world.write("the successor continues")

    world = Story()
    world.run(tell)


@story
async def test_a_survivor_waits_for_enough_founders(world):
    survivor = await lose_two(world, **AUTO)
    survivor.node.config = evolve(survivor.node.config, bootstrap_expect=4)
    start(world, 2, **AUTO)
    await stays(survivor, "needs 4 servers, but this server finds only 3")


@story
async def test_a_majority_that_reaches_the_bucket_is_not_replaced(world):
    *_, survivor = await serve(world, **AUTO)
    for server in (survivor, *start(world, 2, **AUTO)):
        server.host.island = 1
    await stays(survivor, "has not expired")


@story
async def test_a_majority_that_answers_is_not_replaced(world):
    leader, other, survivor = await serve(world, **AUTO)
    for server in (other, survivor):  # as if they could elect no leader
        links = server.host.links
        links.send = lambda to, letter, *, urgent, send=links.send: (
            letter.to == "raft" or send(to, letter, urgent=urgent)
        )
    lose(world, [leader])
    start(world, 2, **AUTO)
    await stays(survivor, "a majority of the voters is running")


@story
async def test_a_paused_voter_is_waited_for(world):
    leader, paused, survivor = await serve(world, **AUTO)
    paused.loop.pause()
    lose(world, [leader])
    start(world, 2, **AUTO)
    await stays(survivor, "may be starting, paused")


@story
async def test_of_five_both_survivors_ship_before_either_steps_aside(world):
    *lost, ahead, behind = await grow_to_five(world)
    behind.host.island = 1
    await write_unshipped(world, [*lost, ahead])
    lose(world, lost)
    behind.host.island = 0
    new = start(world, 3, **AUTO)
    await stays(behind, f"at {ahead.host.name}")
    ahead.host.reaches_bucket = True
    await come_back(world, [ahead, behind, *new])


@story
async def test_a_survivor_without_the_option_holds_the_other_back(world):
    *lost, other, survivor = await grow_to_five(world)
    lose(world, lost)
    other.kill()
    other.host.config = evolve(other.host.config, auto_recover=False)
    other.host.start()
    start(world, 3, **AUTO)
    await stays(survivor, "runs without --auto-recover")
    assert await advises_recover(survivor)


@story
async def test_replacements_that_cannot_reach_the_bucket_do_not_count(world):
    survivor = await lose_two(world, **AUTO)
    for server in start(world, 2, **AUTO):
        server.host.reaches_bucket = False
    await stays(survivor, "has not answered")


@story
async def test_a_hidden_survivor_that_cannot_ship_holds_founders_back_and_then_joins_them(world):
    survivor = await lose_two(world, **AUTO)
    survivor.host.island = 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("actors.edge.backups.shipper.ShipperActor._put", refuse)
        await stay_out(new := start(world, **AUTO))
        assert "not been shipped yet: uploads are refused" in str(await survivor.ask("health"))
    await come_back(world, new)
    survivor.host.island = 0
    await come_back(world, [survivor, *new])


@story
async def test_a_late_survivor_keeps_writes_that_the_successor_lacks(world):
    survivor = await lose_two(world, **AUTO)
    survivor.host.island, survivor.host.reaches_bucket = 1, False
    world.written.popitem()
    await come_back(world, start(world, **AUTO))
    survivor.host.island, survivor.host.reaches_bucket = 0, True
    await stays(survivor, "the successor is missing writes")


@story
async def test_a_last_write_that_was_read_before_the_log_was_applied_proves_nothing(world):
    """A restarted server may finish applying its log between the answer of its store and that of Raft."""
    *lost, survivor = await serve(world, **AUTO)
    earlier = await world.ask("raft", StoreRequest(), survivor)
    await write_unshipped(world, [*lost, survivor])
    lose(world, lost)
    survivor.host.island = 1
    world.written.popitem()
    await come_back(world, start(world, **AUTO))
    survivor.host.reaches_bucket = True
    await stays(survivor, "the successor is missing writes")

    with mock.patch.object(BackupProvider, "answer", return_value=earlier):
        assert (await world.ask("mark", RecoveryOutlookRequest(), survivor)).why_needed


@pytest.mark.long
@story
async def test_late_survivors_do_not_replace_a_successor_that_only_restarts(world):
    old = await grow_to_five(world)
    lose(world, old)
    await come_back(world, start(world, **AUTO))
    successor, *restarting = world.servers
    cluster = cluster_of(successor.host)
    for server in restarting:
        server.kill()
    for server in old[:2]:
        server.host.is_off, server.host.listed_until = False, inf
    late = [server.host.start() for server in old[:2]]
    await stays(late[0], "no server of the successor answers with a quorum")
    await come_back(world, [successor, *late, *(server.host.start() for server in restarting)])
    assert {cluster_of(server.host) for server in world.servers} == {cluster}


@story
async def test_a_target_without_conditions_gets_nothing_from_a_follower(world):
    world.patch(LeaseClient, "probe", lambda _: asyncio.sleep(0, False))
    survivor = await lose_two(world, **AUTO)
    start(world, 2, **AUTO)
    await stays(survivor, "conditions of a put")
    assert not await world.is_shipped_after(0)


@story
async def test_a_gap_without_its_base_needs_a_person(world):
    leader, other, survivor = await serve(world, **AUTO)
    world.patch("storage.backup.encrypted_target.EncryptedTarget.upload", refuse)
    leader.loop.call_soon(leader.node.system.ref("shipper").tell, TargetChanged("a test says so"))
    await world.write("behind the gap")
    await asyncio.sleep(3)
    lose(world, [leader, other])
    start(world, 2, **AUTO)
    await stays(survivor, "has a gap")
    await stays(survivor, f"run `recover --address {survivor.host.address}`")


@story
async def test_a_copy_in_doubt_needs_a_person(world):
    survivor = await lose_two(world, **AUTO)
    assert await world.is_shipped_after(8)
    survivor.raft.state.divergence.why = "a leader has contradicted it"
    start(world, 2, **AUTO)
    await stays(survivor, "in doubt")


@story
async def test_the_copy_stays_until_the_target_restores(world):
    survivor = await lose_two(world, **AUTO)
    assert await world.is_shipped_after(8)
    last = max(name for name in world.bucket.objects if "/" in name)
    removed = world.bucket.objects.pop(last)
    new = start(world, 2, **AUTO)
    await stays(survivor, "a trial restore from the backup target failed")
    assert await advises_recover(survivor)
    world.bucket.objects[last] = removed
    await come_back(world, [survivor, *new])


@story
async def test_a_vote_at_the_last_moment_keeps_the_survivor(world):
    *lost, survivor = await serve(world, **AUTO)
    step_aside, is_due, has_voted = Survivor._step_aside, [], []

    async def hesitate(*arguments, **keywords):
        is_due.append(True)
        await until(lambda: has_voted)
        await step_aside(*arguments, **keywords)

    world.patch(Survivor, "_step_aside", hesitate)
    lose(world, lost)
    start(world, 2, **AUTO)
    assert await until(lambda: is_due, 40)
    lost[0].host.listed_until = inf
    world.servers = [survivor, lost[0].host.start()]
    await world.write("with the survivor's vote")
    has_voted.append(True)
    await stays(survivor, "")


@story
async def test_health_says_at_once_that_the_settings_rule_it_out(world):
    await world.found(backup_to="", **AUTO)
    assert "--auto-recover cannot act: it needs --backup-to" in (await world.leader.ask("health"))["warnings"]


@story
async def test_founders_of_a_faster_profile_wait_for_the_owners_expiry(world):
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(OWNERSHIP_S, "local", 40.0)
        lose(world, await serve(world))
    await stay_out(new := start(world))
    await come_back(world, new)
