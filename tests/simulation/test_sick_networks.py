"""A leader that loses large packets gives way, and events that only look similar cause no election."""

from contextlib import contextmanager
from itertools import permutations
from unittest import mock

import pytest
from attrs import evolve
from msgspec.structs import replace

from actors.config import RAFT_TIMING
from actors.edge.console.views import health_view
from actors.edge.gateway.operations.reports import with_verdict
from actors.raft.core.broken_links import BrokenLinks
from actors.raft.core.leader import BATCH_BYTES, WINDOW_MESSAGES
from tests.simulation import timed_cluster
from tests.simulation.agreement import why_not_agreed
from tests.simulation.large_packets import DIRECTIONS, PACKET_BYTES, links_of
from tests.simulation.lifecycle import Lifecycle
from tests.simulation.weather import CALM

pytestmark = pytest.mark.slow

WEATHER = evolve(CALM, disk_s=0.002, turn_s=0.002, batch_bytes=BATCH_BYTES, window_messages=WINDOW_MESSAGES)


@contextmanager
def running(profile="local", **changes):
    """A calm cluster. In the end its network is repaired, and every server has to catch up."""
    weather = evolve(WEATHER, timing=RAFT_TIMING[profile], **changes)
    with mock.patch.object(timed_cluster, "CALM", weather), timed_cluster.running(1) as cluster:
        cluster.simulation.network.kind = "reliable"
        for process in cluster.all:
            process.has_callers = False
        cluster.run(3)
        yield cluster
        cluster.simulation.network.heal()
        cluster.until(lambda: not why_not_agreed(cluster.simulation.servers))


@contextmanager
def elections(cluster, *allowed):
    before = cluster.leader.server.term
    yield
    assert max(process.server.term for process in cluster.all) - before in allowed


def lose_large_packets(cluster, *hosts):
    for host in hosts:
        cluster.simulation.network.limit(links_of(host.id, cluster.simulation.processes), PACKET_BYTES)


def write(cluster, seconds, **options):
    """Send a large write to the leader, and return whether it is acknowledged within this time."""
    writer = cluster.simulation.large_writer
    writer.acknowledged_at.clear()
    writer.write(cluster.leader.id, timeout_ms=seconds * 1000, **options)
    cluster.run(seconds)
    return bool(writer.acknowledged_at)


def longest_read_s(cluster, seconds):
    """Read at the leader five times a second, beside large writes. Every read has to succeed."""
    leader = cluster.leader
    with cluster.reading(leader) as (begin, finished):
        for _ in range(seconds):
            cluster.simulation.large_writer.write(leader.id)
            for _ in range(5):
                begin()
                cluster.run(0.2)
    assert [code for code, _ in finished] == ["ok"] * 5 * seconds
    return max(took_s for _, took_s in finished)


def failed_checks(process):
    """The lines that the command `health` marks as failed."""
    lines = health_view(with_verdict(Lifecycle(process).health())).splitlines()
    return {line[3:].partition(":")[0] for line in lines if line.startswith("[-]") and "UNHEALTHY" in lines[0]}


@pytest.mark.parametrize("direction", DIRECTIONS)
@pytest.mark.parametrize(("profile", "voters"), [("local", 3), ("local", 5), ("wan", 3)])
def test_a_sick_leader_costs_one_election(profile, voters, direction):
    with running(profile, voters=voters) as cluster, elections(cluster, 1):
        cluster.simulation.large_writer.check_sick_leader(direction)
        assert all(write(cluster, 5) for _ in range(3))


def test_a_leader_soon_asks_again_if_its_probes_have_crossed_entries(monkeypatch):
    """In the first round, each receiver has a longer log than the probe names, and so would not vote."""
    asked_at, ask, arrive = [], BrokenLinks._ask_for_probes, BrokenLinks.on_probe_arrived
    monkeypatch.setattr(BrokenLinks, "_ask_for_probes", lambda self: (asked_at.append(self._state.now), ask(self)))
    monkeypatch.setattr(
        BrokenLinks,
        "on_probe_arrived",
        lambda self, sender, report: arrive(self, sender, replace(report, would_vote=len(asked_at) > 1)),
    )
    with running(voters=4) as cluster, elections(cluster, 1):
        lose_large_packets(cluster, cluster.leader)
        write(cluster, 15)
    assert asked_at[1] - asked_at[0] < 2


def test_a_server_that_gave_way_lets_the_others_win_the_next_elections():
    """No large entry follows the first, so its log is as long as theirs."""
    with running() as cluster:
        sick = cluster.leader
        lose_large_packets(cluster, sick)
        write(cluster, 10)
        for _ in range(6):
            assert cluster.leader is not sick
            cluster.leader.restart_raft(0.0)
            cluster.run(3)


def test_a_slow_link_causes_no_election():
    with running() as cluster, elections(cluster, 0):
        cluster.simulation.network.bytes_per_s = 1_000
        assert all(write(cluster, 10) for _ in range(3))


