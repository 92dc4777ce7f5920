"""The application of `make jobs`: python -m tests.jobs.service STYLE [TIME_LIMIT_S].

Handlers note what they do in a file, so the verdict does not rest on the store alone.
"""

import asyncio
import json
import os
import signal
import socket
import sys
import threading
import time
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from quorate import Queue, Replicated, Table, command, consume, hosted, query, schedule
from quorate.replicated.workers.mixed_chains import MixedChain

QUEUES = "first", "second"
ATTEMPTS = 3
IDLE_CONSUMERS = 500
STREAM_WAIT_S = 10
TICK_S = 10
STEP_S = 0.5

_has_begun = set()
_streaming = threading.Lock()
_chain = threading.local()


@dataclass
class Job:
    """kind: sound, killer, hung, failing, blocking (its loop), gated (by a file), or cut (slow in its first run)."""

    id: int
    kind: str
    seconds: float
    payload: str = ""


class Jobs(Replicated, name="jobs"):
    waiting: Queue[Job]
    effects: Table[int, int]
    aside: Table[int, str]

    @command
    def submit(self, job: Job) -> None:
        if job.id not in self.effects:
            self.effects[job.id] = 0
            self.waiting.append(job)

    @command
    def finish(self, job_id: int) -> None:
        self.effects[job_id] += 1

    @command
    def drop_failed(self) -> None:
        """Keep only their errors, since the items may be large."""
        for failed in list(self.waiting.failed()):
            self.aside[failed.item.id] = failed.error
            self.waiting.drop(failed.id)

    @query
    def outcome(self) -> tuple[dict[int, int], dict[int, str]]:
        return dict(self.effects.items()), dict(self.aside.items())


class Relay(Replicated, name="relay"):
    """Each job is a step of a lineage, and appends the next step, either to its own tenant or to another."""

    steps: Queue[tuple[str, int]]
    effects: Table[tuple[str, int], int]
    next_tenant: str = ""
    is_ending: bool = False
    ends: Table[str, int]

    @command
    def begin(self, lineage: str, next_tenant: str) -> None:
        if not self.next_tenant:
            self.next_tenant = next_tenant
            self.add(lineage, 0)

    @command
    def end(self) -> None:
        self.is_ending = True

    @command
    def add(self, lineage: str, number: int) -> None:
        self.steps.append((lineage, number), delay_s=STEP_S)

    @command
    def step(self, step: tuple[str, int]) -> None:
        if getattr(_chain, "length", 0) > 1:  # The checker can have the next process die in the midst of a chain.
            with suppress(FileNotFoundError):
                os.remove(f"{os.environ['JOBS_RECORD']}.kill")
                os.kill(os.getpid(), signal.SIGKILL)
        self.effects[step] = self.effects.get(step, 0) + 1
        if self.is_ending:
            self.ends[step[0]] = step[1]
        else:
            Relay.on(self, self.next_tenant).add(step[0], step[1] + 1)

    @query
    def outcome(self) -> tuple[list[tuple[tuple[str, int], int]], dict[str, int], int]:
        return list(self.effects.items()), dict(self.ends), len(list(self.steps.failed()))


class Ticks(Replicated, name="ticks"):
    due: Queue[set[str]]


def ticking(client):
    """The set has another order in each process."""
    return schedule(Ticks.on(client).due, set("abcdef"), cron=f"*/{TICK_S} * * * * *", tz="Europe/Berlin")


def note(what, job_id=None):
    with open(os.environ["JOBS_RECORD"], "a") as record:
        record.write(json.dumps([what, job_id, os.environ["QUORATE_NAME"], os.getpid(), time.monotonic()]) + "\n")


@contextmanager
def noted(job):
    note("began", job.id)
    try:
        yield
    except BaseException as error:
        note(type(error).__name__, job.id)
        raise
    note("done", job.id)


def seconds_of(job):
    if job.id in _has_begun:
        return 0
    if job.kind == "cut":
        _has_begun.add(job.id)
    return job.seconds


def is_gated(job):
    return job.kind == "gated" and not os.path.exists(f"{os.environ['JOBS_RECORD']}.{job.id}")


