"""When a cluster's store is full, by the memory that its voters report."""

import pytest

from actors.raft.memory.budget import LASTING_S, OVERDRAFT_SHARE, WARNING_SHARE, MemoryBudget, Usage
from actors.raft.memory.gauge import Gauge, WorkingMemory
from storage.usage.growth import Growth
from transport.system.memory import MemoryReading, MemoryUse

MIB = 1 << 20


def gauge_for(limit):
    sizes = WorkingMemory.under(limit * MIB)
    return Gauge(sizes, sizes.history)


def server(store, *, app=50, limit=1024, spike=0, gauge=None, now=0):
    """All in MiB. store: the memory of its data. spike: what the process takes beside that."""
    own, gauge = (48 + store + spike) * MIB, gauge or gauge_for(limit)
    gauge.note(now, MemoryReading((MemoryUse(own + app * MIB, limit * MIB),), own))
    return gauge.usage(store * MIB, store * MIB)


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
    warned = next(mib for mib in range(1, limit) if judged(server(mib, limit=limit)).usage.share >= WARNING_SHARE)
    full = next(mib for mib in range(1, limit) if judged(server(mib, limit=limit)).is_full)
    assert warned < 0.75 * full
    assert 0.8 * limit < 48 + 50 + sum(WorkingMemory.under((limit - 50) * MIB)) / MIB + 1.75 * full < limit


def test_ten_million_rows_fit_into_5_gib():
    assert not judged(server(210 * 10**7 // MIB, app=100, limit=5120)).is_full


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
    assert judged(large, small, None, budget=budget, now=LASTING_S).is_full


def test_a_store_may_have_leases_and_no_keys():
    assert not judged(Usage(size=0, held=500, budget=MIB, margin=MIB, limit=2 * MIB)).is_over


def test_followers_that_lag_hide_no_growth():
    assert judged(server(600), server(100), server(100)).is_full


@pytest.mark.parametrize("usage", [server(5, app=960), server(5, spike=900), server(200, app=15_900, limit=16_384)])
def test_a_small_store_is_not_blamed_for_other_programs(usage):
    assert judged(usage).usage.share < WARNING_SHARE
    assert judged(usage).admits_restore(5 * MIB)


@pytest.mark.parametrize(("spike", "is_full"), [(450, False), (500, True)])
def test_the_size_of_the_process_counts_only_near_the_kill(spike, is_full):
    assert judged(server(380, spike=spike)).is_full == is_full


@pytest.mark.parametrize(("after_s", "is_full"), [(LASTING_S - 1, False), (LASTING_S, True)])
def test_another_process_counts_once_it_has_kept_its_memory(after_s, is_full):
    server(380, gauge=(gauge := gauge_for(1024)))
    server(380, app=200, gauge=gauge, now=0.5)
    assert judged(server(380, app=200, gauge=gauge, now=after_s)).is_full == is_full


@pytest.mark.parametrize("overdraft", [1, 1 + OVERDRAFT_SHARE])
def test_deleting_a_tenth_makes_room_although_the_process_keeps_its_memory(overdraft):
    budget, full = MemoryBudget(), next(mib for mib in range(1024) if judged(server(mib)).is_full)
    sizes = [round(full * overdraft), full - 4, round(0.9 * full * overdraft), full - 4, full]
    states = [judged(server(mib, spike=600 - mib), budget=budget).is_full for mib in sizes]
    assert states == [True, True, False, False, True]


def test_a_cluster_that_is_over_its_budget_at_the_upgrade_is_full_only_near_the_kill():
    budget = MemoryBudget(is_exempt=True)
    states = [(judged(server(mib), budget=budget).is_over, budget.is_full) for mib in (700, 880, 800, 300)]
    assert states == [(True, False), (True, True), (True, False), (False, False)]


@pytest.mark.parametrize(("after_s", "store", "is_full"), [(20, 300, False), (600, 300, True), (20, 350, True)])
def test_an_upgraded_cluster_stays_exempt_until_its_application_has_started(after_s, store, is_full):
    budget = judged(server(300, app=0), budget=MemoryBudget(is_exempt=True))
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


@pytest.mark.parametrize(
    ("store", "result", "beside", "is_admitted"),
    [(0, 420, 420, True), (0, 460, 460, False), (400, 400, 400, True), (400, 400, 480, False), (600, 600, 0, True)],
)
def test_a_restore_has_to_fit_the_budget_and_beside_the_store(store, result, beside, is_admitted):
    assert judged(server(store, spike=beside)).admits_restore(result * MIB) == is_admitted


@pytest.mark.parametrize(("store", "mib", "waits"), [(550, 20, False), (800, 1, False), (800, 20, True)])
def test_heavy_writes_are_slowed_while_the_spare_runs_out(store, mib, waits):
    budget = judged(server(store))
    budget.pace(0, mib * MIB)
    assert (budget.paused_until > 0) == waits


def test_a_nearly_full_store_is_writable_again_after_the_peak_of_another_program():
    budget = MemoryBudget()
    assert 0.97 < server(392).share < 1
    assert [judged(server(392, app=app), budget=budget).is_full for app in (50, 300, 50)] == [False, True, False]


@pytest.mark.parametrize(("store", "spike", "is_admitted"), [(400, 500, True), (450, 0, True), (450, 450, False)])
def test_new_leases_and_locks_are_refused_only_if_they_would_cause_the_kill(store, spike, is_admitted):
    budget = judged(server(store, spike=spike), budget=judged(server(400)))
    lock = Growth(0, 0, adds_to_leases=True)
    # The application had many leases before, and only their further growth counts.
    assert [budget.admits(lock, leases * MIB) for leases in (20, 20.5, 21, 20)] == [True, True, is_admitted, True]
    assert budget.admits(Growth(0, 0))


@pytest.mark.parametrize(("spike", "seconds"), [(40, 1.3), (80, 5), (90, 10)])
def test_the_pace_of_writes_falls_with_the_memory_that_the_application_leaves(spike, seconds):
    budget = judged(server(40, app=1336, limit=1536, spike=spike))
    budget.pace(0, 20 * MIB)
    assert budget.paused_until == pytest.approx(seconds, abs=0.5)
