"""Threads and tasks that make seeded calls and record them, and the check of their history against a cluster.

As a program it calls until it is killed: `python -m tests.serializability.callers SEED FILE ADDRESS...`
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from time import monotonic_ns
from typing import Any, Final
from unittest.mock import patch

import msgspec

from quorate import Client, SyncClient, consume, run_command, run_query, transaction
from quorate.replicated.workers import failures
from tests.serializability.checker import DECLINED, Call, after_restore, check
from tests.serializability.venue import (
    CHOICES,
    CONSUMERS,
    EVERYTHING,
    INSTANCES,
    READERS,
    WITHOUT_GOLD,
    Annex,
    DeclinedError,
    Journal,
    Operation,
    Venue,
    report_torn,
)
from tests.support.waiting import wait_until
from transport.client.errors import ClientError

CLAIM_TTL_S: Final = 1.0


class Caller:
    """Makes one call at a time. seed: unique in the history. record: takes a call when it begins or changes."""

    block_share = 0.0
    """The share of its calls that it makes inside a `transaction` block."""
    function_share = 0.0
    """The share of a thread's other calls that it makes through a function which shares an object with it."""

    def __init__(
        self,
        venue: Venue,
        seed: str,
        record: Callable[[Call], object],
        operations: Sequence[Operation] = EVERYTHING,
        clock_ns: Callable[[], int] = monotonic_ns,
        *,
        enters_annex: bool = False,
    ) -> None:
        self._seed, self._record, self._rng = seed, record, Random(seed)
        self._operations, self._clock_ns = operations, clock_ns
        self._entrances: list[Venue | Annex] = [venue]
        if enters_annex or INSTANCES[-1] in operations:  # A third of the calls then come through that instance.
            self._entrances += [venue, Annex.on(venue)]

    def run(self, calls: int) -> None:
        """Call from a thread."""
        for number in range(calls):
            with self._recorded(number) as (call, method, arguments):
                if self._uses_block():
                    call.result = _in_block(method, arguments)
                elif self.function_share and self._rng.random() < self.function_share:
                    call.result = _in_function(method, arguments, is_drained=self._rng.random() < 0.5)
                else:
                    call.result = method(*arguments)

    async def run_async(self, calls: int, period_s: float = 0) -> None:
        """Call from a task. With a period, tasks call in bursts, between which their caches get old."""
        for number in range(calls):
            if period_s:
                await asyncio.sleep(period_s - asyncio.get_running_loop().time() % period_s)
            with self._recorded(number) as (call, method, arguments):
                if self._uses_block():
                    call.result = await self.in_thread(partial(_in_block, method, arguments))
                else:
                    call.result = await method.aio(*arguments)

    async def in_thread(self, block: Callable[[], str]) -> str:
        """Run a block for a task."""
        return await asyncio.to_thread(block)

    def _uses_block(self) -> bool:
        return bool(self.block_share) and self._rng.random() < self.block_share

    @contextmanager
    def _recorded(self, number: int) -> Iterator[tuple[Call, Any, tuple[Any, ...]]]:
        rng = self._rng
        operation, entrance = rng.choice(self._operations), rng.choice(self._entrances)
        arguments = rng.randrange(CHOICES), rng.randrange(1 << 60 if operation in CONSUMERS else CHOICES)
        is_query = operation in READERS and rng.random() < 0.7
        call = Call(f"{self._seed}/{number}", operation.__name__, arguments, is_query, self._clock_ns())

        def torn(seen: str) -> None:
            call.torn = seen
            self._record(call)

        report_torn.set(torn)
        self._record(call)
        try:
            if is_query:
                yield call, entrance.look if rng.random() < 0.6 else entrance.peek, (call.name, *arguments)
            else:
                yield call, entrance.change, (call.id, call.name, *arguments)
            call.outcome = "read" if is_query else "committed"
        except DeclinedError:
            call.outcome, call.result = "read", DECLINED
        except ClientError as error:
            call.outcome, call.result = "failed" if error.certainly_not_applied else "unknown", repr(error)
        call.ended = self._clock_ns()
        self._record(call)


def _in_block(method: Any, arguments: tuple[Any, ...]) -> str:
    with transaction(method._object) as state:
        return str(getattr(state, method._method.__name__)(*arguments))


