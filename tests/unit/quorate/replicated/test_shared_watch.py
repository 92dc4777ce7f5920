"""Watches of queries share their runs and their requests."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import uuid4

import pytest

from quorate import (
    Client,
    Compacted,
    LeaseLost,
    NoLeader,
    Replicated,
    SyncClient,
    Table,
    Unreachable,
    command,
    query,
    singleton,
)
from quorate.internals import feeds_of
from quorate.replicated import shared_watch
from quorate.replicated.following import change_feed
from quorate.replicated.following.change_feed import FIELD_POLLS_MAX, UNREAD_MAX
from quorate.replicated.own_writes import LAST_WRITE
from quorate.testing import Servers
from tests.support.waiting import DEADLINE_S, wait_until
from transport.client.requests import WATCH

answers: Counter[object] = Counter()
"""How many runs have come to their end, by what they have read.  A call may run on its cached rows first."""
viewer: ContextVar[str] = ContextVar("viewer", default="nobody")
hooks: list[Callable[[], object]] = []


@dataclass
class Seat:
    numbers: list[int]


class Opaque:
    pass


class Hall(Replicated, name="hall"):
    is_open: bool = True
    seats: Table[int, int]
    photos: Table[int, str]

    @command
    def set(self, seats: dict[int, int]) -> None:
        self.seats.update(seats)

    @command
    def upload(self, number: int) -> None:
        self.photos[number] = "photo"

    @query
    def seat(self, number: int) -> Seat:
        value = self.seats.get(number, 0) if self.is_open else 0
        while hooks:
            hooks.pop()()
        answers[number, value] += 1
        return Seat([value])

    @query
    def shown(self, argument: object) -> str:
        return f"{self.seat(0).numbers[0]} {argument!r} {viewer.get()}"

    @query
    def between(self, start: int, end: int) -> int:
        return sum(value for _, value in self.seats.range(start, end))

    @query
    def opaque(self) -> tuple[int, Opaque]:
        return self.seats.get(0, 0), Opaque()

    @query
    def inverse(self) -> float:
        return 1 / self.seats.get(0, 1)


class Counting(Client):
    """Counts its long polls, and fails requests on demand."""

    polls = waiting = received = 0
    poll_error: Exception | None = None

    async def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        if op != WATCH:
            return await super().call(op, arguments, timeout_s=timeout_s)
        self.polls += 1
        self.waiting += 1
        try:
            answer = await super().call(op, arguments, timeout_s=timeout_s)
        finally:
            self.waiting -= 1
        error, self.poll_error = self.poll_error, None
        if error:
            raise error
        self.received += answer.count(b"replicated/")
        return answer


class Loop:
    """A task that keeps the answers of a watch."""

    def __init__(self, watch: AsyncIterable[Any], context: Context | None = None) -> None:
        self.seen: list[Any] = []
        self.task = asyncio.create_task(self._follow(watch), context=context)
        # Most tests leave their loops running, which then end with the error of the closed client.
        self.task.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _follow(self, watch: AsyncIterable[Any]) -> None:
        async for answer in watch:
            self.seen.append(answer)


async def until(is_so: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not is_so():  # noqa: ASYNC110 - any condition
            await asyncio.sleep(0.002)


async def all_see(loops: list[Loop], answer: object) -> None:
    await until(lambda: all(loop.seen[-1:] == [answer] for loop in loops))


@pytest.fixture(autouse=True)
def _no_runs_yet() -> None:
    answers.clear()
    hooks.clear()


@pytest.fixture
async def client(quorate_servers: Servers) -> AsyncIterator[Counting]:
    tasks = asyncio.all_tasks()
    async with Counting(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        yield client
    await asyncio.gather(*asyncio.all_tasks() - tasks - {asyncio.current_task()}, return_exceptions=True)


@pytest.fixture
def hall(client: Counting) -> Hall:
    return Hall.on(client, uuid4().hex)


@pytest.fixture
def blocking_hall(quorate_servers: Servers) -> Iterator[Hall]:
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        yield Hall.on(client, uuid4().hex)


async def begun(*watches: AsyncIterable[Any]) -> list[Loop]:
    loops = [*map(Loop, watches)]
    await until(lambda: all(loop.seen for loop in loops))
    return loops


# --- equal queries ----------------------------------------------------------------------------------------------------


async def test_equal_queries_run_once_for_a_change_and_each_loop_gets_its_own_value(client: Counting) -> None:
    instance = uuid4().hex
    loops = await begun(*(Hall.on(client, instance).seat.watch(0) for _ in range(100)))

    for value in (1, 2, 3):
        await Hall.on(client, instance).set.aio({0: value})
        await until(lambda: all(len(loop.seen) > value for loop in loops))  # noqa: B023 - it is awaited here
        assert answers[0, value] == 1
        for loop in loops:
            assert loop.seen[-1].numbers.pop() == value
            loop.seen[-1].numbers.append(value + 1)  # the next answer is news all the same


def test_threads_share_a_run_too(blocking_hall: Hall) -> None:
    in_step, runs = threading.Barrier(9, timeout=DEADLINE_S), []

    def follow() -> list[int]:
        seen = []
        for seat in blocking_hall.seat.watch(0):
            seen += seat.numbers
            in_step.wait()
            if seen[-1] == 3:
                break
        return seen

    with ThreadPoolExecutor(8) as threads:
        loops = [threads.submit(follow) for _ in range(8)]
        in_step.wait()
        for value in (1, 2, 3):
            blocking_hall.set({0: value})
            in_step.wait()
            runs.append(answers[0, value])

    assert [loop.result() for loop in loops] == [[0, 1, 2, 3]] * 8
    assert runs == [1, 1, 1]
    wait_until("nothing is kept", lambda: not shared_watch._shared)


async def test_arguments_that_only_compare_equal_get_their_own_answers(hall: Hall) -> None:
    noon, itself = datetime(2030, 1, 1, 12, tzinfo=UTC), Opaque()
    arguments = [
        *(1, True, 1.0, Decimal(1), Decimal("1.0"), 0.0, -0.0, b"a", bytearray(b"a")),
        *([1], [True], (1,), {1}, frozenset({1}), {1: 2, 3: 4}, {3: 4, 1: 2}, Seat([1]), Seat([True])),
        *(noon, noon.astimezone(timezone(timedelta(hours=1))), itself),
    ]
    loops = await begun(*(hall.shown.watch(argument) for argument in arguments * 3))

    await hall.set.aio({0: 1})

    await until(lambda: all(len(loop.seen) == 2 for loop in loops))
    assert [loop.seen[1] for loop in loops] == [f"1 {argument!r} nobody" for argument in arguments * 3]
    assert answers[0, 1] == len(arguments)


async def test_a_loop_keeps_its_context_variables_its_stand_ins_and_its_arguments(client: Counting) -> None:
    instance, changing = uuid4().hex, [1]
    hall, patched, of_ann = Hall.on(client, instance), Hall.on(client, instance), copy_context()
    of_ann.run(viewer.set, "ann")
    loops = [Loop(hall.shown.watch([1]), of_ann)]
    loops += await begun(hall.shown.watch([1]), patched.shown.watch([1]), hall.shown.watch(changing))
    changing.append(2)
    vars(patched)["seat"] = lambda _: Seat([7])

    await hall.set.aio({0: 1})

    expected = ["1 [1] ann", "1 [1] nobody", "7 [1] nobody", "1 [1, 2] nobody"]
    await until(lambda: [loop.seen[-1] for loop in loops if loop.seen] == expected)


async def test_loops_share_no_exception_and_no_value_that_cannot_be_copied(hall: Hall) -> None:
    failing = await begun(*(hall.inverse.watch() for _ in range(3)))
    loops = await begun(*(hall.opaque.watch() for _ in range(3)))

    await hall.set.aio({0: 0})

    errors = await asyncio.gather(*(loop.task for loop in failing), return_exceptions=True)
    assert [type(error) for error in set(errors)] == [ZeroDivisionError] * 3
    await until(lambda: all(len(loop.seen) == 2 for loop in loops))
    assert len({loop.seen[1][1] for loop in loops}) == 3


async def test_a_slow_loop_holds_nobody_up_and_skips_to_the_latest_answer(hall: Hall) -> None:
    async with aclosing(aiter(hall.seat.watch(0))) as slow:  # type: ignore[type-var]
        await anext(slow)
        loops = await begun(hall.seat.watch(0))
        for value in (1, 2, 3):
            await asyncio.create_task(hall.set.aio({0: value}), context=Context())
            await all_see(loops, Seat([value]))

        assert await anext(slow) == Seat([3])
        assert answers[0, 3] == 1


@pytest.mark.parametrize("wrap", [lambda call: call, asyncio.shield], ids=["itself", "in a task"])
async def test_a_loop_gets_no_answer_from_before_its_own_write(
    hall: Hall, monkeypatch: pytest.MonkeyPatch, wrap: Callable[[Any], Any]
) -> None:
    """The other loop's answer counts as the latest, since no poll tells it of the write."""
    other, elsewhere, wake = await begun(hall.seat.watch(0)), Context(), change_feed._WaitingQuery.wake
    async for seat in hall.seat.watch(0):
        if seat != Seat([0]):
            assert seat == Seat([2])
            break
        await asyncio.create_task(hall.set.aio({0: 1}), context=elsewhere)
        await all_see(other, Seat([1]))
        monkeypatch.setattr(
            change_feed._WaitingQuery, "wake", lambda one: one.revision < elsewhere[LAST_WRITE] and wake(one)
        )
        await wrap(hall.set.aio({0: 2}))
    monkeypatch.undo()


