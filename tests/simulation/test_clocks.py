"""Among three voters, one wrong clock ends nothing early and nothing late."""

import pytest

from actors.raft.core.entries import wall_of
from actors.raft.core.messages import ClockAnswer
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.protocol import Put
from tests.simulation.process import Process
from tests.simulation.timed_cluster import HOUR_MS, Cluster, running

ERRORS = pytest.mark.parametrize("error_ms", [2 * HOUR_MS, -2 * HOUR_MS])


def voters(cluster: Cluster) -> tuple[Process, ...]:
    """The leader, and the two others."""
    leader = cluster.leader
    others = [one for one in cluster.all if one is not leader and leader.members().get(one.id)]
    assert len(others) == 2
    return leader, *others


def warnings(process: Process) -> str:
    return " ".join(process.server.wall_clock.warnings())


def assert_keeps_time(cluster: Cluster) -> None:
    """The login lasts, a new code ends on time, and every entry in the log has a true time."""
    cluster.set(400, code := f"code/{cluster.true_ms}")
    leader = cluster.leader
    assert (cluster.shows(leader, "login"), cluster.shows(leader, code)) == (True, True)
    cluster.run(0.45)
    assert not cluster.shows(leader, code)
    stamps = [wall_of(data) for data, _, _ in leader.server.log if wall_of(data)]
    assert stamps[-1] == pytest.approx(cluster.true_ms, abs=1_000)
    assert max(stamps) - min(stamps) < 60_000


def restart_under(cluster: Cluster, leader: Process, *others: Process) -> None:
    """All stop, so none remembers the time. These start again, and the first one leads."""
    cluster.run(0.5)
    for process in cluster.all:
        process.crash(0, is_torn=False)
    cluster.run(2)
    for process in leader, *others:
        process.start()
    cluster.until(lambda: all(one.server.running for one in (leader, *others)))
    leader.server.core.election.hurry()
    leader.wake()
    assert cluster.leader is leader


@ERRORS
def test_a_leaders_clock_that_jumps_to_and_fro_decides_nothing(error_ms: int) -> None:
    with running(1) as cluster:
        cluster.set(HOUR_MS, "login")
        for jump_ms in error_ms, 0, -error_ms, 3_000:
            cluster.errors_ms[cluster.leader.id] = jump_ms
            assert_keeps_time(cluster)


@ERRORS
@pytest.mark.parametrize("old_leader", ["lives", "dies"])
def test_a_wrong_clock_decides_nothing_when_its_server_takes_over(error_ms: int, old_leader: str) -> None:
    with running(1) as cluster:
        leader, wrong, _ = voters(cluster)
        cluster.errors_ms[wrong.id] = error_ms
        cluster.set(HOUR_MS, "login")
        assert_keeps_time(cluster)
        leader.transfer(wrong.id)
        cluster.until(lambda: wrong.server.core.role != "follower")
        if old_leader == "dies":
            leader.crash(0, is_torn=False)
        cluster.until(lambda: wrong.server.core.leader.is_established)
        assert wrong.server.wall_clock.is_sure(), "no write waits for the clocks after a failover"
        assert_keeps_time(cluster)


@pytest.mark.slow_after(1)
@ERRORS
@pytest.mark.parametrize(("started", "wrong"), [(3, 0), (2, 0), (2, 1)])
def test_a_wrong_clock_decides_nothing_after_all_servers_were_down(error_ms: int, started: int, wrong: int) -> None:
    with running(1) as cluster:
        three = voters(cluster)
        cluster.set(HOUR_MS, "login")
        cluster.errors_ms[three[wrong].id] = error_ms
        restart_under(cluster, *three[:started])
        assert_keeps_time(cluster)


def test_late_answers_do_not_look_like_clocks_that_are_behind() -> None:
    with running(1) as cluster:
        leader = cluster.leader
        cluster.errors_ms[leader.id] = HOUR_MS
        cluster.run(1)
        clocks = leader.server.core.clocks
        answers = {one.id: one.server.core.clocks.answer(clocks.question()) for one in voters(cluster)[1:]}
        leader.pause()
        cluster.run(3)
        leader.server.core.state.now = leader.local_now()
        for peer, answer in answers.items():
            clocks.on_answer(peer, answer)
        assert clocks.time_ms() == pytest.approx(cluster.true_ms, abs=300)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("late_s", [0.3, 1.5, 30])
