"""The client of one checkout in bench/work_before.py.  It uses only public names of that checkout's `quorate`.

    python bench/adapters/work_client.py ADDRESS

It reads lines such as "function 6 0.4": what, how many at a time, for how many seconds. It answers as side_client.py.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from random import randrange
from threading import Event
from time import perf_counter
from typing import Final

sys.path.insert(0, str(Path.cwd()))

from quorate import Queue, Replicated, SyncClient, Table, command, consume, query

USERS: Final = int(os.environ.get("USERS", "4000"))
JOBS_PER_S: Final = 3_000
"""A round works off as many jobs as take its seconds at this rate."""
FILL_STEP: Final = 4_000
PATIENCE_S: Final = 300

_last_job_runs = Event()


@dataclass
class _User:
    email: str
    name: str
    visits: int = 0


def _user(key: int) -> _User:
    return _User(f"{key}@example.com", "x" * 50)


def _function(job: int) -> None:
    if job == 1:
        _last_job_runs.set()


async def _coroutine(job: int) -> None:
    _function(job)


class _Service(Replicated, name="service"):
    users: Table[int, _User] = Table(index=["email"])
    jobs: Queue[int]
    done: Table[int, None]

    @command
    def add_users(self, first: int) -> None:
        for key in range(first, USERS)[:FILL_STEP]:
            self.users[key] = _user(key)

    @command
    def visit(self, key: int) -> _User:
        user = self.users[key]
        user.visits += 1
        return user

    @query
    def look_up(self, by: str, key: int) -> _User:
        return self.users[key] if by == "key" else dict(self.users.by("email").find(_user(key).email))[key]

    @command
    def add_jobs(self, first: int) -> None:
        """Jobs count down to 1."""
        for job in range(first, 0, -1)[:FILL_STEP]:
            self.jobs.append(job)

    @command
    def finish(self, job: int) -> None:
        self.done[job] = None
        _function(job)

    @command
    def clear(self) -> int:
        """Returns how many jobs the consumer has left."""
        left = len(self.jobs)
        for _ in range(left):
            self.jobs.popleft()
        return left


def _work_off(service: _Service, handler: str, concurrency: int, seconds: float) -> dict[str, float]:
    count = max(1, round(JOBS_PER_S * seconds))
    for first in range(count, 0, -FILL_STEP):
        service.add_jobs(first)
    _last_job_runs.clear()
    handle = service.finish if handler == "command" else _function if handler == "function" else _coroutine
    began = perf_counter()
    with consume(service.jobs, handle, concurrency=concurrency):
        if not _last_job_runs.wait(seconds + PATIENCE_S):
            raise SystemExit("the consumer has not reached the last job")
        took_s = perf_counter() - began
    return {"done": count - service.clear(), "seconds": took_s}


def _call(service: _Service, kind: str, seconds: float) -> dict[str, float]:
    done, began = 0, perf_counter()
    while perf_counter() < began + seconds:
        key = randrange(USERS)
        user = service.visit(key) if kind == "change" else service.look_up(kind, key)
        if user.email != _user(key).email:
            raise SystemExit(f"a call of the kind {kind!r} has found the wrong user")
        done += 1
    return {"done": done, "seconds": perf_counter() - began}


def main() -> None:
    """Answer until the input ends."""
    with SyncClient(sys.argv[1], timeout_s=PATIENCE_S) as client:
        service = _Service.on(client)
        for first in range(0, USERS, FILL_STEP):
            service.add_users(first)
        service.look_up("index", 0)
        print("ready", flush=True)
        for kind, at_once, seconds in map(str.split, sys.stdin):
            if kind in ("key", "index", "change"):
                answer = _call(service, kind, float(seconds))
            else:
                answer = _work_off(service, kind, int(at_once), float(seconds))
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
