"""A consumer as a process: `python -m tests.support.consumer ADDRESS TTL_S [gevent]`.

It prints each job as it begins, and adds it to `total`. The job 13 kills it, and the job 7 pauses it.
"""

import sys

if "gevent" in sys.argv:
    from gevent import monkey

    monkey.patch_all()

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from quorate import Counter, FailedItem, LeaseLost, Queue, Replicated, SyncClient, command, consume, query
from tests.support.command import ROOT, environment


class Tally(Replicated, name="tally"):
    jobs: Queue[int]
    total: Counter

    @command
    def add(self, *jobs: int, delay_s: float = 0) -> None:
        for job in jobs:
            self.jobs.append(job, delay_s=delay_s)

    @command
    def count(self, job: int) -> None:
        self.total.add(job)

    @query
    def counted(self) -> int:
        return self.total.value

    @query
    def failed(self) -> list[FailedItem[int]]:
        return list(self.jobs.failed())


@contextmanager
def consumer(address: str, *arguments: str) -> Iterator[Any]:
    """This program, once it is ready."""
    command = sys.executable, "-m", "tests.support.consumer", address, *arguments
    with subprocess.Popen(command, cwd=ROOT, env=environment(), stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


def handle(job: int) -> None:
    print(job, flush=True)
    if job in (7, 13):
        signal.raise_signal(signal.SIGSTOP if job == 7 else signal.SIGKILL)
    try:
        tally.count(job)
    except LeaseLost:
        print("refused", flush=True)


if __name__ == "__main__":
    tally = Tally.on(SyncClient(sys.argv[1], timeout_s=30))
    consume(tally.jobs, handle, concurrency=2, attempts=2, retry_s=0.1, ttl_s=float(sys.argv[2])).start()
    if not (child := os.fork()):
        sys.exit()  # its `atexit` must leave the parent's consumer alone
    os.waitpid(child, 0)
    print("ready", flush=True)
    while True:
        time.sleep(1)
