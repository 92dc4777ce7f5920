"""How one server divides its memory."""

import pytest

from actors.raft.memory.budget import LASTING_S, PEAK_FACTOR
from actors.raft.memory.gauge import Gauge, WorkingMemory
from transport.system.memory import MemoryReading, MemoryUse

MIB = 1 << 20
OWN = 70


def gauged(*limits, gauge=None, now=0.0, sessions=0, history=0):
    """Each limit comes with the memory of the other processes under it. All sizes are in MiB."""
    default = WorkingMemory.under(limits[0][0] * MIB)
    gauge = gauge or Gauge(default._replace(history=history * MIB or default.history), default.history)
    uses = tuple(MemoryUse((OWN + others) * MIB, limit * MIB) for limit, others in limits)
    gauge.note(now, MemoryReading(uses, OWN * MIB), sessions * MIB)
    return gauge


def budget(gauge):
    return gauge.usage(0, 0).budget


def test_the_budget_sets_aside_only_what_suits_the_memory_that_is_left():
    assert budget(gauged((512, 330))) == pytest.approx(35 * MIB, rel=0.02)


def test_sessions_leave_a_small_container_its_budget():
    assert budget(gauged((128, 0), sessions=30)) == budget(gauged((128, 0)))


@pytest.mark.parametrize(("limit", "others", "sessions"), [(256, 0, 25), (512, 330, 12), (1024, 0, 42)])
def test_sessions_take_their_room_from_the_working_memory(limit, others, sessions):
    without, gauge = gauged((limit, others)), gauged((limit, others), sessions=sessions)
    full = budget(gauge)
    assert sum(without.working_memory(full)) - sum(gauge.working_memory(full)) == pytest.approx(sessions * MIB)


def test_sessions_leave_the_server_enough_working_memory_to_run():
    gauge = gauged((128, 0), sessions=42)
    assert gauge.working_memory(budget(gauge)) == WorkingMemory.under(96 * MIB)


@pytest.mark.parametrize(("limit", "history"), [(512, 8), (2048, 16), (16384, 32)])
def test_a_history_that_is_small_beside_the_limit_never_shrinks(limit, history):
    assert gauged((limit, limit - OWN)).working_memory(MIB).history == history * MIB


@pytest.mark.parametrize(("limit", "others"), [(256, 0), (512, 330), (1024, 500), (8192, 7500)])
@pytest.mark.parametrize("history", [0, 1024])
def test_the_working_memory_always_fits_beside_the_peak_of_the_data(limit, others, history):
    gauge = gauged((limit, others), history=history)
    for tenth in range(11):
        held = budget(gauge) * tenth // 10
        assert PEAK_FACTOR * held + sum(gauge.working_memory(held)) <= (limit - others - 72) * MIB


def test_nothing_shrinks_while_the_data_leaves_room():
    assert gauged((1024, 500)).working_memory(100 * MIB) == WorkingMemory.under(1024 * MIB)


def test_only_a_lasting_peak_shrinks_the_working_memory_and_it_grows_back():
    gauge, whole = gauged((512, 0)), WorkingMemory.under(512 * MIB)
    steps = [(LASTING_S - 1, 400), (LASTING_S, 400), (LASTING_S + 1, 0)]
    sizes = [gauged((512, others), gauge=gauge, now=now).working_memory(50 * MIB) for now, others in steps]
    assert sizes == [whole, WorkingMemory.under(112 * MIB), whole]


def test_the_smallest_budget_counts_and_not_the_fullest_or_the_lowest_limit():
    assert budget(gauged((256, 0), (8192, 7168))) == budget(gauged((256, 0)))
    assert budget(gauged((512, 0), (1024, 768))) == budget(gauged((1024, 768)))


def test_a_limit_may_come_and_go():
    gauge = gauged((512, 0))
    assert gauged((256, 0), (512, 0), gauge=gauge).usage(0, 0).limit == 256 * MIB
    assert gauged((512, 0), gauge=gauge).usage(0, 0).limit == 512 * MIB
