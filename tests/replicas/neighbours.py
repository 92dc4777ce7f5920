"""What a team runs beside production's replicas, with their image and key: a worker, tasks and staging."""

from __future__ import annotations

import json
import signal

from quorate import SyncClient
from tests.replicas.chores import Chores
from tests.replicas.fleet import GRACE_S
from tests.replicas.ledger import Ledger
from tests.support.process import wait_for
from tests.support.waiting import DEADLINE_S, wait_until

CHORES = ("python", "-m", "chores")


class Clients:
    """A worker under `quorate run`, and tasks with `hosted()` alone."""

    def __init__(self, fleet):
        self._fleet, self._submitted = fleet, []
        self._worker = fleet.start_client("worker", "quorate", "run", "--", *CHORES, "work")
        self._tasks = []

    def start_task(self):
        self._tasks.append(self._fleet.start_client("task", *CHORES, "submit"))
        return self._tasks[-1]

    def check_progress(self, task):
        """The task submits a chore.  Production's store has to show that the worker has done each one once."""
        self._submitted.append(chore := f"chore {len(self._submitted)} of {task.name}")
        task.stdin.write(f"{chore}\n".encode())
        task.stdin.flush()

        def look():
            return chore in (done := chores.done()) and done

        with self._fleet.client() as client:
            chores = Chores.on(client)
            done = wait_for([self._worker, *self._tasks], f"the worker has done {chore}", look)
        assert all(done.get(one) == 1 for one in self._submitted), done

    def stop(self):
        """None has had a server, and all end well."""
        everyone = (self._worker, *self._tasks)
        for one in everyone:
            assert not (ports := one.host.sh("ss --no-header --listening --tcp")), f"{one.name} listens: {ports}"
            assert not (one.disk / "quorate-data").exists(), f"{one.name} has a data directory"
        self._worker.signal(signal.SIGTERM)
        for task in self._tasks:
            task.stdin.close()
        codes = {one.name: one.wait_exit(GRACE_S) for one in everyone}
        assert set(codes.values()) == {0}, f"the exit codes are {codes}"


def check_own_rows(staging, seat):
    """Staging sells a seat that production has sold, and has no other booking and no chore."""

    def book():
        answer = staging.running[0].ask("PUT", seat, {"email": "test@example.org"})
        return answer[0] != 503 and answer

    status, text = wait_until("staging answers", book)
    assert status == 200, f"staging has production's booking: {text}"
    assert Ledger(staging).stored() == {seat: json.loads(text)["id"]}
    with staging.client() as client:
        assert not (found := client.kv.list("replicated/chores/").items), f"a client has written to staging: {found}"


def check_own_servers(fleet):
    """Its replicas are the only voters and the only live members, and each is healthy."""
    addresses = sorted(one.server for one in fleet.running)
    with fleet.client() as client:

        def voters():
            return sorted(one["address"] for one in client.call("raft.peers") if one["voter"])

        def live():
            return sorted(one["address"] for one in client.call("members") if one["status"] == "alive")

        wait_until(f"the voters are {addresses}", lambda: voters() == addresses)
        wait_until(f"the live members are {addresses}", lambda: live() == addresses)
    for one in fleet.running:
        with SyncClient(one.server, key=fleet.key, timeout_s=DEADLINE_S) as client:
            health = wait_until(f"{one.name} is ready", lambda: (found := client.call("health"))["ready"] and found)
        assert not any(health[trouble] for trouble in ("other_clusters", "differences", "alarms")), health