def test_a_large_command_on_a_slow_link_causes_no_election():
    with running() as cluster, elections(cluster, 0):
        cluster.simulation.network.bytes_per_s = 20_000
        leader = cluster.leader
        assert not write(cluster, 20, size=500_000)
        for process in cluster.all:
            report = Lifecycle(process).health()
            assert report["commit_stall"]
            assert report["healthy"]
            assert "commits" not in {check["name"] for check in report["checks"]}
        cluster.run(30)
        assert cluster.holds(leader, "large")


def test_a_snapshot_that_the_majority_needs_causes_no_election():
    with running(chunk_bytes=256 << 10) as cluster, elections(cluster, 0):
        leader = cluster.leader
        behind, stuck = (process for process in cluster.all if process is not leader)
        behind.crash(0, is_torn=False)
        cluster.run(2)
        assert write(cluster, 5, size=200_000)
        leader.take_snapshot(0)
        cluster.run(1)
        cluster.simulation.network.bytes_per_s = 20_000
        stuck.server.disk.stuck_until = cluster.simulation.clock.now + 20
        behind.start()
        assert not write(cluster, 8)
        assert behind.id in leader.server.core.sender.outgoing
        cluster.simulation.network.heal()
        cluster.run(30)
        assert cluster.holds(behind, "large")


def test_one_sick_follower_causes_no_election_even_if_the_other_disk_stalls():
    with running() as cluster, elections(cluster, 0):
        sick, other = (process for process in cluster.all if process is not cluster.leader)
        lose_large_packets(cluster, sick)
        assert all(write(cluster, 5) for _ in range(3))
        assert not failed_checks(cluster.leader)
        other.server.disk.stuck_until = cluster.simulation.clock.now + 15
        assert write(cluster, 17)


@pytest.mark.parametrize("spares_leader", [False, True])
def test_a_stall_of_disks_fails_health_and_causes_no_election(spares_leader):
    with running() as cluster, elections(cluster, 0):
        for process in cluster.all:
            if not (spares_leader and process.leads):
                process.server.disk.stuck_until = cluster.simulation.clock.now + 20
        assert not write(cluster, 4)
        assert not any("commits" in failed_checks(process) for process in cluster.all)
        cluster.run(2)
        assert all("commits" in failed_checks(process) for process in cluster.all)
        assert write(cluster, 16)
        assert not any(failed_checks(process) for process in cluster.all)


def test_a_brief_fault_causes_no_election():
    with running() as cluster, elections(cluster, 0):
        leader = cluster.leader
        lose_large_packets(cluster, leader)
        assert not write(cluster, 5)
        cluster.simulation.network.heal()
        cluster.run(0.5)
        for peer in leader.server.core.state.peers:
            leader.server.conduct.link_broke(leader.local_now(), peer)
        assert write(cluster, 15)


@pytest.mark.parametrize("why", ["a follower is dead", "the followers are apart", "one way between them is sick"])
def test_a_leader_that_nobody_can_replace_keeps_its_term_and_answers_reads(why):
    with running() as cluster, elections(cluster, 0):
        leader = cluster.leader
        followers = [process for process in cluster.all if process is not leader]
        if why == "a follower is dead":
            followers[0].crash(0, is_torn=False)
        elif why == "one way between them is sick":
            cluster.simulation.network.limit({(followers[0].id, followers[1].id)}, PACKET_BYTES)
        else:
            cluster.simulation.network.cut(set(permutations(process.id for process in followers)))
        lose_large_packets(cluster, leader)
        assert longest_read_s(cluster, 30) < 0.2
        assert "commits" in failed_checks(leader) & failed_checks(followers[1])
        cluster.simulation.start(followers[0])
        cluster.run(1)


@pytest.mark.parametrize(("voters", "sick"), [(3, 3), (5, 5), (5, 3)])
def test_reads_never_pause_and_nobody_is_elected_until_a_majority_is_healthy(voters, sick):
    with running(voters=voters) as cluster:
        with elections(cluster, 0):
            lose_large_packets(cluster, *sorted(cluster.all, key=lambda process: not process.leads)[:sick])
            assert longest_read_s(cluster, 30) < 0.2
        with elections(cluster, 1):
            cluster.simulation.network.size_limits.clear()
            cluster.simulation.large_writer.check_sick_leader("both")


@pytest.mark.parametrize("choose_far", [min, max])
def test_a_leader_hands_over_to_the_voter_that_is_near_now(choose_far):
    with running() as cluster:
        leader, network = cluster.leader, cluster.simulation.network
        far, arrivals = choose_far(leader.server.core.state.peers), network.arrivals

        def delayed(_, now, source, target, message, **options):
            return [at + 0.04 * (far in (source, target)) for at in arrivals(now, source, target, message, **options)]

        with mock.patch.object(type(network), "arrivals", delayed), elections(cluster, 1):
            cluster.run(3)
            leader.transfer("")
            cluster.run(3)
        assert cluster.leader.id not in (leader.id, far)
