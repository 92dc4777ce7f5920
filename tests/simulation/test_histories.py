"""Any retained moment of a random history comes back from a failing bucket.  Mutants show that the check can fail."""

from pkgutil import resolve_name

import pytest
from attrs import evolve
from msgspec.structs import replace

from tests.simulation.histories import History, WrongRestoreError
from tests.simulation.trace import Trace

pytestmark = pytest.mark.slow

MET = {"expiry", "claim", "lease", "large delete", "restore", "merged", "pruned", "timely"}
SEEDS_MAX = 20
TAP, SHIPPING = "actors.raft.apply.changes.ChangeCapture.", "actors.edge.backups.shipping.Shipping."
TAKES, RETENTION = "storage.backup.chain.Walk.takes", "storage.backup.retention."


def cut_with(change):
    return TAP + "cut", lambda real, *arguments: [replace(one, **change(one)) for one in real(*arguments)]


def walk_with(change):
    return TAKES, lambda real, walk, cluster, frame: real(walk, cluster, replace(frame, **change(frame)))


def take_failure_for_success(real, core, now, why):
    return core.stored(now, core._sending) if core._sending else real(core, now, why)


def prune_one_part_more(real, backups, log, *arguments):
    plan = real(backups, log, *arguments)
    kept = [one for one in log.chain if one not in plan.parts]
    return evolve(plan, parts=[*plan.parts, *kept[:1]]) if plan.parts else plan


MUTANTS = {
    "frames lack removals": cut_with(lambda one: {"changes": {key: new for key, new in one.changes.items() if new}}),
    "frames lack the TTLs of leases": cut_with(lambda _: {"ttls_ms": {}}),
    "frames lack large deletes": cut_with(lambda _: {"sweeps": []}),
    "frames lack the time of claims": cut_with(lambda _: {"time_ms": 0}),
    "frames are dated at their beginning": cut_with(lambda one: {"at": one.at - 1}),
    "a restore makes no gap": cut_with(lambda _: {"kind": "changes"}),
    "a gap is dated when it is put": (
        "actors.edge.backups.shipping.Backlog.gap",
        lambda real, backlog, at, *span: replace(real(backlog, at, *span), at=at),
    ),
    "a failed put counts as stored": (SHIPPING + "failed", take_failure_for_success),
    "a replay passes over a gap": walk_with(lambda one: {"kind": one.kind.replace("break", "changes")}),
    "a replay stops at a takeover": walk_with(lambda one: {"parent": one.parent[::-1]}),
    "a replay begins a segment late": ("storage.backup.replay.first_number", lambda real, *given: real(*given) + 1),
    "merging drops a part": (
        "actors.edge.backups.compaction.merge",
        lambda real, objects: (real(objects)[0], real(objects[:-1])[1]),
    ),
    "pruning takes one part more": ("actors.edge.backups.compaction.prune", prune_one_part_more),
    "pruning goes by count": (
        RETENTION + "_anchor",
        lambda real, good, policy, clocks: real(good, evolve(policy, retain_s=0), clocks),
    ),
    "thinning takes the base after a gap": (RETENTION + "_follows", lambda *_: True),
}
"""The function that each replaces, and what runs in its place.  That gets the real one first."""
IN_CI = {"frames lack large deletes", "frames are dated at their beginning", "pruning goes by count"}


def test_histories_come_across_all_that_they_are_to_try():
    met = set()
    for seed in range(SEEDS_MAX):
        met |= {*+History(seed, Trace(print)).play()}
        if met >= MET:
            return
    pytest.fail(f"no history has had {MET - met}")


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.long] * (seed > 3)) for seed in range(1, 30)])
def test_a_restore_to_any_time_gives_the_state_of_that_time(seed):
    assert History(seed, Trace(print)).play()["timely"]


@pytest.mark.parametrize("name", [pytest.param(one, marks=[pytest.mark.long] * (one not in IN_CI)) for one in MUTANTS])
def test_a_mutant_of_the_rules_is_found_out(name, monkeypatch):
    place, mutant = MUTANTS[name]
    real = resolve_name(place)
    monkeypatch.setattr(place, lambda *arguments: mutant(real, *arguments))
    with pytest.raises(WrongRestoreError) as found:
        all(History(seed).play() for seed in range(SEEDS_MAX))
    print(found.value)
