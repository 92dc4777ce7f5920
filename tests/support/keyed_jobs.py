"""A class with keyed jobs, and its consumer as a process: `python keyed_jobs.py ADDRESS ...`.

The consumer prints each job as it starts. It also runs on release 0.7.0.
"""

import sys
import time
from uuid import uuid4

from quorate import Counter, FailedItem, Queue, Replicated, SyncClient, Table, command, consume, query


class Pages(Replicated, name="pages"):
    """A job is a text whose first word is its key."""

    jobs: Queue[str]
    running: Table[str, str]
    done: Table[str, None]
    overlaps: Counter

    @command
    def add(self, *jobs: str, delay_s: float = 0) -> None:
        for job in jobs:
            self.jobs.append(job, delay_s=delay_s, key=job.split()[0])

    @command
    def cancel(self, key: str) -> bool:
        return self.jobs.cancel(key)

    @command
    def begin(self, job: str, attempt: str) -> None:
        self.running[job.split()[0]] = attempt

    @command
    def end(self, job: str, attempt: str) -> None:
        self.overlaps.add(int(self.running[job.split()[0]] != attempt))
        self.done[job] = None

    @command
    def resend(self) -> None:
        for failed in self.failed():
            self.jobs.resend(failed.id)

    @query
    def failed(self) -> list[FailedItem[str]]:
        return list(self.jobs.failed())

    @query
    def ready(self) -> list[str]:
        return list(self.jobs)

    @query
    def outcome(self) -> tuple[list[str], int]:
        return list(self.done), self.overlaps.value


def job_keys(client, instance="default"):
    """All that the store holds for the queue."""
    keys = [item.key for item in client.kv.list(f"replicated/pages/{instance}/").items]
    return [key for key in keys if "/jobs/" in key and "/~schedule/" not in key]


def handle(job):
    sys.stdout.write(f"started,{job},{time.monotonic()}\n")
    sys.stdout.flush()
    pages.begin(job, attempt := uuid4().hex)
    time.sleep(0.1)
    pages.end(job, attempt)


if __name__ == "__main__":
    pages = Pages.on(SyncClient(*sys.argv[1:], timeout_s=30))
    with consume(pages.jobs, handle, concurrency=2, attempts=100, retry_s=0.01, ttl_s=4):
        time.sleep(600)
