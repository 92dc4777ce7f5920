"""The estimates of long waits, and their lines in the log."""

from actors.edge.console.views import health_view, status_view
from actors.edge.gateway.operations.reports import with_verdict
from actors.edge.gateway.operations.status import ServerStatus
from actors.raft.status import RaftStatus
from actors.shared.progress import Progress, ProgressTracker, WorkDone


def follow(*works):
    """Measure once a second. Returns what is shown in the end, and the log."""
    lines = []
    tracker = ProgressTracker(lambda _, line: lines.append(line))
    for now, work in enumerate(works):
        tracker.measure(now, work)
    return tracker.shown, lines


def steps(*done, total=1000):
    return [WorkDone("work", one, total) for one in done]


def test_work_that_was_done_before_the_first_look_is_no_speed():
    assert follow(*steps(500))[0] == [Progress("work", 50, None)]
    assert follow(*steps(500, 510, 520))[0] == [Progress("work", 52, 48)]


def test_the_estimate_follows_the_recent_speed_and_ends_with_a_standstill():
    assert follow(*steps(0, *range(460, 501)))[0] == [Progress("work", 50, 500)]
    assert follow(*steps(0, *[500] * 40))[0] == [Progress("work", 50, None)]


def test_a_finished_part_still_counts_as_done():
    assert follow(*steps(600, 700), *steps(300, total=500))[0] == [Progress("work", 80, 2)]


def test_more_work_or_another_task_gets_a_new_estimate():
    assert follow(*steps(0, 100), *steps(200, 300, total=2000))[0] == [Progress("work", 15, 17)]
    assert follow(*steps(0, 100), WorkDone("other", 1, 10))[0] == [Progress("other", 10, None)]
    assert follow(*steps(0, 100), WorkDone("other"))[0] == [Progress("other", None, None)]


def test_only_a_long_task_is_logged_and_ever_more_rarely():
    assert follow(*steps(0, 900), None) == ([], [])
    assert follow(*steps(*range(0, 150, 10)))[1] == [
        "work: 2% done, about 1 min 38 s left",
        "work: 12% done, about 1 min 28 s left",
    ]
    assert len(follow(*steps(*[1] * 3600))[1]) < 60


def test_status_and_health_print_the_progress():
    status = ServerStatus(raft=RaftStatus(progress=[Progress("work", 40, 12)]), known_level=1).to_json()
    health = {"node": "a", "healthy": True, "ready": True, "checks": [], "progress": status["progress"]}

    assert "work: 40% done, about 12 s left" in status_view(status)
    assert "work: 40% done, about 12 s left" in health_view(with_verdict(health))
