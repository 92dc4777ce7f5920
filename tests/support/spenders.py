"""Processes that race for budgets and for the places of a limit, and the check of what they were told.

The callers work in rounds. Each round adds a budget and has its own limit, and the next one can begin only when both
are used up. So a fault at any moment meets counters that are about to reach their bounds. Every call that succeeds
appends to a journal, which causes no conflict, and which shows the order in which the calls took effect.

As a program it calls until it is killed: `python -m tests.support.spenders NAME FILE ADDRESS...`
"""

from __future__ import annotations

import asyncio
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import accumulate, count
from pathlib import Path
from random import Random
from time import monotonic_ns
from typing import BinaryIO, Final, Literal, NamedTuple

import msgspec

from quorate import Client, ClientError, Counter, Counters, Queue, Replicated, SyncClient, command, query
from tests.support.process import Process, stop_all
from tests.support.waiting import wait_until

BUDGET: Final = 20
LIMIT: Final = 10


class Meter(Replicated, name="meter"):
    """The windows outlast the test, so that the journal alone says how many calls each has let through."""

    round: int = 0
    balance: Counter
    windows: Counters[int] = Counters(ttl_s=3600)
    journal: Queue[str]

    @command
    def spend(self, call_id: str, cents: int) -> bool:
        if self.balance < cents:
            return False
        self.balance.add(-cents)
        self.journal.append(call_id)
        return True

    @command
    def enter(self, call_id: str, _: int) -> bool:
        if self.windows[self.round] >= LIMIT:
            return False
        self.windows[self.round].add()
        self.journal.append(call_id)
        return True

    @command
    def next_round(self, call_id: str, _: int) -> bool:
        if self.balance > 0 or self.windows[self.round] < LIMIT:
            return False
        self.round += 1
        self.balance.add(BUDGET)
        self.journal.append(call_id)
        return True

    @query
    def present_round(self) -> int:
        return self.round

    @query
    def ending(self) -> tuple[list[str], int, dict[int, int]]:
        return list(self.journal), self.balance.value, dict(self.windows.range())


class Call(msgspec.Struct):
    """A call as its caller saw it."""

    id: str
    method: str
    cents: int
    began: int
    ended: int = 0
    outcome: Literal["unknown", "failed", "refused", "done"] = "unknown"
    error: str = ""


class _State(NamedTuple):
    round: int = 0
    balance: int = 0
    entered: int = 0

    def after(self, call: Call) -> _State | None:
        """The next state, or None if the call has to be refused."""
        if call.method == "spend":
            return self._replace(balance=self.balance - call.cents) if self.balance >= call.cents else None
        if call.method == "enter":
            return self._replace(entered=self.entered + 1) if self.entered < LIMIT else None
        return _State(self.round + 1, BUDGET) if (self.balance, self.entered) == (0, LIMIT) else None


class Spenders:
    """Some calling processes, each of which prefers another server. They end with the stack."""

    def __init__(self, stack: ExitStack, folder: Path, addresses: list[str], processes: int) -> None:
        self._folder, self._addresses = folder, addresses
        self._meter = Meter.on(stack.enter_context(SyncClient(*addresses, timeout_s=60)))
        self._files: dict[Process, Path] = {}
        stack.callback(lambda: stop_all(self._files))
        self.running = [self._start() for _ in range(processes)]
        self.undone: list[tuple[int, int]] = []
        """The times from each backup to the end of its restore."""

    def replace(self, process: Process) -> None:
        """Kill a process, and start another."""
        process.check_running()
        process.kill()
        self.running[self.running.index(process)] = self._start()

    def wait_for_rounds(self, paused: Process | None = None) -> None:
        """Return when a whole further round is over, and every process has had a share."""
        goal = self._meter.present_round() + 2
        shares = {process: self._successes(process) for process in self.running if process is not paused}
        wait_until("each process succeeds", lambda: all(self._successes(one) > shares[one] for one in shares), 120)
        wait_until("a round is over", lambda: self._meter.present_round() >= goal, 120)

    def stop_and_check(self) -> list[Call]:
        """Raise AssertionError unless each budget and limit was used up exactly. Returns all calls."""
        stop_all(self.running)
        calls = {call.id: call for file in self._files.values() for call in _read(file)}
        journal, balance, windows = self._meter.ending()
        assert len({*journal}) == len(journal), "a call has taken effect twice"
        states = [_State()]
        for call_id in journal:
            state = states[-1].after(calls[call_id])
            assert state, f"{calls[call_id]} has succeeded in {states[-1]}"
            states.append(state)
        last = states[-1]
        assert balance == last.balance
        assert windows == dict.fromkeys(range(last.round), LIMIT) | ({last.round: last.entered} if last.entered else {})
        _check_answers([call for call in calls.values() if not self._may_be_undone(call)], journal, calls, states)
        print(f"{len(calls)} calls in {last.round} rounds")
        return [*calls.values()]

    def _may_be_undone(self, call: Call) -> bool:
        is_between = any(call.began <= restored and call.ended >= backed_up for backed_up, restored in self.undone)
        return is_between and call.outcome != "failed"

    def _start(self) -> Process:
        name, first = f"spender-{len(self._files)}", len(self._files) % len(self._addresses)
        addresses, file = self._addresses[first:] + self._addresses[:first], self._folder / f"{name}.jsonl"
        file.touch()
        process = Process(self._folder, name, sys.executable, "-m", __name__, name, str(file), *addresses)
        self._files[process] = file
        process.start()
        return process

    def _successes(self, process: Process) -> int:
        process.check_running()
        return self._files[process].read_bytes().count(b'"done"')


