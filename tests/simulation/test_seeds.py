"""Quorate's Raft in simulation: whatever the seed, every invariant holds, and in the end all servers are at one.

``make simulate`` runs thousands; `python -m tests.simulation --replay SEED` shows one.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.simulation.runner import run_seeds
from tests.simulation.schedule import Fault
from tests.unit.project.sources import ROOT

SEEDS = (*range(12), 16, 17, 24, 28, 74, 173)
"""Few that together have every kind of fault."""
SEEDS_MAX = 600
"""So many are tried for the kinds that are missing: a change of the product makes other runs of the same seeds."""
JOBS = os.cpu_count() or 1
REPLAYED_SEED = 7

KINDS = (
    *Fault,
    "clock: skew and drift",
    "crash: writes lost",
    "crash: torn write",
    "sync failed",
    "persistence ended in a commit",
    "stuck leader handed over",
    "state dropped",
    "follower committed first",
    "refused connection heard of",
    "message: lost",
    "message: late",
    "message: repeated",
    "message: overtaken",
    "message: cut off",
    "message: too large",
    "leader loses large packets for good",
    "client: frame lost",
    "snapshot taken",
    "snapshot restored",
    "snapshot restored, a leader's",
    "restore overtaken",
    "configuration: add standby",
    "configuration: promote",
    "configuration: demote",
    "configuration: remove",
    "configuration: update",
    "release: went back",
    "release: refused a disk",
    "release: raised in the storm",
    "client: asked again after silence",
    "client: session expired",
    "client: stale read",
    "client: command of etcd",
    "client: write of many",
    "client: read of many",
    "client: stale read of many",
    "lock: acquired",
    "lock: released",
    "lock: stood still",
    "lock: died",
    "lock: write under it",
    "lock: late write refused",
    "history: linearizable",
)


@pytest.mark.slow
def test_storm_and_calm() -> None:
    """Every invariant of the judge holds in the storm, with every kind of fault in it; in the calm the cluster serves.

    What follows from the faults comes about too: lost writes, snapshots that travel, sessions that expire.
    """
    counts, broken, missing = Counter[str](), [], list(KINDS)
    for number, one in enumerate(run_seeds(dict.fromkeys([*SEEDS, *range(SEEDS_MAX)]), jobs=JOBS), 1):
        counts += one.counts
        missing = [kind for kind in KINDS if not counts[kind]]
        if not one.held:
            broken.append(f"{one.seed}: {one.invariant}: {one.message}; {one.replay}")
        if number >= len(SEEDS) and (broken or not missing):
            break

    assert broken == []
    assert missing == []


@pytest.mark.slow
def test_seed_replays_run() -> None:
    """A seed gives the same trace, byte for byte, in another process with another order of sets."""
    traces = [
        subprocess.run(
            [sys.executable, "-m", "tests.simulation", "--replay", str(REPLAYED_SEED)],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=False,
        ).stdout
        for hash_seed in ("1", "2")
    ]

    assert traces[0] == traces[1]
    assert traces[0].count(b"\n") > 500
