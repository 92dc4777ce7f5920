"""A program of 0.3.0 beside what level 4 has brought: consumers, and the deletion of a large instance."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from quorate import Counter, Queue, Replicated, SyncClient, Table, command, consume, delete_instance, query
from quorate.testing import Servers
from storage.kv.messages.etcd_protocol import VISITS_MAX
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.long]

JOBS = 100
ROWS = 2 * VISITS_MAX
"""In each of two tables."""

PROGRAM = """
import json, sys
from quorate import Compacted, Counter, Queue, Replicated, SyncClient, Table, command, query

class Depot(Replicated, name="depot"):
    jobs: Queue[int]
    done: Table[int, str]
    count: Counter
    left: Table[int, int]
    right: Table[int, int]

    @command
    def add(self, job: int) -> None:
        self.jobs.append(job)

    @command
    def pop(self) -> None:
        if self.jobs:
            self.done[self.jobs.popleft()] = "popped"
            self.count.add(1)

    @query
    def sizes(self) -> list[int]:
        return [len(self.left), len(self.right)]

    @command
    def note_sizes(self) -> list[int]:
        self.count.add(1)
        return self.sizes()

with SyncClient(sys.argv[1], timeout_s=120) as client:
    depot, seen = Depot.on(client), []
    depot.sizes()
    print("ready", flush=True)
    if sys.argv[2].isdigit():
        for job in range(int(sys.argv[2])):
            depot.add(job)
            if job % 2:
                depot.pop()
    else:
        while [0, 0] not in seen:
            try:
                seen.append(getattr(depot, sys.argv[2])())
            except Compacted as error:
                seen.append(str(error))
    print(json.dumps(seen))
"""


class Depot(Replicated, name="depot"):
    jobs: Queue[int]
    done: Table[int, str]
    count: Counter
    left: Table[int, int]
    right: Table[int, int]

    @command
    def finish(self, job: int) -> None:
        self.done[job] = "consumed"
        self.count.add(1)

    @command
    def fill(self, first: int, end: int) -> None:
        for number in range(first, end):
            self.left[number] = self.right[number] = number

    @query
    def results(self) -> tuple[int, dict[int, str]]:
        return self.count.value, dict(self.done.items())


@pytest.fixture
def address() -> Iterator[str]:
    """One server."""
    with Servers() as servers:
        yield servers.addresses[0]


@contextmanager
def old_program(level_3: tuple[str, str], *arguments: str) -> Iterator[Any]:
    """PROGRAM with the library of 0.3.0, once it is ready."""
    folder = Path(level_3[1]).parent
    line, env = [sys.executable, "-c", PROGRAM, *arguments], os.environ | {"PYTHONPATH": str(folder)}
    with subprocess.Popen(line, cwd=folder, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


def test_each_item_is_either_popped_or_consumed(level_3: tuple[str, str], address: str) -> None:
    """Each fails once, so the old program also meets items that have come back."""
    failed: set[int] = set()

    def handle(job: int) -> None:
        if job not in failed:
            failed.add(job)
            raise ValueError(job)
        depot.finish(job)

    with SyncClient(address, timeout_s=DEADLINE_S) as client:
        depot = Depot.on(client)
        with consume(depot.jobs, handle, retry_s=0.01, ttl_s=600), old_program(level_3, address, str(JOBS)) as old:
            assert old.wait(DEADLINE_S) == 0
            wait_until("all are done", lambda: len(depot.results()[1]) == JOBS)
        count, done = depot.results()
        assert (count, [*done]) == (JOBS, [*range(JOBS)])


@pytest.mark.parametrize("method", ["sizes", "note_sizes"])
def test_a_call_sees_no_part_of_a_deleted_instance(level_3: tuple[str, str], address: str, method: str) -> None:
    """It may raise Compacted where this release waits."""
    with SyncClient(address, timeout_s=DEADLINE_S) as client:
        depot = Depot.on(client)
        for first in range(0, ROWS, 2_048):
            depot.fill(first, first + 2_048)
        with old_program(level_3, address, method) as old:
            delete_instance(depot)
            seen = json.loads(old.communicate(timeout=DEADLINE_S)[0])
        assert {tuple(one) for one in seen if isinstance(one, list)} <= {(ROWS, ROWS), (0, 0)}