def _check_answers(answered: list[Call], journal: list[str], calls: dict[str, Call], states: list[_State]) -> None:
    """Each answer agrees with the journal, and each refusal was right at some moment of its call."""
    positions = {call_id: position for position, call_id in enumerate(journal, 1)}
    for call in answered:
        assert call.outcome == "unknown" or (call.id in positions) == (call.outcome == "done"), call
    done = sorted((call for call in answered if call.outcome == "done"), key=lambda call: call.ended)
    ends, reached = [call.ended for call in done], [*accumulate((positions[call.id] for call in done), max, initial=0)]
    latest_begins = [*accumulate((calls[call_id].began for call_id in journal), max)]
    for call in answered:
        if call.outcome == "refused":
            possible = states[reached[bisect_left(ends, call.began)] : bisect_right(latest_begins, call.ended) + 1]
            assert any(state.after(call) is None for state in possible), f"{call} was refused in {possible}"


def _read(file: Path) -> list[Call]:
    """The records of one process, without a last line that a kill has cut short."""
    return msgspec.json.Decoder(Call).decode_lines(file.read_bytes().rpartition(b"\n")[0])


# --- the calling process ----------------------------------------------------------------------------------------------


@contextmanager
def _recorded(file: BinaryIO, call_id: str) -> Iterator[Call]:
    rng = Random(call_id)
    method = rng.choice(["spend", "spend", "enter", "enter", "next_round"])
    call = Call(call_id, method, rng.randint(1, 3), monotonic_ns())
    file.write(msgspec.json.encode(call) + b"\n")
    try:
        yield call
    except ClientError as error:
        call.outcome, call.error = "failed" if error.certainly_not_applied else "unknown", repr(error)
    call.ended = monotonic_ns()
    file.write(msgspec.json.encode(call) + b"\n")


def _call_from_thread(meter: Meter, name: str, file: BinaryIO) -> None:
    for number in count():
        with _recorded(file, f"{name}/{number}") as call:
            call.outcome = "done" if getattr(meter, call.method)(call.id, call.cents) else "refused"


async def _call_from_task(meter: Meter, name: str, file: BinaryIO) -> None:
    for number in count():
        with _recorded(file, f"{name}/{number}") as call:
            call.outcome = "done" if await getattr(meter, call.method).aio(call.id, call.cents) else "refused"


async def _main(name: str, path: str, addresses: Sequence[str]) -> None:
    """A thread has one client, and three tasks share the batches of another."""
    with Path(path).open("ab", buffering=0) as file, SyncClient(*addresses) as blocking:  # noqa: ASYNC230
        async with Client(*addresses) as client:
            await asyncio.gather(
                asyncio.to_thread(_call_from_thread, Meter.on(blocking), f"{name}/thread", file),
                *(_call_from_task(Meter.on(client), f"{name}/task-{task}", file) for task in range(3)),
            )


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], sys.argv[2], sys.argv[3:]))
