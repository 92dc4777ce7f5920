"""A store that differs is found and resynced; without a majority nothing is touched."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest import mock

import pytest
from attrs import evolve

from actors.edge.gateway.admission.calls import PROPOSE
from actors.gossip.member import MemberStatus
from actors.raft.apply import comparison
from actors.raft.apply.applier import Applier
from actors.raft.apply.differences import CompareReplicas
from actors.raft.core.messages import Read, TimeoutNow
from actors.raft.status import RaftStatus, raft_view, with_comparison
from actors.raft.turn import answer_local
from storage.envelope import RAW
from storage.kv.messages.protocol import get, put
from storage.kv.state.stored_values import first_head
from tests.simulation.agreement import why_not_agreed, why_not_the_same
from tests.simulation.bad_memory import FLIPPED, GOOD, balance_of, flip, write_balance
from tests.simulation.comparing import Comparing
from tests.simulation.process import NOBODY, Process
from tests.simulation.simulation import Simulation
from tests.simulation.weather import CALM, Weather
from transport.protocol import LINEARIZABLE, STALE, Request, encode_payload

DAMAGE: dict[str, Callable[[Any], object]] = {
    "key": lambda machine: machine.inner.keyspace.stored_values.put(b"ghost", first_head(1) + b"boo"),
    "lease": lambda machine: machine.inner.keyspace.leases.grant(3_600_000, 0),
    "session": lambda machine: setattr(machine, "_last_number", 99),
}


@pytest.fixture
def simulation(monkeypatch: pytest.MonkeyPatch) -> Iterator[Simulation]:
    """Three servers and a client, whose states have been found equal."""
    monkeypatch.setattr(Comparing, "expects_differences", True)
    monkeypatch.setattr(Simulation, "HAS_EXTRAS", False)
    with mock.patch.object(Weather, "of", return_value=evolve(CALM, clients=1)):
        made = Simulation(1)
    made.network.heal()
    with made.virtual_world():
        for process in made.processes.values():
            process.start()
        made.clients[0].start()
        until(made, lambda: made.counts["client: write"] and all(said(one)["compared_index"] for one in ranked(made)))
        yield made


def until(simulation: Simulation, holds: Callable[[], object]) -> None:
    """Run until something holds."""
    deadline = simulation.clock.now + 20
    while not holds():
        assert simulation.clock.now < deadline
        simulation.clock.run_until(simulation.clock.now + 0.01)


def ranked(simulation: Simulation) -> list[Process]:
    """The processes, the leader first."""
    processes = list(simulation.processes.values())
    return sorted(processes, key=lambda one: not one.leads)


def said(process: Process) -> dict[str, Any]:
    """What its status says of the replicas."""
    assert process.server.comparison is not None
    return with_comparison(RaftStatus(), process.server.core, process.server.comparison).to_json()


def heals(simulation: Simulation, victim: Process) -> None:
    """The victim is resynced once, and all states are equal and known to be."""
    index = ranked(simulation)[0].server.applied
    until(simulation, lambda: not victim.server.disk.quarantine and said(victim)["compared_index"] > index)
    simulation.is_stormy = False
    until(simulation, lambda: not why_not_agreed(simulation.servers))
    assert (why_not_the_same(simulation.servers), simulation.counts["store quarantined"]) == ("", 1)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("rank", "part"), [(0, "key"), (1, "lease"), (2, "session")])
def test_a_damaged_store_is_resynced(simulation: Simulation, rank: int, part: str) -> None:
    """Under writes, be it the leader's or a follower's."""
    victim = ranked(simulation)[rank]
    DAMAGE[part](victim.server.applier.machine)
    until(simulation, lambda: victim.server.disk.quarantine)
    heals(simulation, victim)


def test_a_wrong_result_is_named_by_its_entry(simulation: Simulation) -> None:
    """The state need not differ."""
    victim = ranked(simulation)[1]
    applier, entries = victim.server.applier, []
    apply = applier.machine.apply

    def wrong(command: bytes) -> bytes:
        entries.append(applier.applied + 1)
        apply(command)
        return RAW

    with mock.patch.object(applier.machine, "apply", wrong):
        until(simulation, lambda: victim.server.disk.quarantine)
    assert f"the results of entry {entries[0]}:" in victim.server.disk.quarantine
    heals(simulation, victim)


def test_a_server_in_quarantine_only_votes_and_acknowledges(simulation: Simulation) -> None:
    """Also after a restart: with it the third server is elected and commits."""
    leader, victim, third = ranked(simulation)
    server = victim.server
    DAMAGE["key"](server.applier.machine)
    with mock.patch.object(comparison.Comparison, "_resync"):
        until(simulation, lambda: server.disk.quarantine)
        victim.crash(0, is_torn=False)
        victim.start()
        until(simulation, lambda: victim.is_up and server.believed_leader)
        reads = Read([(1, RAW + get("ghost"), STALE), (2, RAW + get("ghost"), LINEARIZABLE)])
        answer_local(reads, server.core, server.applier)
        assert [code for _, code, _ in server.take_answers()] == ["diverged"] * 2
        victim.receive(leader.id, TimeoutNow(server.term))
        leader.transfer(third.id)
        until(simulation, lambda: third.leads)
        leader.crash(0, is_torn=False)
        commit = third.server.commit
        until(simulation, lambda: third.server.commit > commit + 3)
        third.crash(0, is_torn=False)
        simulation.clock.run_until(simulation.clock.now + 3)
        assert (server.core.election.campaigns, server.core.election._stage, server.applied) == (0, "none", 0)
    leader.start()
    third.start()
    heals(simulation, victim)


def test_without_a_majority_all_tell_and_none_is_touched(simulation: Simulation) -> None:
    """Three servers have three states."""
    processes = ranked(simulation)
    DAMAGE["key"](processes[0].server.applier.machine)
    DAMAGE["lease"](processes[1].server.applier.machine)
    until(simulation, lambda: all(said(one)["differences"] for one in processes))
    simulation.clock.run_until(simulation.clock.now + 2 * comparison.STATE_S)
    assert "no majority agrees among name-s0, name-s1, name-s2" in said(processes[2])["differences"][0]
    assert not simulation.counts["store quarantined"]


def test_a_programs_own_state_is_reported_until_it_agrees_again(simulation: Simulation) -> None:
    """The majority is against the leader, and it leads on."""
    processes = ranked(simulation)
    for process in processes:
        assert process.server.comparison is not None
        process.server.comparison._heals = False
    machine: Any = processes[0].server.applier.machine
    DAMAGE["key"](machine)
    until(simulation, lambda: all(said(one)["differences"] for one in processes))
    assert said(processes[1])["differences"][0].endswith(f"the majority is against name-{processes[0].id}")
    machine.inner.keyspace.stored_values.delete(b"ghost")
    until(simulation, lambda: not any(said(one)["differences"] for one in processes))
    assert (processes[0].leads, simulation.counts["store quarantined"]) == (True, 0)


def run_for(simulation: Simulation, seconds: float) -> None:
    """Let time pass."""
    simulation.clock.run_until(simulation.clock.now + seconds)


def cut_log_behind(simulation: Simulation, absent: Process) -> None:
    """Stop a server, and go on until the leader's log begins after that server's end."""
    absent.crash(0, is_torn=False)
    run_for(simulation, 2)
    leader, end = ranked(simulation)[0], absent.server.disk.state.last_index
    until(simulation, lambda: leader.server.applied > end + 2)
    until(simulation, lambda: leader.take_snapshot(1) or leader.server.core.state.journal.anchor_index > end)


def catch_up_by_snapshot(simulation: Simulation, absent: Process) -> None:
    """A server gets the leader's copy."""
    cut_log_behind(simulation, absent)
    restored = simulation.counts["snapshot restored, a leader's"]
    absent.start()
    until(simulation, lambda: simulation.counts["snapshot restored, a leader's"] > restored)


