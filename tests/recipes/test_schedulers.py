"""The schedulers of docs/applications/locks.md, each with the software that it is for: one of them leads."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import cycle, islice, pairwise
from pathlib import Path

import pytest

from quorate import SyncClient
from tests.recipes.recipe import FRAMEWORKS, Recipe
from tests.support.cluster import Cluster
from tests.support.waiting import DEADLINE_S, wait_until

TTL_S = 3
EVERY_S = 1
"""The schedule of the example."""
ROUNDS = 20
LATE_S = 1.0
"""So much later than the lock's time to live a tick may be on a busy machine."""


class Machine:
    """One of several machines on which the same line runs.  What ends is started again, as systemd does it."""

    def __init__(self, recipe: Recipe, line: str) -> None:
        self._recipe = recipe
        self._line = f"sh -c 'while :; do {line}; sleep 0.2; done'"
        self._session: subprocess.Popen[bytes]
        self.start()

    def start(self) -> None:
        """Switch it on."""
        self._session = self._recipe.start(self._line)

    def has(self, process: int) -> bool:
        """Whether a process runs here."""
        with suppress(ProcessLookupError):
            return os.getsid(process) == self._session.pid
        return False

    def signal(self, number: signal.Signals) -> None:
        """Let all its processes die, stand still or go on."""
        with suppress(ProcessLookupError):
            os.killpg(self._session.pid, number)
        if number == signal.SIGKILL:
            self._session.wait()


@pytest.fixture
def machines() -> Iterator[list[Machine]]:
    """Those that a test has switched on."""
    on: list[Machine] = []
    yield on
    for machine in on:
        machine.signal(signal.SIGKILL)


def leader(client: SyncClient, lock: str, machines: list[Machine]) -> tuple[Machine, bytes]:
    """The machine that holds the lock, and what the lock says of its holder."""

    def held() -> tuple[Machine, bytes] | None:
        holder = client.holder(lock)
        if holder is None:
            return None
        found = next((one for one in machines if one.has(int(holder.value.split()[1]))), None)
        return None if found is None else (found, holder.value)

    return wait_until(f"{lock} has a holder", held)


def wait_for_the_time_to_live(client: SyncClient) -> None:
    """By the servers' clock: a lock that was last renewed before this call is free after it.

    A second more is for a renewal that was under way.
    """
    lease = client.kv.grant(TTL_S + 1)
    key = f"time/{lease}"
    client.kv.put(key, "runs", lease=lease)
    wait_until("the time is over", lambda: client.kv.get(key) is None)


@pytest.mark.recipes
def test_jobs_go_on_at_another_machine(cluster: Cluster, tmp_path: Path, machines: list[Machine]) -> None:
    """APScheduler on two machines, one of which dies."""
    one = cluster.add()
    one.start()
    recipe = Recipe("APScheduler", tmp_path / "jobs", {"7946": str(one.port)}, FRAMEWORKS)
    ((line, _),) = recipe.lines
    line = line.replace(" --address", f' --value "process $$" --ttl {TTL_S} --address')
    machines += [Machine(recipe, line) for _ in range(2)]
    with SyncClient(one.address, timeout_s=DEADLINE_S) as client:
        first, name = leader(client, "jobs", machines)
        wait_until("jobs run", lambda: recipe.log.count("report at") >= 2)
        first.signal(signal.SIGKILL)
        ran = recipe.log.count("report at")
        wait_for_the_time_to_live(client)
        assert leader(client, "jobs", machines)[1] != name
        wait_until("jobs run again", lambda: recipe.log.count("report at") > ran)


