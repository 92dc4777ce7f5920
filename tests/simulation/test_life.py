"""A second failure needs no person, and leaves one cluster.  A story that fails prints all that its servers logged."""

import asyncio
from math import inf

import pytest
from attrs import evolve

from actors.edge.backups.self_fencing import SelfFence
from storage.backup.encrypted_target import EncryptedTarget
from storage.backup.target import Target
from tests.simulation.life import faults
from tests.simulation.life.bucket import Fate
from tests.simulation.life.run import LifeRun
from tests.simulation.life.service import Habits, cluster_of, has_data, leads, until
from tests.simulation.runner import run_seed
from tests.simulation.trace import Trace


def live(first, second, *, step=0, seed=1, **habits):
    LifeRun(seed, Trace(print), faults=(first, second), step=step, habits=Habits(**habits)).run()


async def only_a_follower_is_left(life):
    for host in sorted(life.app.replicas, key=leads)[1:]:
        life.app.destroy(host)
    life.app.fill()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", [1, 2, 100])
def test_a_life_with_two_faults_holds(seed):
    outcome = run_seed(seed, scenario="life")

    assert outcome.held, f"{outcome.invariant}: {outcome.message}; replay: {outcome.replay}"


@pytest.mark.slow
def test_a_returning_cluster_believes_a_successor_that_takes_it_for_a_neighbour():
    life = LifeRun(1620, faults=(faults.hosts_lose_power, faults.the_bucket_is_away), step=27)
    life.run()

    assert len(life.judge.served_from) == 2
    assert not life.counts["a replaced cluster that cannot ask the bucket takes a write"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 24))])
def test_a_write_that_only_the_former_leader_has_is_in_an_announced_copy(seed):
    """The seed chooses the moments at which the leader's network and bucket return."""
    both = faults.the_leader_loses_power_after_a_write_and_its_network_returns_late, faults.dns_keeps_a_dead_address
    life = LifeRun(seed, faults=both, step=1000, habits=Habits(auto_recover=True))
    life.run()

    assert life.counts["an acknowledged write is only in an announced copy"]


@pytest.mark.slow
def test_a_replica_whose_cluster_has_served_during_its_successors_restore_tells_the_operator():
    life = LifeRun(265, faults=(faults.hosts_are_cut_off, faults.a_blue_green_deploy_kills_the_old_half), step=10)
    life.run()

    assert life.counts["the operator replaces a replica with writes that the successor lacks"]


@pytest.mark.slow
def test_a_replica_that_joins_a_cluster_with_unshipped_writes_tells_the_operator():
    life = LifeRun(840, faults=(faults.hosts_are_cut_off, faults.a_majority_restarts_slowly), step=27)
    life.run()

    assert life.counts["the operator replaces a replica with writes that the successor lacks"]


@pytest.mark.slow
def test_founders_that_return_with_an_outdated_list_tell_the_operator():
    life = LifeRun(1555, faults=(faults.all_stop_and_are_replaced, faults.hosts_lose_power), step=14)
    life.run()

    assert life.counts["the operator restarts founders with an outdated list"]


@pytest.mark.slow
def test_a_replaced_server_that_keeps_restarting_does_not_hold_the_founders_back():
    first = faults.the_leader_loses_power_after_a_write_and_its_network_returns_late
    life = LifeRun(888, faults=(first, faults.a_blue_green_deploy_kills_the_old_half), step=29)
    life.run()

    assert life.counts["the application crashes at its start"]
    assert not life.counts["the platform replaces a replica that is not ready"]


@pytest.mark.slow
@pytest.mark.parametrize("has_volumes", [False, True], ids=["its servers leave", "its servers may return"])
def test_a_rollout_during_an_outage_of_the_bucket_pauses_only_for_servers_that_have_not_left(has_volumes):
    live(faults.the_bucket_is_away, faults.a_rollout, auto_recover=True, has_volumes=has_volumes)


@pytest.mark.slow
def test_the_judge_notices_a_pause_for_servers_that_have_left(monkeypatch):
    def never_fewer(fence, counted):
        fence.all_counted = getattr(fence, "all_counted", frozenset()) | counted

    monkeypatch.setattr(SelfFence, "counted", property(lambda fence: fence.all_counted, never_fewer), raising=False)
    with pytest.raises(AssertionError, match="the cluster has paused"):
        live(faults.the_bucket_is_away, faults.a_rollout, auto_recover=True)