def _in_function(method: Any, arguments: tuple[Any, ...], *, is_drained: bool) -> str:
    """A function that drains its list would find it empty in a second run, and report a result that no call gives."""
    waiting = [arguments]

    def function(state: Any) -> str:
        if not waiting:
            return "ran again"
        return str(getattr(state, method._method.__name__)(*(waiting.pop() if is_drained else waiting[0])))

    run = run_query if method._method.is_query else run_command
    return run(method._object, function)


@asynccontextmanager
async def consuming(venue: Venue, rng: Random, *, for_all_instances: bool = False) -> AsyncIterator[None]:
    """Handle tasks with a command, and mails with a coroutine that makes two calls and fails at times."""

    async def send_of(_: Venue, item: int) -> None:
        await send(item)

    async def send(item: int) -> None:
        attempt = rng.getrandbits(60)
        for step in range(2):
            await venue.change.aio(f"mail {item} {attempt} {step}", "work", 0, item)
            if rng.random() < 0.05:
                raise DeclinedError

    options: dict[str, Any] = {"concurrency": 2, "attempts": 1_000, "retry_s": 0.01, "ttl_s": CLAIM_TTL_S}
    with patch.object(failures, "PAUSE_MAX_S", 1.0):  # An item that has met many faults must not wait for minutes.
        if for_all_instances:
            options["client"] = vars(venue)["_quorate_backend"].client
            tasks, mails = consume(Venue.tasks, Venue.handle, **options), consume(Venue.mails, send_of, **options)
        else:
            tasks, mails = consume(venue.tasks, venue.handle, **options), consume(venue.mails, send, **options)
        async with tasks, mails:
            yield


async def call_in_every_way(
    addresses: list[str],
    seed: str,
    record: Callable[[Call], object],
    calls: int,
    operations: Sequence[Operation] = EVERYTHING,
) -> None:
    """Call from threads and tasks that share a SyncClient, also in blocks and functions, and from a Client's tasks."""
    with SyncClient(*addresses, timeout_s=2) as blocking:
        async with (
            Client(*addresses, timeout_s=2) as client,
            consuming(Venue.on(client), Random(seed)),
            consuming(Venue.on(blocking), Random(seed + "/blocking"), for_all_instances=True),
        ):
            clients: list[Client | SyncClient] = [blocking] * 4 + [client] * 3
            callers = [
                Caller(Venue.on(one), f"{seed}/{number}", record, operations, enters_annex=True)
                for number, one in enumerate(clients)
            ]
            for caller in callers[1:4]:
                caller.block_share = 0.4
            for caller in callers[:3]:
                caller.function_share = 0.4
            await asyncio.gather(
                *(asyncio.to_thread(caller.run, calls) for caller in callers[:3]),
                *(caller.run_async(calls) for caller in callers[3:]),
            )


async def drained(venue: Venue) -> tuple[Journal, str]:
    """The ending, once consumers have handled the items that were left."""
    async with consuming(venue, Random(0)):
        with suppress(AssertionError):  # The checker names an item that is lost.
            await asyncio.to_thread(wait_until, "the items are handled", venue.is_drained, 60)
    return await venue.ending.aio()


def check_against(addresses: list[str], history: list[Call], undone: Sequence[tuple[int, int]] = ()) -> None:
    """Compare a history with what the cluster holds. undone: the times from each backup to its restore."""
    with SyncClient(*addresses, timeout_s=60) as client:
        journal, final = asyncio.run(drained(Venue.on(client)))
        print("left over:", [row.key for row in client.kv.list("replicated/venue/default/~queue/").items])
    for backup_began, restore_ended in undone:
        history = after_restore(history, journal, backup_began, restore_ended)
    print(Counter({call.id: call.outcome for call in history}.values()))
    check(history, journal, final)
    assert journal


def read_history(path: Path) -> list[Call]:
    """The records of one process, without a last line that a kill has cut short."""
    return msgspec.json.Decoder(Call).decode_lines(path.read_bytes().rpartition(b"\n")[0])


def main(seed: str, path: str, *addresses: str) -> None:
    """Write each record at once, so that a kill loses none."""
    operations = WITHOUT_GOLD if os.environ.get("WITHOUT_GOLD") else EVERYTHING
    with Path(path).open("ab", buffering=0) as file:

        def record(call: Call) -> None:
            file.write(msgspec.json.encode(call) + b"\n")

        asyncio.run(call_in_every_way(list(addresses), seed, record, sys.maxsize, operations))


if __name__ == "__main__":
    main(*sys.argv[1:])
