"""On three real servers, a budget is spent exactly and never overdrawn, and a limit lets exactly its number through."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from time import monotonic_ns

import pytest

from storage.levels import LEVEL, SERVED_LEVEL
from tests.support.cluster import Cluster
from tests.support.spenders import Spenders

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]

FAULTS = ["kill caller", "pause caller", "kill leader", "pause leader", "kill all servers", "restore", "restore meter"]


@pytest.fixture
def stack(cluster: Cluster) -> Iterator[ExitStack]:
    """What is on it ends before the servers do."""
    with ExitStack() as stack:
        yield stack


def inflict(fault: str, cluster: Cluster, spenders: Spenders, rng: Random) -> None:
    """Cause one fault, and end it."""
    print(fault)
    caller, leader = rng.choice(spenders.running), cluster.leader()
    if fault == "kill caller":
        spenders.replace(caller)
    elif fault == "pause caller":  # Its comparisons are rounds out of date when it goes on.
        caller.pause()
        spenders.wait_for_rounds(paused=caller)
        caller.resume()
    elif fault == "pause leader":
        leader.pause()
        spenders.wait_for_rounds()
        leader.resume()
    elif fault.startswith("restore"):
        began, backup = monotonic_ns(), str(cluster.folder / f"{fault}.backup")
        assert leader.cli("backup", backup).code == 0
        spenders.wait_for_rounds()
        scope = ["--instance", "meter/default"] if fault == "restore meter" else []
        assert leader.cli("restore", backup, "--replace", *scope).code == 0
        spenders.undone.append((began, monotonic_ns()))
    else:
        victims = [leader] if fault == "kill leader" else cluster.servers
        for server in victims:
            server.kill()
        for server in victims:
            server.start()
    cluster.agree()
    spenders.wait_for_rounds()


def levels(cluster: Cluster) -> set[int]:
    return {server.status()["level"] for server in cluster.servers}


@pytest.mark.parametrize(
    "level", [pytest.param(LEVEL, marks=pytest.mark.slow), pytest.param(SERVED_LEVEL, marks=pytest.mark.long)]
)
def test_under_kills_pauses_and_restores(
    cluster: Cluster, stack: ExitStack, level: int, seed: int, tmp_path: Path
) -> None:
    for _ in range(3):
        cluster.add("--max-level", str(level)).start()
    cluster.agree()
    rng, spenders = Random(seed), Spenders(stack, tmp_path, cluster.addresses, 3)
    spenders.wait_for_rounds()
    assert levels(cluster) == {level}
    for fault in rng.sample(FAULTS, len(FAULTS)):
        inflict(fault, cluster, spenders, rng)
    spenders.stop_and_check()
    cluster.same_state()
    cluster.check_no_alarm()


@pytest.mark.slow
def test_no_call_fails_at_a_held_level_or_while_it_rises(cluster: Cluster, stack: ExitStack, tmp_path: Path) -> None:
    for _ in range(3):
        server = cluster.add()
        server.variables["QUORATE_MAX_LEVEL"] = str(SERVED_LEVEL)
        server.start()
    cluster.agree()
    spenders = Spenders(stack, tmp_path, cluster.addresses, 2)
    for server in cluster.servers:
        spenders.wait_for_rounds()
        assert levels(cluster) == {SERVED_LEVEL}
        assert server.stop() == 0
        del server.variables["QUORATE_MAX_LEVEL"]
        server.start()
        cluster.agree()
    for server in cluster.servers:
        server.wait_status("the level rises", lambda status: status["level"] == LEVEL)
    # A new process compares at once, while the other may go on reading exactly for a while.
    spenders.replace(spenders.running[0])
    spenders.wait_for_rounds()
    assert [call for call in spenders.stop_and_check() if call.error] == []
    cluster.same_state()