def test_each_fault_meets_each_option_within_2000_seeds():
    runs = [LifeRun(seed) for seed in range(2000)]
    kinds = {
        (fault, one.habits.auto_recover, one.habits.is_encrypted, one.habits.has_list)
        for one in runs
        for fault in (one.first, one.second)
    }

    assert len({(one.first, one.second) for one in runs}) == len(faults.FAULTS) ** 2
    assert len(kinds) == len(faults.FAULTS) * 2**3
    assert len({(one.first, one.habits.replicas) for one in runs if one.habits.auto_recover}) == len(faults.FAULTS) * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "first", "second", "step"),
    [
        (282, faults.hosts_are_cut_off, faults.a_majority_is_lost, 20),
        (1096, faults.hosts_lose_power, faults.all_stop_and_are_replaced, 20),
        (1818, faults.hosts_are_cut_off, faults.a_majority_is_lost, 14),
    ],
    ids=["a survivor", "founders", "a successor that is lost before its first write"],
)
def test_a_replaced_cluster_does_not_hold_back(seed, first, second, step):
    life = LifeRun(seed, Trace(print), faults=(first, second), step=step)
    life.habits = evolve(
        life.habits, auto_recover=False, is_encrypted=False, replicas=3, bootstrap_expect=3, has_list=False
    )
    life.run()


@pytest.mark.slow
@pytest.mark.parametrize("peers", ["name", "list"])
def test_the_new_half_of_a_blue_green_deploy_serves_when_the_old_half_is_killed(peers):
    deploy = faults.a_blue_green_deploy_kills_the_old_half
    live(deploy, faults.dns_keeps_a_dead_address, auto_recover=True, has_list=peers == "list")


@pytest.mark.slow
def test_standbys_that_are_down_during_a_recover_tell_the_operator_to_empty_them():
    pair = faults.a_blue_green_deploy_kills_the_old_half, faults.a_majority_restarts_slowly
    life = LifeRun(90058, Trace(print), faults=pair, step=24)
    life.run()

    assert life.counts["the operator runs recover"] == 1
    assert life.counts["the operator replaces a survivor that has returned too late"] == 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_no_absence_of_a_listed_majority_leads_to_a_second_cluster(seed):
    away = faults.a_majority_is_away_for_long
    live(away, faults.dns_is_stale_or_hangs, seed=seed, auto_recover=True, has_list=seed == 2)


@pytest.mark.slow
def test_a_seed_repeats_itself():
    assert run_seed(2, scenario="life") == run_seed(2, scenario="life")


@pytest.mark.slow
def test_replicas_come_back_although_their_application_crashes_during_the_wait():
    live(faults.all_are_lost, faults.all_are_lost, needs_first_call=True)


@pytest.mark.slow
def test_empty_replicas_begin_anew_when_the_survivor_that_they_met_is_lost():
    live(faults.a_majority_is_lost, faults.the_leader_is_lost, step=3)


@pytest.mark.slow
def test_founders_wait_for_a_survivor_that_reaches_only_the_bucket():
    live(faults.a_survivor_is_hidden, faults.dns_keeps_a_dead_address, step=1000)


@pytest.mark.slow
def test_founders_pass_a_dead_address():
    live(faults.dns_keeps_a_dead_address, faults.all_stop_and_are_replaced)


@pytest.mark.slow
def test_a_cluster_that_restarts_while_the_bucket_is_away_serves():
    live(faults.the_bucket_is_away, faults.all_stop_and_return)


@pytest.mark.slow
def test_backups_go_on_when_a_rollout_follows_a_recovery():
    live(faults.a_majority_is_lost, faults.a_rollout, step=3)


@pytest.mark.slow
@pytest.mark.parametrize("silence", [faults.hosts_lose_power, faults.hosts_freeze, faults.hosts_are_cut_off])
def test_old_hosts_that_return_leave_one_cluster(silence):
    live(silence, faults.dns_keeps_a_dead_address, step=1000)


@pytest.mark.slow
def test_staging_does_not_take_over_while_production_restarts():
    live(faults.staging_copies_the_settings, faults.all_stop_and_return)


@pytest.mark.slow
def test_a_successor_that_is_lost_too_has_shipped_its_own_writes():
    live(faults.all_are_lost, faults.all_are_lost, step=1000)


@pytest.mark.slow
def test_a_lost_download_of_a_small_backup_does_not_hold_founders_for_minutes(monkeypatch):
    async def the_next_download_is_lost(life):
        download = Target.download

        async def lose(target, *arguments):
            monkeypatch.undo()
            await download(life.bucket.target(lambda: Fate.LOST), *arguments)

        monkeypatch.setattr(EncryptedTarget, "download", lose)

    live(faults.all_are_lost, the_next_download_is_lost)


