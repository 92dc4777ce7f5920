"""The calls that the gateway of examples/gateway gets, and the processes that make and time them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from random import randrange
from threading import Barrier
from time import monotonic, process_time
from typing import Final, Literal, NamedTuple, Protocol

from bench.workloads.shop import PATIENCE_S

CUSTOMERS: Final = 200
CENTS: Final = 3
"""What each call costs."""
ROUTE: Final = "search"
PER_MINUTE: Final = 10**9
"""Every charge checks the rate limit, but none reaches it."""
_WARM_UP_CALLS: Final = 10

type Kind = Literal["take", "charge"]
"""A take changes only a balance. A charge is a whole request of the gateway."""
type Caller = Callable[[int], bool]
"""Takes a customer's number, and returns whether the budget has covered the call."""
type AsyncCaller = Callable[[int], Awaitable[bool]]


class Load(NamedTuple):
    """The processes are spread over the hosts. Each has `in_flight` threads, or with `is_async` so many tasks."""

    system: str
    kind: Kind
    customers: int
    processes: int
    in_flight: int
    is_async: bool


@dataclass
class Effort:
    """What Quorate's client has done for its calls. A fetch that several calls share counts for each of them."""

    fetches: int = 0
    runs: int = 0
    lost_commits: int = 0


class Door(Protocol):
    """How a process reaches one system's gateway. Connections end with the stack."""

    def connect_threads(self, stack: ExitStack, load: Load) -> list[Caller]:
        """A caller for each thread."""

    async def connect_tasks(self, stack: AsyncExitStack, load: Load) -> list[AsyncCaller]:
        """A caller for each task."""

    def counting(self, effort: Effort) -> AbstractContextManager[object]:
        """Add up the effort of this process's calls during a block."""


@dataclass
class Tally:
    """What one process has called. `paid` and `refused` include the warm-up, and the other fields do not."""

    paid: Counter[int] = field(default_factory=Counter)
    """The calls that each customer has paid for."""
    refused: int = 0
    times_s: list[float] = field(default_factory=list)
    began: float = 0.0
    ended: float = 0.0
    processor_s: float = 0.0
    effort: Effort = field(default_factory=Effort)


class _Answer(NamedTuple):
    customer: int
    is_paid: bool
    took_s: float


class _Callers:
    """The threads or tasks of one process, which keep their connections from one phase of a run to the next."""

    def __init__(self, stack: ExitStack, door: Door, load: Load) -> None:
        self.tally, self._is_async = Tally(), load.is_async
        if load.is_async:
            self._loop, connections = stack.enter_context(asyncio.Runner()), AsyncExitStack()
            stack.callback(lambda: self._loop.run(connections.aclose()))
            self._tasks = self._loop.run(door.connect_tasks(connections, load))
        else:
            self._threads = door.connect_threads(stack, load)
            self._pool = stack.enter_context(ThreadPoolExecutor(load.in_flight))

    def call(self, customers: Callable[[int], Iterable[int]]) -> list[float]:
        """Let each caller go through the customers for its own index, and return how long the calls took."""
        if self._is_async:
            answers = self._loop.run(self._from_tasks(customers))
        else:
            answers = [*self._pool.map(_from_thread, self._threads, map(customers, range(len(self._threads))))]
        flat = [answer for own in answers for answer in own]
        self.tally.paid.update(answer.customer for answer in flat if answer.is_paid)
        self.tally.refused += sum(not answer.is_paid for answer in flat)
        return [answer.took_s for answer in flat]

    def wait(self, barrier: Barrier) -> None:
        """Wait for the other processes, while the client's event loop goes on."""
        if self._is_async:
            self._loop.run(asyncio.to_thread(barrier.wait, PATIENCE_S))
        else:
            barrier.wait(PATIENCE_S)

    async def _from_tasks(self, customers: Callable[[int], Iterable[int]]) -> list[list[_Answer]]:
        return await asyncio.gather(*(_from_task(task, customers(index)) for index, task in enumerate(self._tasks)))


def _from_thread(caller: Caller, customers: Iterable[int]) -> list[_Answer]:
    answers = []
    for customer in customers:
        began = monotonic()
        answers.append(_Answer(customer, caller(customer), monotonic() - began))
    return answers


async def _from_task(caller: AsyncCaller, customers: Iterable[int]) -> list[_Answer]:
    answers = []
    for customer in customers:
        began = monotonic()
        answers.append(_Answer(customer, await caller(customer), monotonic() - began))
    return answers


def time_calls(door: Door, load: Load, seconds: float, barrier: Barrier) -> Tally:
    """One process's share of a run.

    It waits at the barrier before its first and after its last timed call, when the benchmark reads the servers'
    processor time. It then waits once more, so that the end of its connections is not counted.
    """

    def until_the_end(_: int) -> Iterator[int]:
        while True:
            yield randrange(load.customers)
            if monotonic() >= tally.began + seconds:
                return

    try:
        with ExitStack() as stack:
            callers = _Callers(stack, door, load)
            tally = callers.tally
            # A worker that has run for a while has met each customer before.
            warm_up = [*range(load.customers), *[0] * _WARM_UP_CALLS * load.in_flight]
            callers.call(lambda index: warm_up[index :: load.in_flight])
            callers.wait(barrier)
            with door.counting(tally.effort):
                tally.began, used_s = monotonic(), process_time()
                tally.times_s = callers.call(until_the_end)
                tally.ended, tally.processor_s = monotonic(), process_time() - used_s
            callers.wait(barrier)
            callers.wait(barrier)
    except BaseException:
        barrier.abort()
        raise
    return tally


def offer_calls(door: Door, load: Load, customers: list[int], barrier: Barrier) -> Tally:
    """One process's share of the calls that use up the budgets. Each of its callers goes through these customers."""
    try:
        with ExitStack() as stack:
            callers = _Callers(stack, door, load)
            callers.wait(barrier)
            callers.call(lambda _: customers)
    except BaseException:
        barrier.abort()
        raise
    return callers.tally


def key_id_of(customer: int) -> str:
    """The id of a customer's API key, which is as long as a real one."""
    return f"{customer:032x}"
