"""Test servers outlast a stall of the machine, and only the tests that run alone get the real timeouts."""

import subprocess
import sys

import pytest

from actors.config import RAFT_TIMING, RaftTiming
from tests.support.command import ROOT, environment
from tests.support.patient.sitecustomize import SILENCE_S
from tests.support.waiting import pass_time

pytestmark = pytest.mark.cluster

SHOW = "from actors.config import RAFT_TIMING; print(RAFT_TIMING['local'].election_min_s)"


@pytest.mark.slow
@pytest.mark.parametrize("is_previous", [False, True], ids=["this release", "previous"])
def test_a_leader_that_stalls_for_longer_than_the_real_timeout_stays(cluster, previous, is_previous):
    cluster.program = previous if is_previous else cluster.program
    leader = cluster.form(3).leader()
    term = leader.status()["term"]
    leader.pause()
    pass_time(2 * RaftTiming().election_max_s)
    leader.resume()
    leader.put("after", "the stall")

    assert [server.status()["term"] for server in cluster.servers] == [term] * 3


@pytest.mark.parametrize(
    "expected_s", [SILENCE_S, pytest.param(RaftTiming().election_min_s, marks=[pytest.mark.slow, pytest.mark.alone])]
)
def test_the_mark_decides_the_timeout_in_this_process_and_in_its_children(expected_s):
    shown = subprocess.check_output([sys.executable, "-c", SHOW], cwd=ROOT, env=environment())

    assert (float(shown), RAFT_TIMING["local"].election_min_s) == (expected_s, expected_s)