async def test_the_others_go_on_when_the_loop_that_runs_for_them_is_cancelled(
    hall: Hall, monkeypatch: pytest.MonkeyPatch
) -> None:
    loops = await begun(*(hall.seat.watch(0) for _ in range(5)))
    runner: asyncio.Future[Any] = asyncio.Future()

    async def hang(_: object) -> None:
        monkeypatch.undo()
        runner.set_result(asyncio.current_task())
        await asyncio.Future()

    monkeypatch.setattr(shared_watch.TaskWatcher, "_run", hang)
    await hall.set.aio({0: 1})
    (await runner).cancel()

    await all_see([loop for loop in loops if loop.task is not runner.result()], Seat([1]))
    assert answers[0, 1] == 1


async def test_loops_outlast_an_outage_with_one_run_at_a_time(hall: Hall) -> None:
    def fail() -> None:
        raise NoLeader("an election")

    loops = await begun(*(hall.seat.watch(0) for _ in range(10)))
    hooks.append(fail)

    await hall.set.aio({0: 1})

    await all_see(loops, Seat([1]))
    assert (hooks, answers[0, 1]) == ([], 1)


def test_a_thread_that_is_stuck_in_a_run_holds_the_others_for_one_timeout(
    blocking_hall: Hall, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_watch, "timeout_of", lambda _: 0.01)
    stuck, other = iter(blocking_hall.seat.watch(0)), iter(blocking_hall.seat.watch(0))
    next(stuck), next(other)
    is_stuck, may_go_on, run = threading.Event(), threading.Event(), shared_watch.ThreadWatcher._run

    async def stick_once(watcher: shared_watch.ThreadWatcher) -> Any:
        if not is_stuck.is_set():
            is_stuck.set()
            may_go_on.wait(DEADLINE_S)
        return await run(watcher)

    monkeypatch.setattr(shared_watch.ThreadWatcher, "_run", stick_once)
    Context().run(blocking_hall.set, {0: 1})
    with ThreadPoolExecutor(1) as thread:
        late = thread.submit(next, stuck)
        is_stuck.wait(DEADLINE_S)
        assert (next(other), late.done()) == (Seat([1]), False)
        may_go_on.set()
        assert late.result() == Seat([1])


