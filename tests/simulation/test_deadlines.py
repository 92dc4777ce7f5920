"""No linearizable read shows a key after its deadline, whatever happens to the leader and to the clocks."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from random import Random
from unittest import mock

import pytest

from actors.raft.core.configuration import Seal
from actors.raft.core.entries import wall_of
from actors.raft.core.messages import Propose
from actors.raft.store.wall_clock import WallClock
from storage.envelope import RAW
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.protocol import encode
from storage.kv.state import keyspace
from tests.simulation.agreement import why_not_agreed, why_not_the_same
from tests.simulation.timed_cluster import HOUR_MS, Cluster, running
from transport.protocol import ATTESTED, LINEARIZABLE


def after_an_outage(cluster: Cluster, how: str) -> bool:
    """All servers were down at the deadline."""
    cluster.set(500, "login")
    for process in cluster.all:
        process.crash(0, is_torn=False)
    cluster.run(1)
    for process in cluster.all:
        process.start()
    cluster.until(lambda: any(one.leads for one in cluster.all))
    return cluster.shows(next(one for one in cluster.all if one.leads), "login", how)


def after_a_pause(cluster: Cluster, how: str) -> bool:
    """The leader stood still at the deadline, and leads on."""
    cluster.set(50, "login")
    leader = cluster.leader
    leader.pause()
    cluster.run(0.06)
    leader.resume()
    return cluster.shows(leader, "login", how)


def at_a_follower(cluster: Cluster, how: str) -> bool:
    """The deadline passes just as a follower is asked."""
    cluster.set(HOUR_MS, "login")
    cluster.run(0.1)
    assert cluster.shows(cluster.follower, "login", how)
    cluster.set_clocks(HOUR_MS)
    return cluster.shows(cluster.follower, "login", how)


def in_a_mass_expiry(cluster: Cluster, how: str) -> bool:
    """The key is the last of many that are due."""
    cluster.set(HOUR_MS, *(f"k{number}" for number in range(40)), "login")
    cluster.set_clocks(HOUR_MS)
    with mock.patch.object(keyspace, "EXPIRED_KEYS_MAX", 1):
        shown = cluster.shows(cluster.leader, "login", how)
        assert cluster.holds(cluster.leader, "login"), "the read has not waited for all steps"
        cluster.until(lambda: not any(cluster.holds(one, "login") for one in cluster.all))
    return shown


def after_a_followers_commit(cluster: Cluster, how: str) -> bool:
    """The key is written and due before the leader has committed it."""
    leader, follower = cluster.leader, cluster.follower
    follower.has_callers = True
    cluster.run(0.2)
    commit = TimedCommit(writes={"login": b"1"}, expiries={"login": 1})
    with mock.patch.object(leader.server.core.leader, "on_reply"):
        leader.from_gateway(Propose([(1 << 50, RAW + encode(commit))]))
        cluster.until(lambda: cluster.holds(follower, "login"))
        cluster.run(0.002)
    return cluster.shows(leader if how == ATTESTED else follower, "login", how)


STORIES = after_an_outage, after_a_pause, at_a_follower, in_a_mass_expiry, after_a_followers_commit


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("how", [LINEARIZABLE, ATTESTED])
@pytest.mark.parametrize("story", STORIES)
def test_no_read_shows_an_overdue_key(story: Callable[[Cluster, str], bool], how: str) -> None:
    """And the replicas stay equal."""
    with running(1) as cluster:
        assert not story(cluster, how)
        cluster.until(lambda: not why_not_agreed(cluster.simulation.servers))
        assert why_not_the_same(cluster.simulation.servers) == ""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("story", STORIES)
def test_a_leader_that_ignores_deadlines_at_reads_is_found_out(story: Callable[[Cluster, str], bool]) -> None:
    """So the stories can fail."""
    with mock.patch.object(WallClock, "read_index", lambda _, commit, __: commit), running(1) as cluster:
        assert story(cluster, LINEARIZABLE)


def test_an_idle_cluster_makes_one_entry_for_a_deadline() -> None:
    """None while it waits, and the key goes although nobody reads it."""
    with running(1) as cluster:
        cluster.set(5_000, "login")
        server = cluster.leader.server
        journal, first = server.core.state.journal, server.commit + 1
        cluster.run(4.9)
        assert cluster.holds(cluster.leader, "login")
        cluster.run(0.3)
        assert not cluster.holds(cluster.leader, "login")
        assert sum(bool(wall_of(data)) for data, _, _ in journal.entries(first, journal.last_index)) == 1


def test_without_the_leaders_entry_a_key_stays() -> None:
    """So that entry is what ends it."""
    with mock.patch.object(WallClock, "next_entry_at", return_value=inf), running(1) as cluster:
        cluster.set(100, "login")
        cluster.run(1)
        assert cluster.holds(cluster.leader, "login")


def test_expiry_goes_on_after_all_clocks_have_jumped_ahead_and_back() -> None:
    """What the jump has ended stays ended."""
    with running(1) as cluster:
        leader = cluster.leader
        cluster.set(HOUR_MS, "early")
        cluster.set_clocks(24 * HOUR_MS)
        assert not cluster.shows(leader, "early")
        cluster.set_clocks(0)
        cluster.set(300, "late")
        assert (cluster.shows(leader, "early"), cluster.shows(leader, "late")) == (False, True)
        cluster.run(0.3)
        assert not cluster.shows(leader, "late")


def test_a_sealed_cluster_ends_no_key_until_the_seal_is_lifted() -> None:
    """Its state stays that of its final backup."""
    with running(1) as cluster:
        cluster.set(500, "login")
        leader = cluster.leader
        seals: list[Seal] = ["closed", ""]
        for seal in seals:
            assert leader.server.core.seal(leader.local_now(), leader.server.term, seal)
            leader.wake()
            cluster.run(1)
            assert cluster.holds(leader, "login") == bool(seal)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
def test_keys_end_on_time_under_random_crashes_and_pauses(seed: int) -> None:
    """None is shown after its deadline or missing before, at any server, and the replicas stay equal."""
    rng, keys = Random(seed), list[tuple[str, float, float]]()
    with mock.patch.object(keyspace, "EXPIRED_KEYS_MAX", 1), running(seed) as cluster:
        clock = cluster.simulation.clock
        for number in range(8):
            ttl_s, began = rng.choice((0.3, 0.6, 2, 5)), clock.now
            cluster.set(int(1000 * ttl_s), *(f"login/{number}/{row}" for row in range(5)))
            keys.append((f"login/{number}/{rng.randrange(5)}", began + ttl_s - 0.01, clock.now + ttl_s + 0.01))
            struck = rng.choice(([cluster.leader], [cluster.follower], cluster.all))
            is_crash = rng.random() < 0.5
            for process in struck:
                process.crash(0, is_torn=False) if is_crash else process.pause()
            cluster.run(rng.choice((0.05, 0.5, 2)))
            for process in struck:
                process.start() if is_crash else process.resume()
            cluster.until(lambda: all(one.server.running for one in cluster.all))
            for key, earliest, latest in keys[-3:]:
                process, asked = rng.choice((cluster.leader, cluster.follower)), clock.now
                assert asked < latest if cluster.shows(process, key) else clock.now > earliest, key
            cluster.until(lambda: not why_not_agreed(cluster.simulation.servers))
        cluster.run(5.1)
        cluster.until(lambda: not why_not_agreed(cluster.simulation.servers))
        assert why_not_the_same(cluster.simulation.servers) == ""
