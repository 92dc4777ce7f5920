"""A program that interrupts calls between any two lines of the client, and checks the fate of every call.

    python -m tests.support.interrupter threads|tasks|greenlets ADDRESS SEED STRIDE

It tries every STRIDE-th line, from one that the seed picks. It is a program, since signals need the main thread, and
gevent a process of its own.
"""

from __future__ import annotations

import sys

if sys.argv[1:2] == ["greenlets"]:
    from importlib import import_module

    import_module("gevent.monkey").patch_all()

import asyncio
import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from random import Random
from types import FrameType
from typing import Any
from uuid import uuid4

from quorate import Client, OutcomeUnknown, Replicated, SyncClient, Table, command, query
from quorate.replicated.calls import thread_batcher
from transport.system.greenlets import original

RUNNER = ("/quorate/replicated/",)
CLIENT = (*RUNNER, "/transport/client/", "/transport/system/greenlets.py")
TIMEOUT_S = 20


class Interrupt(BaseException):
    """As `gevent.Timeout`."""


class TimeLimitError(Exception):
    """As Celery's soft limit."""


INTERRUPTS = Interrupt, TimeLimitError, KeyboardInterrupt
hooks: dict[str, Callable[[], object]] = {}
"""What a call does in its first run, so that others queue behind it."""


class Ledger(Replicated, name="ledger"):
    """Counts how often each call was applied."""

    applied: Table[str, int]
    total: int = 0

    @command
    def book(self, name: str) -> str:
        hooks.pop(name, int)()
        self.applied[name] = self.applied.get(name, 0) + 1
        self.total += 1
        if name == "exits":
            sys.exit(name)
        return name

    @query
    def audit(self) -> dict[str, int]:
        assert self.total == sum(self.applied.values())
        return dict(self.applied)


class Trial:
    """One interrupt, at the line with this number among those that run in these files."""

    def __init__(self, line: int, files: tuple[str, ...], strike: Callable[[], object]) -> None:
        self.instance = uuid4().hex
        self.place = ""
        self.got: dict[str, Any] = {}
        self._lines, self._files, self._strike = count(-line), files, strike

    @contextmanager
    def armed(self, is_target: Callable[[], bool] = lambda: True) -> Iterator[None]:
        """Count the lines of this thread."""

        def trace(frame: FrameType, event: str, _: object) -> Any:
            if self.place or not any(part in frame.f_code.co_filename for part in self._files):
                return None
            if event == "line" and is_target() and next(self._lines) == 0:
                self.place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
                self._strike()
            return trace

        sys.settrace(trace)
        try:
            yield
        finally:
            sys.settrace(None)

    def call(self, ledger: Ledger, name: str) -> None:
        """Make a call, and note what it came to."""
        try:
            self.got[name] = ledger.book(name)
        except BaseException as error:
            self.got[name] = error

    async def call_async(self, ledger: Ledger, name: str) -> None:
        """The same from a task."""
        try:
            self.got[name] = await ledger.book.aio(name)
        except BaseException as error:
            self.got[name] = error

    def check(self, applied: dict[str, int], harmed: Callable[[str, Any], bool]) -> None:
        """Each call has its own outcome, and took effect once if it returned. harmed: allows another outcome."""
        for name, got in self.got.items():
            times = applied.get(name, 0)
            is_own = (type(got), times) == (SystemExit, 0) if name == "exits" else (got, times) == (name, 1)
            if not is_own and not (harmed(name, got) and times <= 1):
                raise AssertionError(f"after an interrupt at {self.place}, {name} got {got!r}, applied {times} times")


def throw() -> None:
    """Raise in the traced line."""
    raise Interrupt


def throw_from_outside() -> None:
    """As libraries do that end a thread at a time limit."""
    thread = ctypes.c_ulong(original("_thread", "get_ident")())
    while True:  # The exception arrives a moment later.
        ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(Interrupt))
        original("time", "sleep")(0)


def by_signal(handler: Callable[..., object]) -> Callable[[], None]:
    """A real signal."""

    def strike() -> None:
        signal.signal(signal.SIGUSR1, handler)
        signal.raise_signal(signal.SIGUSR1)

    return strike


def ring(*_: object) -> None:
    """The handler of a time limit."""
    raise TimeLimitError


STRIKES = [throw, throw_from_outside, by_signal(ring), by_signal(signal.default_int_handler)]


def start_mates(trial: Trial, ledger: Ledger, *names: str) -> list[threading.Thread]:
    """Call from further threads."""
    threads = [threading.Thread(target=trial.call, args=(ledger, name), daemon=True) for name in names]
    for thread in threads:
        thread.start()
    return threads


