"""The verdicts of the benchmarks of bulk work on three servers."""

import os
import subprocess
import sys

import pytest

from bench.durations import shortest_times
from bench.waits import faults
from bench.workloads.three_voters import Outcome
from tests.support.command import ROOT
from tests.support.releases import PREVIOUS, program_of


def test_one_long_wait_or_one_failure_is_a_fault_except_during_a_large_command():
    outcomes = {
        "backup": Outcome(waits_s=[0.01, 0.35]),
        "import": Outcome(waits_s=[0.01, 0.36, 0.01]),
        "export": Outcome(waits_s=[0.01], failures=["NoLeader: no leader"]),
        "large-command": Outcome(waits_s=[2.0]),
    }

    assert [line.partition(",")[0] for line in faults(outcomes)] == ["During import", "During export"]


def side(*seconds):
    left = iter(seconds)
    return lambda _: Outcome(next(left))


def test_only_an_operation_that_seems_slower_is_repeated():
    assert shortest_times("import", side(1.0), side(1.1), rounds=3) == (1.0, 1.1)
    assert shortest_times("import", side(1.0, 1.2), side(1.5, 1.1), rounds=3) == (1.0, 1.1)


def test_a_slow_round_of_the_earlier_release_hides_no_slowdown():
    assert shortest_times("import", side(1.0, 2.0, 2.0), side(1.5, 1.4, 1.6), rounds=3) == (1.0, 1.4)


@pytest.mark.slow
def test_the_operations_use_only_names_that_the_previous_release_has(tmp_path):
    """`make bench-durations` runs them with the code of that release too."""
    old = tmp_path / "old"
    program_of(old, PREVIOUS)
    code = "import quorate, bench.workloads.three_voters; print(quorate.__file__)"
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(old), str(ROOT)])}
    done = subprocess.run([sys.executable, "-c", code], cwd=old, env=env, capture_output=True, text=True, check=False)
    assert done.stdout.startswith(str(old)), done.stderr