def test_a_loop_in_a_singleton_ends_with_its_lock_and_the_others_go_on(blocking_hall: Hall) -> None:
    seen: list[object] = []

    def work() -> None:
        try:
            seen.extend(blocking_hall.seat.watch(0))
        except LeaseLost as error:
            seen.append(type(error))

    outside = iter(blocking_hall.seat.watch(0))
    next(outside)
    with singleton(blocking_hall._quorate_backend.client, uuid4().hex, work):  # type: ignore[attr-defined]
        wait_until("the work has begun", lambda: seen)
        Context().run(blocking_hall.set, {0: 1})
        assert next(outside) == Seat([1])
        wait_until("the work has the change", lambda: seen[1:])
        assert answers[0, 1] == 2
    blocking_hall.set({0: 2})

    assert (seen, next(outside)) == ([Seat([0]), Seat([1]), LeaseLost], Seat([2]))


def test_a_forked_child_goes_on_with_a_loop_whose_answer_was_shared(blocking_hall: Hall) -> None:
    loops = [iter(blocking_hall.seat.watch(0)) for _ in range(2)]
    for value in (0, 1):
        Context().run(blocking_hall.set, {0: value})
        assert [*map(next, loops)] == [Seat([value])] * 2

    if not (child := os.fork()):
        try:
            os._exit(next(loops[0]).numbers[0])
        finally:
            os._exit(1)
    Context().run(blocking_hall.set, {0: 2})

    assert [*map(next, loops)] == [Seat([2])] * 2
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2


# --- requests ---------------------------------------------------------------------------------------------------------


async def test_many_watches_share_a_few_polls_and_a_change_runs_only_its_readers(hall: Hall, client: Counting) -> None:
    loops = await begun(*map(hall.seat.watch, range(200)))
    answers.clear()

    await hall.set.aio({7: 1, 500: 1})

    await all_see([loops[7]], Seat([1]))
    assert {number for number, _ in answers} == {7}  # type: ignore[has-type,misc]
    assert client.waiting <= 1
    assert client.polls < 10


