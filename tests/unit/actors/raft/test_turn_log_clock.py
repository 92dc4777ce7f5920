"""The replicated clock: it never goes back when another server leads, and compares no two clocks."""

from __future__ import annotations

import pytest

from actors.raft.apply.applier import Applier
from actors.raft.core.entries import time_of
from actors.raft.turn import END_RETRY_S, STALLED_S, STAMP_S, STEP_S, LogClock
from storage.kv.messages.index_entries import Definition, IndexPart
from storage.kv.messages.protocol import grant, put
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from tests.unit.actors.raft.core_harness import Stage


def clock_of(stage: Stage, id_: str) -> LogClock:
    """A clock beside a server, with a state machine that keeps leases."""
    return LogClock(stage[id_].core, Applier(KeyValueStore()))


def append(stage: Stage, id_: str, clock: LogClock) -> int | None:
    """The leader appends an entry with its time; everybody gets it."""
    data = clock.entry(stage.now, [])
    stage[id_].core.propose(stage.now, data)
    stage.step(id_)
    stage.settle()
    return time_of(data)


def test_time_passes_while_a_server_leads() -> None:
    """By its own monotonic clock, from where the log was."""
    stage = Stage()
    stage.elect("s0")
    clock = clock_of(stage, "s0")
    assert append(stage, "s0", clock) == 0
    stage.now += 2.5
    assert append(stage, "s0", clock) == 2_500


def test_a_stalled_commit_does_not_count_even_before_the_first_lease() -> None:
    """The entry may be a grant, or a reservation. The quiet time after its commit counts."""
    stage = Stage()
    stage.elect("s0")
    clock = clock_of(stage, "s0")
    stage["s0"].core.propose(stage.now, clock.entry(stage.now, []))
    stage.now += 60.0
    stage.step("s0")
    stage.settle()
    stage.now += 2.0
    assert append(stage, "s0", clock) == pytest.approx(1000 * (STALLED_S + 2.0), abs=1)


def test_a_new_leader_goes_on_from_the_log() -> None:
    """Not from its own clock: the time in which nobody led does not count, and none is lost or taken back."""
    stage = Stage()
    stage.elect("s0")
    clock = clock_of(stage, "s0")
    append(stage, "s0", clock)
    stage.now += 7.0
    assert append(stage, "s0", clock) == 7_000
    stage.now += 60.0
    stage.elect("s1")
    successor = clock_of(stage, "s1")
    assert append(stage, "s1", successor) == 7_000
    stage.now += 1.0
    assert append(stage, "s1", successor) == 8_000


def test_the_end_of_a_lease_asks_for_an_entry() -> None:
    """Once, when it is due, on the leader alone; and again after a while if that one came to nothing."""
    stage = Stage()
    stage.elect("s0")
    store = KeyValueStore()
    store.apply(grant(5_000))
    applier = Applier(store)
    clock = LogClock(stage["s0"].core, applier)
    follower = LogClock(stage["s1"].core, applier)
    began = stage.now
    append(stage, "s0", clock)
    assert clock.next_deadline(began) == began + STAMP_S
    for tenth in range(1, 46):
        stage.now = began + tenth / 10
        append(stage, "s0", clock)
    assert clock.next_deadline(began + 4.5) == pytest.approx(began + 5.0, abs=0.002)
    assert follower.next_deadline(began) == float("inf")
    assert not clock.tick(began + 4.7)
    assert not clock.tick(began + 4.9)
    assert clock.tick(began + 5.01)
    assert not clock.tick(began + 5.01)
    assert clock.tick(began + 5.01 + END_RETRY_S)
    applier.apply([(clock.entry(began + 5.2, []), 3, 1)])
    assert clock.next_deadline(began + 6.0) == float("inf")


def test_a_slow_step_of_an_index_build_is_followed_by_a_whole_pause() -> None:
    stage = Stage()
    stage.elect("s0")
    store, table, index = KeyValueStore(), "replicated/site/main/users/", Definition([IndexPart("plan")])
    store.at_cluster_level(4)
    for number in range(500):
        store.apply(put(f"{table}{number}", b'{"plan":"free"}'))
    store.apply(put(index.key(table), index.value))
    core, applier = stage["s0"].core, Applier(SessionMachine(store))
    clock = LogClock(core, applier)
    assert clock.tick(stage.now)
    append(stage, "s0", clock)
    assert not clock.tick(stage.now + 2 * STEP_S)

    applier.applied, ended = core.state.journal.last_index, stage.now + 3 * STEP_S

    assert clock.next_deadline(ended) == pytest.approx(ended + STEP_S)
    assert not clock.tick(ended + STEP_S / 2)
    assert clock.tick(ended + STEP_S)


def test_the_time_is_not_known_before_the_snapshot_is_restored() -> None:
    """A server may lead by then, and its log may have nothing that says how late it was (simulator, seed 1956)."""
    stage = Stage()
    stage.elect("s0")
    append(stage, "s0", clock_of(stage, "s0"))
    stage["s0"].snapshot(stage.now, 0)
    stage.step("s0")
    stage.settle()
    assert stage["s0"].core.state.journal.anchor_index > 1

    applier = Applier(KeyValueStore())
    clock = LogClock(stage["s0"].core, applier)
    assert not clock.is_known
    applier.replace(KeyValueStore(), stage["s0"].core.state.journal.anchor_index)
    assert clock.is_known
