"""When the work since the last snapshot makes another one due."""

import pytest

from actors.raft.replay_cost import ReplayCost

SIZE = 1_000


def account(*, is_building=False):
    """A start takes 0.5 s, and loading the snapshot takes 2 s more."""
    cost = ReplayCost(0, 0.5)
    cost.saved(0, SIZE, 2, is_building=is_building)
    return cost


def snapshots(cost, work, size=SIZE, *, is_building=False):
    """The periods after which a snapshot is made. work: the seconds of work in each period."""
    made = []
    for period, seconds in enumerate(work):
        cost.spent_s += seconds
        if cost.look(cost.look_at, size, is_building=is_building):
            cost.saved(cost.spent_s, size, 2, is_building=is_building)
            made.append(period)
    return made


@pytest.mark.parametrize(
    ("work", "made"),
    [
        pytest.param([2, 1, 2, 1, 0, 0], [4], id="bulk work"),
        pytest.param([0.2, 2, 2] + [0.2] * 100, [3], id="bulk work amid traffic"),
        pytest.param([0.1] * 50 + [0], [50], id="slow bulk work"),
        pytest.param([1, 0, 1, 0, 1, 0], [5], id="bursts that add up"),
        pytest.param([0.001, 0, 0], [], id="a small write"),
        pytest.param([0.5, 1] * 100, [], id="steady traffic"),
        pytest.param([0.02, 0] * 500, [], id="light traffic with gaps"),
    ],
)
def test_a_snapshot_follows_the_end_of_much_work(work, made):
    assert snapshots(account(), work) == made


@pytest.mark.parametrize(("size", "made"), [(SIZE // 4, [1]), (SIZE * 3 // 4, [])])
def test_dropped_indexes_count_as_the_time_to_load_them(size, made):
    assert snapshots(account(), [0, 0, 0], size) == made


def test_no_snapshot_is_made_in_the_pause_of_a_build():
    assert snapshots(account(), [2, 2, 0], is_building=True) == []


def test_a_snapshot_from_the_end_of_a_build_is_replaced():
    assert snapshots(account(is_building=True), [0, 0]) == [0]


def test_work_during_a_snapshot_is_not_covered_by_it():
    snapshots(cost := account(), [2, 2, 2])
    cost.saved(2, SIZE, 2, is_building=False)
    assert snapshots(cost, [0, 0]) == [0]


def test_many_bursts_cause_few_snapshots_but_the_last_burst_is_covered():
    assert snapshots(account(), [3, 0] * 50 + [0] * 500) == [1, 3, 5, pytest.approx(201, abs=1)]


def test_a_slow_snapshot_counts_although_the_next_burst_begins_before_it_is_saved():
    cost, made = account(), 0
    for _ in range(50):
        is_due, covered_s = cost.look(cost.look_at, SIZE, is_building=False), cost.spent_s
        cost.spent_s += 3
        assert not cost.look(cost.look_at, SIZE, is_building=False)
        if is_due:
            cost.saved(covered_s, SIZE, 2, is_building=False)
            made += 1
    assert made == 3


def test_the_snapshot_after_a_build_does_not_wait_because_of_earlier_bursts():
    snapshots(cost := account(), [3, 0] * 3)
    snapshots(cost, [2, 2], is_building=True)
    assert snapshots(cost, [0, 0]) == [0]
