"""Replicated calls are strictly serializable on real servers. The checker is in tests/serializability."""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from pathlib import Path
from random import Random
from time import monotonic_ns

import pytest

from quorate import SyncClient
from quorate.testing import Servers
from tests.serializability.callers import call_in_every_way, check_against, read_history
from tests.serializability.checker import Call
from tests.serializability.venue import EVERYTHING, Annex
from tests.support.cluster import Cluster
from tests.support.command import PROGRAM
from tests.support.instance_restores import InstanceRestore
from tests.support.process import Process, stop_all
from tests.support.waiting import pass_time, wait_until

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]

FAULTS = ["kill caller", "pause caller", "kill leader", "pause leader"] * 2 + ["kill all servers", "restore"]


@pytest.mark.slow
def test_threads_and_tasks(seed: int) -> None:
    """They share clients, and conflict with each other."""
    history: list[Call] = []
    with Servers() as servers:
        asyncio.run(call_in_every_way(servers.addresses, str(seed), history.append, 20))
        check_against(servers.addresses, history)


class Callers:
    """Three calling processes. A killed one is replaced by one with a new seed and file."""

    def __init__(self, folder: Path, addresses: list[str], seed: int) -> None:
        self.files = [folder / f"{seed}-{index}" for index in range(3 + FAULTS.count("kill caller"))]
        program = [sys.executable, "-m", "tests.serializability.callers"]
        self.processes = [Process(folder, file.name, *program, file.name, str(file), *addresses) for file in self.files]
        self.running = [0, 1, 2]
        self.undone: list[tuple[int, int]] = []
        for file in self.files:
            file.touch()
        for index in self.running:
            self.processes[index].start()

    def replace(self, index: int) -> None:
        """Kill one, and start the next."""
        self.processes[index].check_running()
        self.processes[index].kill()
        self.running.append(self.running[-1] + 1)
        self.running.remove(index)
        self.processes[self.running[-1]].start()

    def wait_for_commits(self, paused: int | None = None) -> None:
        """Return when each has made 30 more commands."""
        goals = {index: self._commits(index) + 30 for index in self.running if index != paused}
        wait_until("every caller commits", lambda: all(self._commits(at) >= goal for at, goal in goals.items()), 120)

    def history(self) -> list[Call]:
        """The records of all."""
        return [call for file in self.files for call in read_history(file)]

    def has_done_everything(self) -> bool:
        """Whether each operation has succeeded."""
        done = {call.name for call in self.history() if call.outcome in ("committed", "read")}
        return len(done) == len(EVERYTHING)

    def _commits(self, index: int) -> int:
        self.processes[index].check_running()
        return self.files[index].read_bytes().count(b'"committed"')


def inflict(fault: str, cluster: Cluster, callers: Callers, rng: Random) -> None:
    """Cause one fault, and end it."""
    caller, leader = rng.choice(callers.running), cluster.leader()
    if fault == "kill caller":
        callers.replace(caller)
    elif fault == "pause caller":
        callers.processes[caller].pause()
        callers.wait_for_commits(paused=caller)
        callers.processes[caller].resume()
    elif fault == "restore":
        began, backup = monotonic_ns(), str(cluster.folder / "backup")
        assert leader.cli("backup", backup).code == 0
        callers.wait_for_commits()
        assert leader.cli("restore", backup, "--replace").code == 0
        callers.undone.append((began, monotonic_ns()))
    elif fault == "pause leader":
        leader.pause()
        callers.wait_for_commits()
        leader.resume()
    else:
        victims = [leader] if fault == "kill leader" else cluster.servers
        for server in victims:
            server.kill()
        pass_time(rng.uniform(0, 3))  # sometimes longer than the callers' timeout
        for server in victims:
            server.start()


def upgrade(cluster: Cluster, callers: Callers, rng: Random) -> None:
    """Replace the servers one by one. Until the last, calls that need level 4 are refused, and lookups scan."""
    for server in rng.sample(cluster.servers, len(cluster.servers)):
        server.stop()
        server.program = PROGRAM
        server.start()
        cluster.agree()
        callers.wait_for_commits()


@pytest.mark.long
@pytest.mark.parametrize("begins_old", [False, True], ids=["new", "upgraded"])
@pytest.mark.alone
def test_processes_under_kills_pauses_and_a_restore(
    begins_old: bool, cluster: Cluster, previous: tuple[str, str], seed: int, tmp_path: Path
) -> None:
    """Callers, consumers and servers die and freeze in the middle of calls, and every caller goes on committing."""
    cluster.program = previous if begins_old else PROGRAM
    rng, addresses = Random(seed), [server.address for server in cluster.form().servers]
    callers = Callers(tmp_path, addresses, seed)
    try:
        callers.wait_for_commits()
        if begins_old:
            upgrade(cluster, callers, rng)
        wait_until("each operation has succeeded", callers.has_done_everything, 120)
        for fault in rng.sample(FAULTS, len(FAULTS)):
            print(fault)
            inflict(fault, cluster, callers, rng)
            callers.wait_for_commits()
    finally:
        stop_all(callers.processes)
    check_against(addresses, callers.history(), callers.undone)
    cluster.same_state()
    cluster.check_no_alarm()


@pytest.mark.long
@pytest.mark.alone
def test_restores_of_one_instance_under_faults(
    cluster: Cluster, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command or the servers die amid the replacement, while some calls enter through an instance that is open."""
    monkeypatch.setenv("WITHOUT_GOLD", "1")
    rng, addresses = Random(seed), [server.address for server in cluster.form().servers]
    callers, paid = Callers(tmp_path, addresses, seed), 0

    def meet(fault: str, command: Process) -> None:
        nonlocal paid
        paid += 1
        assert neighbour.pay_in(0, 1) == paid
        if fault == "kill command":
            command.kill()
        else:
            inflict(fault, cluster, callers, rng)

    with SyncClient(*addresses, timeout_s=60) as client:
        neighbour = Annex.on(client, "neighbour")
        venue = InstanceRestore(client, addresses, tmp_path, "venue/default")
        try:
            for fault in rng.sample(["kill command", "kill leader", "kill all servers"], 3):
                print(fault)
                callers.wait_for_commits()
                began = monotonic_ns()
                venue.back_up()
                callers.wait_for_commits()
                venue.restore(partial(meet, fault))
                callers.undone.append((began, monotonic_ns()))
            callers.wait_for_commits()
        finally:
            stop_all(callers.processes)
        assert neighbour.total() == paid
    check_against(addresses, callers.history(), callers.undone)
    cluster.same_state()
    cluster.check_no_alarm()