@pytest.mark.slow
def test_an_orderly_stop_loses_no_write_that_an_outage_has_held_back():
    async def the_bucket_is_away_until_all_stop(life):
        life.bucket.outage = Fate.REFUSED
        await asyncio.sleep(8.0)
        await faults.all_stop_and_are_replaced(life)
        life.bucket.outage = None

    async def it_returns_in_time(life):
        await until(lambda: life.app.held_down)
        await asyncio.sleep(5.0)
        life.bucket.outage = None

    live(the_bucket_is_away_until_all_stop, it_returns_in_time)


@pytest.mark.long
def test_a_leader_that_thaws_after_its_next_segment_was_merged_spoils_nothing():
    async def the_leader_freezes_for_long(life):
        leader = next(filter(leads, life.app.replicas)).process
        assert await life.judge.write(leader, 1.0)
        leader.loop.pause()
        assert await until(lambda: any(".from-" in name for name in life.bucket.objects), 3600.0)
        await asyncio.sleep(10.0)
        leader.resume()

    live(the_leader_freezes_for_long, faults.all_are_lost, step=10_000)


@pytest.mark.long
@pytest.mark.parametrize("auto_recover", [False, True])
def test_survivors_that_return_to_a_successor_need_the_operator_or_the_option(auto_recover):
    async def two_are_down_while_three_are_replaced(life):
        app, before = life.app, life.judge.latest
        late, lost = app.replicas[:2], app.replicas[2:]
        app.held_down.update(late)
        for host in late:
            host.process.kill()
        await asyncio.sleep(6.0)
        for host in lost:
            app.destroy(host)
        app.fill()
        assert await until(lambda: life.judge.latest != before, 60.0)
        app.held_down.clear()
        for host in late:
            app.restart(host)
        await life.settle()
        assert [host in app.replicas for host in late] == [auto_recover] * 2

    live(two_are_down_while_three_are_replaced, faults.dns_keeps_a_dead_address, replicas=5, auto_recover=auto_recover)


@pytest.mark.slow
def test_a_survivor_that_is_behind_the_target_is_not_recovered():
    async def a_follower_falls_behind_and_survives(life):
        survivor, other, leader = sorted(life.app.replicas, key=leads)
        # It has this entry, but does not hear that it is committed.
        assert await life.judge.write(leader.process, 1.0)
        survivor.island = 1
        assert await life.judge.write(leader.process, 1.0)
        await asyncio.sleep(2.0)
        life.app.destroy(other)
        life.app.destroy(leader)
        life.app.fill()
        survivor.island = 0

    live(a_follower_falls_behind_and_survives, faults.dns_keeps_a_dead_address)


@pytest.mark.slow
def test_an_empty_server_lets_no_other_into_a_cluster_that_may_have_ended():
    async def the_survivor_is_lost_too(life):
        assert await until(lambda: all(map(cluster_of, life.app.replicas)), 10.0)
        await faults.the_leader_is_lost(life)
        assert not await until(lambda: cluster_of(life.app.replicas[-1]), 8.0)

    live(only_a_follower_is_left, the_survivor_is_lost_too)


@pytest.mark.slow
def test_a_recovered_survivor_takes_its_empty_replacements_for_no_second_cluster():
    """Else `health` would not name `recover` if it lost its majority again."""

    async def the_survivor_is_watched(life):
        (survivor,) = filter(has_data, life.app.replicas)
        assert await until(lambda: all(map(cluster_of, life.app.replicas)), 10.0)
        lost = cluster_of(survivor)
        while lost in map(cluster_of, life.app.replicas):
            assert not (await survivor.process.ask("health") or {}).get("other_clusters")
            await asyncio.sleep(0.1)

    live(only_a_follower_is_left, the_survivor_is_watched)


@pytest.mark.slow
def test_the_founders_of_a_replaced_cluster_do_not_hold_back_later_ones():
    async def they_are_in_dns_when_the_successor_is_lost(life):
        assert len(life.judge.served_from) == 2
        for host in life.app.strays:
            host.listed_until = inf
        await faults.all_are_lost(life)

    live(faults.hosts_freeze, they_are_in_dns_when_the_successor_is_lost, step=1000)


@pytest.mark.slow
def test_calls_that_wait_for_a_leader_do_not_delay_a_server_that_begins_anew():
    """Other empty servers wait while it tells no status."""

    async def a_replacement_is_called(life):
        host = life.app.replicas[-1]
        assert await until(lambda: cluster_of(host), 10.0)
        answered_at, end = life.now, life.now + 40.0
        while cluster_of(host):
            life.time.spawn(life.judge.write(host.process, 5.0))
            if await host.process.ask("status"):
                answered_at = life.now
            assert life.now < min(answered_at + 1.5, end)
            await asyncio.sleep(0.5)

    live(only_a_follower_is_left, a_replacement_is_called, auto_recover=True)
