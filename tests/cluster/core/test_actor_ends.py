"""An actor that keeps crashing: its supervisor gives up, and the process says so and ends."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.slow
@pytest.mark.parametrize("actor", ["raft", "gateway"])
def test_four_crashes_in_30_s_end_the_process(cluster: Cluster, actor: str) -> None:
    """Three crashes are borne; the fourth ends the process with 70 and a line that says which actor, and why."""
    (victim,) = cluster.form(1).servers
    victim.put("k", "v")
    # A busy machine may take longer than 30 s for the first ones, which do not count then.
    crashes = 0
    while victim.is_running:
        before = victim.actor(actor)["incarnation"]
        victim.crash(actor)
        crashes += 1
        wait_until(f"{actor} runs again, or nothing does", partial(has_answered, victim, actor, before))

    assert crashes >= 4
    assert victim.wait_exit() == 70
    line = victim.wait_log(r"CRITICAL quorate\.node: giving up: (.*)").group(1)
    assert actor in line
    assert "4 crashes within 30 s" in line
    victim.start()
    cluster.agree()
    assert victim.get("k") == b"v"


def has_answered(victim: Server, actor: str, before: int) -> bool:
    """Whether a later incarnation of the actor runs, or the process has ended."""
    if not victim.is_running:
        return True
    row = victim.actor(actor)
    return bool(row["incarnation"] > before and row["state"] == "running")