@pytest.mark.parametrize("watches", [1, 5 * FIELD_POLLS_MAX])
async def test_polls_narrow_to_the_keys_that_watches_have_read(hall: Hall, client: Counting, watches: int) -> None:
    loops = await begun(*map(hall.seat.watch, range(watches)))
    await asyncio.gather(*map(hall.upload.aio, range(UNREAD_MAX)))
    await until(lambda: client.received >= UNREAD_MAX)
    client.received = 0

    await asyncio.gather(*map(hall.upload.aio, range(100)))
    await hall.set.aio({0: 1} | dict.fromkeys(range(1_000, 1_100), 1))

    await all_see(loops[:1], Seat([1]))
    assert (client.received, client.waiting <= 2) == (1, True)


@pytest.mark.parametrize(("rewind_max", "polls"), [(0, 2), (1_000, 1)])
async def test_a_loop_that_is_behind_the_poll_runs_only_for_a_change_of_its_rows(
    hall: Hall, client: Counting, monkeypatch: pytest.MonkeyPatch, rewind_max: int, polls: int
) -> None:
    monkeypatch.setattr(change_feed, "REWIND_MAX", rewind_max)
    late = aiter(hall.seat.watch(0))
    await anext(late)
    await hall.upload.aio(0)
    await begun(hall.seat.watch(1))
    await until(lambda: client.waiting)
    earlier = client.polls

    second = asyncio.ensure_future(anext(late))
    await until(lambda: client.polls > earlier and client.waiting == polls)
    await hall.set.aio({0: 1})

    assert await second == Seat([1])


async def test_all_loops_read_again_after_a_compaction(hall: Hall, client: Counting) -> None:
    loops = await begun(*map(hall.seat.watch, range(3)))
    await until(lambda: client.waiting)
    client.poll_error = Compacted("the history has moved on")

    await hall.set.aio(dict.fromkeys(range(3), 1))

    await all_see(loops, Seat([1]))


async def test_nothing_is_left_after_the_last_loop(
    hall: Hall, client: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_feed, "LINGER_S", 0)
    tasks = asyncio.all_tasks()
    loops = await begun(*(hall.seat.watch(number % 2) for number in range(6)))
    await hall.set.aio({0: 1, 1: 1})
    await all_see(loops, Seat([1]))

    for loop in loops:
        loop.task.cancel()

    await until(lambda: not (feeds_of(client) or client.waiting or shared_watch._shared or asyncio.all_tasks() - tasks))


async def test_closing_the_client_ends_every_loop(hall: Hall, client: Counting) -> None:
    loops = await begun(*(hall.seat.watch(0) for _ in range(3)))
    await hall.set.aio({0: 1})
    await all_see(loops, Seat([1]))

    await client.close()

    errors = await asyncio.gather(*(loop.task for loop in loops), return_exceptions=True)
    assert [type(error) for error in set(errors)] == [Unreachable] * 3
    assert not feeds_of(client)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(4))
async def test_no_loop_misses_a_change_while_polls_merge_split_and_go_back(
    hall: Hall, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    for name, value in {"FIELD_POLLS_MAX": 3, "UNREAD_MAX": 2, "RECENT_KEYS_MAX": 4, "REWIND_MAX": 2}.items():
        monkeypatch.setattr(change_feed, name, value)
    chance, seats = random.Random(seed), dict.fromkeys(range(30), 0)
    loops: dict[asyncio.Task[None], tuple[range, list[int]]] = {}

    async def follow(numbers: range, seen: list[int]) -> None:
        is_range = len(numbers) > 1
        answer: Any
        async for answer in hall.between.watch(numbers.start, numbers.stop) if is_range else hall.seat.watch(*numbers):
            seen.append(answer if is_range else answer.numbers[0])
            await asyncio.sleep(chance.choice([0, 0, 0.002, 0.02]))

    for _ in range(12):
        for _ in range(chance.randrange(1, 6)):
            start = chance.randrange(12)
            loop = range(start, start + chance.choice([1, 1, 3])), list[int]()
            loops[asyncio.create_task(follow(*loop))] = loop
            if chance.random() < 0.6:
                loops.pop(task := chance.choice([*loops]))
                task.cancel()
            written = {number: seats[number] + 1 for number in chance.sample([*seats], 4)}
            seats.update(written)
            await hall.set.aio(written)
        await until(lambda: all(seen[-1:] == [sum(map(seats.__getitem__, rows))] for rows, seen in loops.values()))
        assert all(seen == sorted(set(seen)) for _, seen in loops.values())


OUTLIVES_THE_MODULES = """
import os, sys
from quorate import Replicated, query
from quorate.replicated import shared_watch
from quorate.testing import MemoryClient

class Desk(Replicated, name="desk"):
    @query
    def count(self):
        return 7

with MemoryClient() as client:
    sys.cleared_in_this_order = shared_watch, os
    os.answers = iter(Desk.on(client).count.watch())
    print(next(os.answers))
"""


def test_an_unfinished_loop_prints_no_error_at_exit() -> None:
    done = subprocess.run([sys.executable, "-c", OUTLIVES_THE_MODULES], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("7\n", "")