def with_balance(simulation: Simulation) -> list[Process]:
    """The processes, once all have the key in which a bit will flip. Only one key is written from now on."""
    simulation.is_stormy = False
    run_for(simulation, 3)

    def write(number: int) -> None:
        for leader in ranked(simulation)[:1]:
            leader.do(
                partial(leader.request, NOBODY, Request(1, PROPOSE, encode_payload([put("n", b"%d" % number)]), 500))
            )
        simulation.clock.later(0.3, partial(write, number + 1))

    write(0)
    write_balance(ranked(simulation)[0])
    until(simulation, lambda: all(balance_of(one) == GOOD for one in ranked(simulation)))
    return ranked(simulation)


def dispute(simulation: Simulation) -> list[Process]:
    """The damaged leader, the server with the good copy, and one that has caught up from the leader."""
    bad, good, heir = with_balance(simulation)
    heir.crash(0, is_torn=False)
    flip(bad)
    catch_up_by_snapshot(simulation, heir)
    until(simulation, lambda: all(sorted(map(len, said(one)["sides"])) == [1, 2] for one in (bad, good, heir)))
    return [bad, good, heir]


def keep(process: Process) -> list[dict[str, Any]]:
    """An operator chooses the store of this leader; the answer will be in the list."""
    answers: list[dict[str, Any]] = []
    assert process.server.comparison is not None
    process.server.comparison.keep(f"name-{process.id}", answers.append)
    return answers