@pytest.mark.recipes
def test_a_paused_scheduler_does_not_go_on(cluster: Cluster, tmp_path: Path, machines: list[Machine]) -> None:
    """APScheduler under `singleton`.  Its process stands still until another has the lock, and later gets it back."""
    one = cluster.add()
    one.start()
    changes = {
        "7946": str(one.port),
        "ttl_s=10": f"ttl_s={2 * TTL_S}",  # The second scheduler must keep its lock if the machine stalls.
        "import threading": "import os, threading",
        'print("report",': 'print(f"by {os.getsid(0)}:",',
        "scheduler.shutdown()": 'scheduler.shutdown(); print(f"{os.getsid(0)} has shut down")',
    }
    recipe = Recipe("A scheduler in a singleton", tmp_path / "reports", changes, FRAMEWORKS)
    ((line, _),) = recipe.lines

    def runners() -> list[str]:
        """Who has made each report, in the order of their commits."""
        return [who for who, _ in sorted(re.findall(r"by (\d+): (\d+)", recipe.log), key=lambda one: int(one[1]))]

    machines.append(Machine(recipe, line))
    first = wait_until("jobs run", runners)[0]
    machines.append(Machine(recipe, line))
    machines[0].signal(signal.SIGSTOP)
    second = wait_until("the other takes over", lambda: {*runners()} - {first}).pop()
    machines[0].signal(signal.SIGCONT)
    wait_until("the first is told", lambda: f"{first} has shut down" in recipe.log)
    wait_until("the second goes on", lambda: runners().count(second) >= 3)
    assert first not in runners()[runners().index(second) :]

    machines[1].signal(signal.SIGKILL)
    wait_until("the first has the jobs again", lambda: runners()[-1] == first)


@pytest.mark.beat
@pytest.mark.timeout(3600)
def test_no_tick_is_lost_or_runs_twice_while_leaders_die(
    cluster: Cluster, tmp_path: Path, machines: list[Machine]
) -> None:
    """Three Celery beats.  The machine that leads is killed, or stands still until another one has taken over.

    Each tick is named after the one before it, so a tick that is lost or runs twice shows in the chain.
    """
    one, two = cluster.form(3).servers[:2]
    changes = {"7946": str(one.port), "7956": str(two.port), "TTL_S = 10": f"TTL_S = {TTL_S}"}
    recipe = Recipe("Celery beat", tmp_path / "beat", changes, FRAMEWORKS)
    (prepare, _), (beat, _), (work, _) = recipe.lines
    recipe.said(prepare)
    with SyncClient(one.address, two.address, timeout_s=DEADLINE_S) as client:
        sent = iter(client.kv.watch("beat/report"))
        runs: list[str] = []

        def run() -> None:
            """Wait for the next run, and take its time from the schedule that the beats share."""
            runs.append((next(sent).changes[0].value or b"").decode())

        def catch_up() -> None:
            last = client.kv.get("beat/report")
            while last and runs[-1] != last.value.decode():
                run()

        with recipe.running(work):
            machines += [Machine(recipe, beat) for _ in range(3)]
            run()
            for harm in islice(cycle([signal.SIGKILL, signal.SIGSTOP]), ROUNDS):
                run()
                before, name = leader(client, "beat", machines)
                before.signal(harm)
                wait_for_the_time_to_live(client)
                holder = client.holder("beat")
                assert holder is not None
                assert holder.value != name
                catch_up()
                run()
                if harm == signal.SIGKILL:
                    before.start()
                else:
                    before.signal(signal.SIGCONT)
            for machine in machines:
                machine.signal(signal.SIGKILL)
            catch_up()
            ticks = [f"ran report after {time}\n" for time in runs[:-1]]
            wait_until("the last one has run", lambda: ticks[-1] in recipe.log)

    assert [recipe.log.count(tick) for tick in ticks] == [1] * len(ticks)
    # A beat may have died after it had sent one more, and before it had said so.
    assert recipe.log.count("ran report after") - len(ticks) in (0, 1)
    times = [datetime.fromisoformat(time) for time in runs]
    late_s = max((later - earlier).total_seconds() for earlier, later in pairwise(times)) - EVERY_S
    print(
        f"{len(ticks)} ticks, {ROUNDS} dead leaders; the latest tick was {late_s:.1f} s late, with a ttl of {TTL_S} s"
    )
    assert late_s < TTL_S + LATE_S