def interrupt_caller(client: SyncClient, line: int, rng: Random, *, is_first: bool) -> bool:
    """The main thread's call has others behind it, or waits among them. Or a handler makes a call in its midst."""
    is_handled = rng.random() < 0.3
    strike = by_signal(lambda *_: trial.call(ledger, "handler")) if is_handled else rng.choice(STRIKES)
    trial, main, mates = Trial(line, CLIENT, strike), threading.get_ident(), list[threading.Thread]()
    ledger = Ledger.on(client, trial.instance)
    if is_first:
        hooks["main"] = lambda: mates.extend(start_mates(trial, ledger, "a", "exits", "b"))
    else:
        has_begun = threading.Event()

        def hold_batcher() -> None:
            has_begun.set()
            time.sleep(0.005)

        hooks["first"] = hold_batcher
        mates += start_mates(trial, ledger, "first")
        has_begun.wait()
        mates += start_mates(trial, ledger, "a", "exits", "b")
    with trial.armed(lambda: threading.get_ident() == main):
        trial.call(ledger, "main")
    hooks.clear()
    for mate in mates:
        mate.join()
    trial.call(ledger, "next")
    is_struck = bool(trial.place) and not is_handled
    trial.check(ledger.audit(), lambda name, got: name == "main" and is_struck and isinstance(got, INTERRUPTS))
    assert not is_struck or isinstance(trial.got["main"], INTERRUPTS), f"an interrupt at {trial.place} was lost"
    return bool(trial.place)


def interrupt_query(client: SyncClient, line: int, rng: Random) -> bool:
    """A query of two fetches is interrupted, and the next one gets no row of it."""
    trial = Trial(line, CLIENT, rng.choice(STRIKES))
    ledger = Ledger.on(client, trial.instance)
    with suppress(*INTERRUPTS):
        with trial.armed():
            ledger.audit()
        assert not trial.place, f"an interrupt at {trial.place} was lost"
    ledger.book("next")
    assert ledger.audit() == {"next": 1}
    return bool(trial.place)


def interrupt_driver(client: SyncClient, line: int, rng: Random) -> bool:
    """A signal comes while the batcher's own greenlet runs. Its exception is the main greenlet's."""
    trial, gevent = Trial(line, RUNNER, rng.choice(STRIKES[2:])), sys.modules["gevent"]
    ledger, caught = Ledger.on(client, trial.instance), []
    mates = [gevent.spawn(trial.call, ledger, name) for name in ("first", "a", "exits", "b")]
    callers = [*mates, gevent.getcurrent()]
    with trial.armed(lambda: isinstance(gevent.getcurrent(), gevent.Greenlet) and gevent.getcurrent() not in callers):
        for _ in range(2):
            try:
                gevent.joinall(mates)
                gevent.sleep(0.002)
            except INTERRUPTS as error:
                caught.append(error)
    trial.call(ledger, "next")
    trial.check(ledger.audit(), lambda _, got: isinstance(got, OutcomeUnknown))
    # No greenlet can catch what comes before its first `try`.
    assert len(caught) == bool(trial.place) or line < 3, f"an interrupt at {trial.place} was lost"
    return bool(trial.place)


async def interrupt_tasks(client: Client, line: int, rng: Random) -> bool:
    """One task is cancelled. Or a signal's exception comes, which ends at most one task's call."""
    is_cancelled, names = rng.random() < 0.5, ["a", "exits", "b", "c"]
    victim = rng.choice(names)
    tasks: dict[str, asyncio.Task[None]] = {}

    def cancel() -> None:
        tasks[victim].cancel()

    trial = Trial(line, RUNNER, cancel if is_cancelled else by_signal(ring))
    ledger = Ledger.on(client, trial.instance)
    with trial.armed():
        tasks.update({name: asyncio.create_task(trial.call_async(ledger, name)) for name in names})
        await asyncio.wait(tasks.values())
    await trial.call_async(ledger, "next")
    applied = await ledger.audit.aio()
    if is_cancelled:
        trial.check(applied, lambda name, got: name == victim and isinstance(got, asyncio.CancelledError))
    else:
        trial.check(applied, lambda name, got: name != "next" and isinstance(got, TimeLimitError | OutcomeUnknown))
        assert sum(isinstance(got, TimeLimitError) for got in trial.got.values()) <= 1
    return bool(trial.place)


def sweep(attempt: Callable[[int], bool], rng: Random, stride: int) -> None:
    """Interrupt ever later, until the calls have no such line."""
    lines = count(rng.randrange(stride), stride)
    tried = next(number for number, line in enumerate(lines) if not attempt(line))
    assert tried * stride >= 50, "the trace has seen too few lines"
    print(tried, "interrupts")


def main(kind: str, address: str, seed: int, stride: int) -> None:
    """Raises AssertionError if a call has another fate than its own."""
    rng = Random(seed)
    if kind == "tasks":
        with asyncio.Runner() as loop:
            loop.get_loop().set_exception_handler(lambda *_: None)  # it gets what comes between the calls
            tasks_client = Client(address, timeout_s=TIMEOUT_S)
            loop.run(tasks_client.connect())
            sweep(lambda line: loop.run(interrupt_tasks(tasks_client, line, rng)), rng, stride)
            loop.run(tasks_client.close())
        return
    with SyncClient(address, timeout_s=TIMEOUT_S) as client:
        client.kv.put("connected", str(os.getpid()))
        sweep(lambda line: interrupt_caller(client, line, rng, is_first=True), rng, stride)
        if kind == "threads":
            sweep(lambda line: interrupt_query(client, line, rng), rng, stride)
        thread_batcher.DIRECT_CALLS_MAX = 0  # From here on all calls queue.
        sweep(lambda line: interrupt_caller(client, line, rng, is_first=True), rng, stride)
        sweep(lambda line: interrupt_caller(client, line, rng, is_first=False), rng, max(1, stride // 4))
        if kind == "greenlets":
            sweep(lambda line: interrupt_driver(client, line, rng), rng, stride)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