def misbehave(job):
    if job.kind == "killer":
        os.kill(os.getpid(), signal.SIGKILL)
    if job.kind == "failing":
        raise ValueError("this job always fails")


def function(jobs, job):
    with noted(job):
        _buffer = job.payload * 10  # It lives as long as a traceback keeps this frame.
        time.sleep(seconds_of(job))
        while is_gated(job):
            time.sleep(0.1)
        misbehave(job)
        jobs.finish(job.id)


async def coroutine(jobs, job):
    with noted(job):
        _buffer = job.payload * 10
        if job.kind == "blocking":
            time.sleep(job.seconds)  # noqa: ASYNC251
        else:
            await asyncio.sleep(seconds_of(job))
        while is_gated(job):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        misbehave(job)
        await jobs.finish.aio(job.id)


def consumer(client, queue, handler, **options):
    jobs = Jobs.on(client, queue)
    return consume(jobs.waiting, partial(handler, jobs), **{"concurrency": 8, "attempts": ATTEMPTS, **options})


def stream(listener):
    """Send events to one visitor after another, until each leaves."""
    while True:
        with listener.accept()[0] as visitor, _streaming, suppress(OSError):
            while True:
                visitor.sendall(b"data: news\n\n")
                time.sleep(0.2)


def serve():
    note("up")
    while True:
        time.sleep(0.2)


def in_blocks(**options):
    """One consumer serves all instances. It waits some time for its stream before it stops that consumer."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with hosted() as client, ticking(client), ExitStack() as stack:
        options |= {"concurrency": 16, "attempts": ATTEMPTS}
        stack.enter_context(consume(Jobs.waiting, function, client=client, **options))
        stack.callback(_streaming.acquire, timeout=STREAM_WAIT_S)
        serve()


def until_exit(**options):
    """It has no handler for SIGTERM."""
    client = hosted().start()
    ticking(client).start()
    for queue, handler in zip(QUEUES, (function, coroutine), strict=True):
        consumer(client, queue, handler, **options).start()
    serve()


def on_a_loop(**options):
    """It waits for its stream until it is killed, as uvicorn does by default."""

    async def main():
        stopping = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
        async with hosted() as client, ticking(client), AsyncExitStack() as stack:
            for queue in QUEUES:
                await stack.enter_async_context(consumer(client, queue, coroutine, **options))
            note("up")
            await stopping.wait()
            await asyncio.to_thread(_streaming.acquire)

    asyncio.run(main())


def relaying(**options):
    """One consumer runs a command for all tenants. It notes the tenants of each commit that they have shared."""
    run = MixedChain.run

    def run_noted(chain):
        _chain.length = len({job.queue for job in chain._jobs})
        try:
            run(chain)
        finally:
            _chain.length = 0
        for tenant in (tenants := {job.queue.split("/")[2] for job in chain.committed()}):
            if len(tenants) > 1:
                note("chained", tenant)

    MixedChain.run = run_noted
    consume(Relay.steps, Relay.step, client=hosted().start(), concurrency=4, retry_s=0.1, **options).start()
    serve()


relaying_too = relaying_as_well = relaying
"""A replica is named after its style."""


def soaking(**options):
    """Beside the consumers that stay, one is stopped and started all the time. A cut must cost no attempt."""
    client, handlers = hosted().start(), (function, coroutine)
    for number in range(IDLE_CONSUMERS):
        consumer(client, f"idle-{number}", handlers[number % 2]).start()
    for queue, handler in zip(QUEUES, handlers, strict=True):
        consumer(client, queue, handler, concurrency=16, retry_s=0.1, **options).start()
    consumer(client, "blocking", coroutine, concurrency=1).start()
    note("up")
    while True:
        for handler in handlers:
            with consumer(client, "cut", handler, attempts=1, stop_s=0.1):
                time.sleep(2)


if __name__ == "__main__":
    style, *limit = sys.argv[1:]
    listener = socket.create_server(("127.0.0.1", int(os.environ["JOBS_PORT"])))
    threading.Thread(target=stream, args=[listener], daemon=True).start()
    globals()[style](**({"time_limit_s": float(limit[0])} if limit else {}))