@pytest.mark.slow
def test_a_copy_and_its_descendant_outvote_nobody_across_restarts_and_leaders(simulation: Simulation) -> None:
    """Until an operator decides, which mends both."""
    processes = bad, good, heir = dispute(simulation)
    for process in processes:
        process.crash(0, is_torn=False)
    for process in processes:
        process.start()
    for leader in (heir, bad, good):
        until(simulation, partial(lambda one: ranked(simulation)[0].transfer(one.id) or one.leads, leader))
        run_for(simulation, 2 * comparison.STATE_S)
        assert [*map(balance_of, processes)] == [FLIPPED, GOOD, FLIPPED]
        assert [(bool(said(one)["doubt"]), said(one)["has_last_copy"]) for one in (bad, good)] == [(1, 0), (1, 1)]
    assert not simulation.counts["store quarantined"]
    keep(good)
    until(
        simulation, lambda: all(one.is_up and balance_of(one) == GOOD and not said(one)["doubt"] for one in processes)
    )


@pytest.mark.slow
def test_the_doubt_outlasts_the_server_that_disagreed(simulation: Simulation) -> None:
    """The others agree with each other, also after a restart, and that proves nothing."""
    bad, good, heir = dispute(simulation)
    good.crash(0, is_torn=False)
    simulation.gossip.announce(good.id, MemberStatus.LEFT)
    until(simulation, lambda: bad.change("remove", good.id) and not bad.server.configuration.get(good.id))
    run_for(simulation, 1)
    for process in (bad, heir):
        process.restart_raft(0.0)
    run_for(simulation, 3 * comparison.STATE_S)
    assert f"the copy of name-{good.id} has left the cluster" in said(heir)["differences"][0]
    keep(ranked(simulation)[0])
    until(simulation, lambda: not (said(bad)["doubt"] or said(heir)["doubt"]))
    assert not simulation.counts["store quarantined"]


@pytest.mark.slow
def test_a_catch_up_spares_the_other_side_until_an_operator_decides(simulation: Simulation) -> None:
    """The decision works also when nothing can be committed without the server that was left behind."""
    bad, good, heir = dispute(simulation)
    cut_log_behind(simulation, good)
    good.start()
    run_for(simulation, 3 * comparison.STATE_S)
    assert balance_of(good) == GOOD
    assert f"name-{good.id} cannot catch up" in said(bad)["differences"][-1]
    heir.crash(0, is_torn=False)
    run_for(simulation, 1)
    answers = keep(bad)
    until(simulation, lambda: answers and good.is_up and balance_of(good) == FLIPPED and not said(bad)["doubt"])
    assert simulation.counts["store quarantined"]


@pytest.mark.slow
def test_a_decision_that_was_lost_on_its_way_can_be_repeated(simulation: Simulation) -> None:
    """Nothing is committed without the server that was left behind, so no later verdict could tell it."""
    bad, good, heir = dispute(simulation)
    cut_log_behind(simulation, good)
    good.start()
    run_for(simulation, 3 * comparison.STATE_S)
    heir.crash(0, is_torn=False)
    run_for(simulation, 2 * comparison.STATE_S)
    with mock.patch.object(bad.server.comparison, "_send"):
        keep(bad)
    run_for(simulation, 1)
    answers = keep(bad)
    until(simulation, lambda: answers and good.is_up and balance_of(good) == FLIPPED and not said(bad)["doubt"])