def test_a_leader_that_last_heard_a_late_heartbeat_dates_no_change_too_early(late_s: float) -> None:
    """The answers to its first question are just as late, so they do not disprove the heartbeat's time."""
    with running(1) as cluster:
        cluster.run(1)
        leader, *others = voters(cluster)
        server, clocks = leader.server, leader.server.core.clocks
        heartbeat = clocks.question()
        leader.pause()
        cluster.run(late_s)
        server.core.state.now = leader.local_now()
        clocks.answer(heartbeat)
        clocks.won()
        assert server.wall_clock.error_s() == 0

        asked_ms, answered_ms = clocks.question().asked_ms, cluster.true_ms
        cluster.run(late_s)
        server.core.state.now = leader.local_now()
        for one in others:
            clocks.on_answer(one.id, ClockAnswer(asked_ms, answered_ms))
        assert clocks.is_sure
        assert -0.05 * late_s <= server.wall_clock.error_s() <= 0.01  # The simulated clocks drift.


@ERRORS
def test_a_leader_whose_clock_jumps_dates_changes_by_the_clusters_time(error_ms: int) -> None:
    with running(1) as cluster:
        cluster.run(1)
        leader = cluster.leader
        cluster.errors_ms[leader.id] = error_ms
        for _ in range(3):
            assert leader.server.wall_clock.error_s() == pytest.approx(error_ms / 1000, abs=0.2)
            cluster.run(0.5)


def test_a_wrong_clock_is_named_by_the_leader_and_by_its_own_server() -> None:
    with running(1) as cluster:
        leader, wrong, sound = voters(cluster)
        cluster.errors_ms[wrong.id] = 2 * HOUR_MS
        for _ in range(3):
            cluster.run(3)
            for process in cluster.all:
                process.server.wall_clock.look(cluster.simulation.clock.now)
        assert "this server's clock is about 7200 s ahead" in warnings(wrong)
        assert f"{leader.server.configuration.name_of(wrong.id)}'s clock is about 7200 s ahead" in warnings(leader)
        assert warnings(sound) == ""


@pytest.mark.parametrize("error_s", [600, -600])
@pytest.mark.parametrize("wrong", [0, 1], ids=["leader", "follower"])
def test_only_the_server_with_the_wrong_clock_measures_it_and_logs_it_once(wrong, error_s) -> None:
    with running(1) as cluster:
        three, logged = voters(cluster), []
        cluster.errors_ms[three[wrong].id] = error_s * 1000
        for _ in range(4):
            cluster.run(3)
            for number, process in enumerate(three):
                process.server.wall_clock.look(now := cluster.simulation.clock.now)
                logged += [number] * ("about 600 s" in process.server.wall_clock.warning_to_log(now))
        offsets = [round(process.server.wall_clock.offset_s()) for process in three]
        assert (logged, offsets) == ([wrong], [error_s * (number == wrong) for number in range(3)])


def test_without_a_majority_of_clocks_writes_go_on_and_every_server_warns() -> None:
    with running(1) as cluster:
        three = voters(cluster)
        cluster.set(HOUR_MS, "login")
        cluster.errors_ms |= {one.id: hours * HOUR_MS for one, hours in zip(three, (2, 4, 6), strict=True)}
        assert_keeps_time(cluster)
        cluster.run(0.5)
        assert all("no majority has the same time" in warnings(one) for one in three)
        cluster.set_clocks(0)
        cluster.run(1)
        assert not any(map(warnings, three))


@ERRORS
def test_a_claim_lasts_its_time_through_an_outage_and_a_jump_of_all_clocks(error_ms: int) -> None:
    queue, claimed = "replicated/c/i/q/", "replicated/c/i/~queue/q/claimed/a/1"
    with running(1) as cluster:
        cluster.write(Put(queue + "1", b"1"))
        cluster.write(Claim(queue, 2_000, ["a"]))
        cluster.set_clocks(error_ms)
        restart_under(cluster, *voters(cluster))
        cluster.run(1.2)
        assert cluster.shows(cluster.leader, claimed)
        cluster.run(1.2)
        assert all(cluster.holds(one, queue + "1~lost") for one in voters(cluster))
