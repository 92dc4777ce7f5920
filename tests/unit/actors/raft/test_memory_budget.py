"""When a cluster's store is full, by the memory that its voters report."""

from itertools import count

import pytest

from actors.raft.memory_budget import REPORT_LASTS_S, WARNING_SHARE, Gauge, MemoryBudget, Usage
from storage.growth import Growth

MIB = 1 << 20


def server(store, *, app=50, limit=1024, size=None, gauge=None, now=0):
    """All in MiB. store: its memory."""
    own, size = (48 + store) * MIB, store if size is None else size
    return (gauge or Gauge()).read(now, size * MIB, own=own, used=own + app * MIB, limit=limit * MIB)


def judged(*usages, budget=None, now=0.0):
    """As the first server sees it. None is a silent voter."""
    budget, voters = budget or MemoryBudget(), "abcde"[: len(usages)]
    for name, usage in zip(voters, usages, strict=True):
        if usage:
            budget.hear(now, name, usage)
    budget.decide(now, usages[0], voters)
    return budget


@pytest.mark.parametrize("limit", [180, 256, 1024, 5120])
def test_a_growing_store_is_warned_of_and_then_full_while_its_peak_still_fits(limit):
    warned = next(mib for mib in range(1, limit) if judged(server(mib, limit=limit)).share >= WARNING_SHARE)
    full = next(mib for mib in range(1, limit) if judged(server(mib, limit=limit)).is_full)
    assert warned < 0.75 * full
    assert 0.8 * limit < 48 + 50 + 1.6 * full < limit


def test_ten_million_rows_fit_into_5_gib_with_their_history():
    assert not judged(server(250 * 10**7 // MIB + 500, app=100, limit=5120)).is_full


@pytest.mark.parametrize("odd", [server(300, app=670), server(300, limit=400)], ids=["leaking", "undersized"])
def test_a_minority_refuses_nothing_even_if_it_leads(odd):
    sound = server(300)
    assert not judged(odd, sound, sound).is_full
    assert not judged(odd, odd, sound, sound, Usage()).is_full
    assert not judged(odd, None, None).is_full
    assert judged(sound, odd, odd).is_full


def test_a_dead_voter_lends_no_room():
    small, large = server(600), server(600, limit=2048)
    budget = judged(large, small, large)
    assert not budget.is_full
    assert judged(large, small, None, budget=budget, now=REPORT_LASTS_S).is_full


def test_followers_that_lag_hide_no_growth():
    assert judged(server(600), server(100), server(100)).is_full


def test_a_small_store_is_not_blamed_for_its_application():
    assert not judged(server(5, app=960)).is_over
    assert not judged(server(900, size=5)).is_over


@pytest.mark.parametrize(("memory", "after_s", "is_full"), [(600, 2, False), (600, 60, True), (860, 0, True)])
def test_a_spike_counts_only_if_it_lasts_or_comes_near_the_kill(memory, after_s, is_full):
    server(400, gauge=(gauge := Gauge()))
    assert judged(server(memory, size=400, gauge=gauge, now=after_s)).is_full == is_full


def test_deletes_make_room_although_the_process_keeps_its_memory():
    gauge, budget, times = Gauge(), MemoryBudget(), count(0, 60)

    def is_full(memory, size):
        return judged(server(memory, size=size, gauge=gauge, now=next(times)), budget=budget).is_full

    assert [is_full(550, size) for size in (1000, 990, 500, 970, 1000)] == [True, True, False, False, True]
    # Values that compress less fill it sooner.
    assert [is_full(550, 500), is_full(550, 600), is_full(610, 630)] == [False, False, True]


def test_a_cluster_that_is_over_its_budget_at_the_upgrade_is_full_only_near_the_kill():
    budget = MemoryBudget(is_exempt=True)
    states = [(judged(server(mib), budget=budget).is_over, budget.is_full) for mib in (700, 880, 800, 400)]
    assert states == [(True, False), (True, True), (True, False), (False, False)]


@pytest.mark.parametrize(("after_s", "store", "is_full"), [(20, 400, False), (600, 400, True), (20, 450, True)])
def test_an_upgraded_cluster_stays_exempt_until_its_application_has_started(after_s, store, is_full):
    budget = judged(server(400, app=0), budget=MemoryBudget(is_exempt=True))
    judged(server(store, app=0), budget=budget, now=after_s)
    assert judged(server(store, app=400), budget=budget, now=after_s + 1).is_full == is_full


def test_jobs_have_an_overdraft_that_ends():
    budget = judged(server(640))
    assert not budget.admits(Growth(1, 1))
    assert sum(budget.admits(Growth(MIB, MIB, is_work=True)) for _ in range(100)) == 40
    assert budget.admits(Growth(0, MIB))


def test_just_before_the_kill_only_small_values_are_replaced():
    budget = judged(server(900))
    assert [budget.admits(Growth(0, written)) for written in (0, 300, MIB)] == [True, True, False]


@pytest.mark.parametrize(("store", "fitting", "too_large"), [(0, 600, 700), (550, 300, 330)])
def test_a_restore_has_to_fit_the_budget_and_beside_the_store(store, fitting, too_large):
    budget = judged(server(store))
    assert not budget.begin_restore(7, replaces=True)
    assert judged(server(store + fitting, size=store), budget=budget).admits_restore(7)
    assert not judged(server(store + too_large, size=store), budget=budget).admits_restore(7)


def test_a_restore_adds_nothing_to_a_full_store():
    assert judged(server(550)).begin_restore(7, replaces=False) == 1


@pytest.mark.parametrize(("store", "mib", "waits"), [(550, 20, False), (800, 1, False), (800, 20, True)])
def test_heavy_writes_are_slowed_while_the_spare_runs_out(store, mib, waits):
    budget = judged(server(store))
    budget.pace(0, mib * MIB)
    assert (budget.paused_until > 0) == waits