def test_a_server_that_was_cut_off_from_the_decision_catches_up(simulation: Simulation) -> None:
    """It keeps evidence. Nothing is committed without it, so no verdict could tell it that the dispute has ended."""
    bad, good, heir = dispute(simulation)
    until(simulation, lambda: good.server.configuration.dispute)
    simulation.network.cut({pair for one in (bad, heir) for pair in ((one.id, good.id), (good.id, one.id))})
    run_for(simulation, 2)
    keep(bad)
    until(simulation, lambda: not said(bad)["doubt"])
    until(simulation, lambda: bad.take_snapshot(1) or bad.server.log[0][1] > good.server.log[-1][1] + 2)
    run_for(simulation, 1)
    heir.crash(0, is_torn=False)
    run_for(simulation, 3)
    commit = bad.server.commit
    simulation.network.heal()
    until(simulation, lambda: good.is_up and balance_of(good) == FLIPPED and bad.server.commit > commit)
    assert simulation.counts["store quarantined"] == 1


def test_the_leaders_view_tells_the_sides_apart(simulation: Simulation) -> None:
    """The reconciler gives each of them a vote."""
    bad, good, heir = dispute(simulation)
    sides = {server.id: server.side for server in raft_view(bad.server.core).servers}
    assert {sides[bad.id], sides[good.id]} == {1, 2}
    assert sides[heir.id] == sides[bad.id]


def test_a_server_that_missed_the_dispute_keeps_evidence_before_it_catches_up(simulation: Simulation) -> None:
    """Its copy is too old to be compared, and may be better than the leader's."""
    bad, good, absent = with_balance(simulation)
    run_for(simulation, 1)
    absent.crash(0, is_torn=False)
    flip(bad)
    until(simulation, lambda: said(bad)["doubt"])
    cut_log_behind(simulation, absent)
    absent.start()
    until(simulation, lambda: "in doubt" in absent.server.disk.quarantine)
    until(simulation, lambda: sorted(map(len, said(good)["sides"])) == [1, 2])
    assert (balance_of(absent), balance_of(good), simulation.counts["store quarantined"]) == (FLIPPED, GOOD, 1)


@pytest.mark.slow
def test_servers_that_all_came_from_snapshots_repair_one_of_them(simulation: Simulation) -> None:
    """They have been equal since, and remember that over a restart."""
    processes = with_balance(simulation)
    for process in processes:
        catch_up_by_snapshot(simulation, process)
        run_for(simulation, comparison.STATE_S)
    assert all(one.server.core.state.lineage.origin for one in processes)
    victim = ranked(simulation)[1]
    flip(victim)
    applied = victim.server.applied
    until(simulation, lambda: victim.server.applied > applied)
    victim.server.snapshot(simulation.clock.now, 100)
    victim.wake()
    run_for(simulation, 0.1)
    victim.restart_raft(0.0)
    until(simulation, lambda: victim.server.disk.quarantine)
    until(simulation, lambda: victim.is_up and balance_of(victim) == GOOD)


def test_a_costly_state_is_compared_seldom() -> None:
    """The rest grows with the cost, and is a day once a snapshot has stalled the server twice."""
    stalls: list[float] = []

    def snapshot() -> list[bytes]:
        stalls.append(0.5)
        return []

    machine = mock.Mock(spec=["snapshot"], snapshot=snapshot)
    digester = comparison.Digester(Applier(machine), lambda: sum(stalls), lambda _: None, stall_s=0.25)
    digester.begin(CompareReplicas(1, 1, 0, 0, with_state=True))
    assert digester.rested_at == 100
    digester.begin(CompareReplicas(1, 2, 0, 0, with_state=True))
    assert digester.rested_at > 24 * 3600


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_a_resync_in_a_storm_keeps_the_promises_of_raft(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower is put into quarantine among crashes, cuts and failing disks, and the judge looks on."""
    weather = Weather.of
    monkeypatch.setattr(Weather, "of", lambda rng: evolve(weather(rng), voters=5))
    simulation = Simulation(seed)

    def strike() -> None:
        victim = ranked(simulation)[1]
        if victim.is_up and len(victim.server.configuration.voters) >= 3 and victim.server.configuration.level >= 3:
            victim.server.core.quarantine(victim.local_now(), "it differs")
        if simulation.is_stormy:
            simulation.clock.later(0.5, lambda: None if simulation.counts["store quarantined"] else strike())

    simulation.clock.later(2.0, strike)
    simulation.run()
    assert simulation.counts["store quarantined"]
