"""Threads and tasks that make seeded calls and record them.

As a program it calls until it is killed: `python -m tests.serializability.callers SEED FILE ADDRESS...`
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from time import monotonic_ns

import msgspec

from quorate import Client, SyncClient
from tests.serializability.checker import DECLINED, Call
from tests.serializability.venue import CHOICES, OPERATIONS, READERS, DeclinedError, Venue, report_torn
from transport.client.errors import ClientError


class Caller:
    """Makes one call at a time. seed: unique in the history. record: takes a call when it begins or changes."""

    def __init__(self, venue: Venue, seed: str, record: Callable[[Call], object]) -> None:
        self._venue, self._seed, self._record, self._rng = venue, seed, record, Random(seed)

    def run(self, calls: int) -> None:
        """Call from a thread."""
        for number in range(calls):
            with self._recorded(number) as call:
                asked = call.name, *call.arguments
                call.result = self._venue.look(*asked) if call.is_query else self._venue.change(call.id, *asked)

    async def run_async(self, calls: int) -> None:
        """Call from a task."""
        look, change = self._venue.look.aio, self._venue.change.aio
        for number in range(calls):
            with self._recorded(number) as call:
                asked = call.name, *call.arguments
                call.result = await (look(*asked) if call.is_query else change(call.id, *asked))

    @contextmanager
    def _recorded(self, number: int) -> Iterator[Call]:
        rng = self._rng
        name, arguments = rng.choice(list(OPERATIONS)), (rng.randrange(CHOICES), rng.randrange(CHOICES))
        is_query = OPERATIONS[name] in READERS and rng.random() < 0.7
        call = Call(f"{self._seed}/{number}", name, arguments, is_query, monotonic_ns())

        def torn(seen: str) -> None:
            call.torn = seen
            self._record(call)

        report_torn.set(torn)
        self._record(call)
        try:
            yield call
            call.outcome = "read" if is_query else "committed"
        except DeclinedError:
            call.outcome, call.result = "read", DECLINED
        except ClientError as error:
            call.outcome, call.result = "failed" if error.certainly_not_applied else "unknown", repr(error)
        call.ended = monotonic_ns()
        self._record(call)


async def call_in_every_way(addresses: list[str], seed: str, record: Callable[[Call], object], calls: int) -> None:
    """Call from threads and tasks that share a SyncClient, and from tasks that share a Client."""
    with SyncClient(*addresses, timeout_s=2) as blocking:
        async with Client(*addresses, timeout_s=2) as client:
            clients: list[Client | SyncClient] = [blocking] * 4 + [client] * 3
            callers = [Caller(Venue.on(one), f"{seed}/{number}", record) for number, one in enumerate(clients)]
            await asyncio.gather(
                *(asyncio.to_thread(caller.run, calls) for caller in callers[:3]),
                *(caller.run_async(calls) for caller in callers[3:]),
            )


def read_history(path: Path) -> list[Call]:
    """The records of one process, without a last line that a kill has cut short."""
    return msgspec.json.Decoder(Call).decode_lines(path.read_bytes().rpartition(b"\n")[0])


def main(seed: str, path: str, *addresses: str) -> None:
    """Write each record at once, so that a kill loses none."""
    with Path(path).open("ab", buffering=0) as file:

        def record(call: Call) -> None:
            file.write(msgspec.json.encode(call) + b"\n")

        asyncio.run(call_in_every_way(list(addresses), seed, record, sys.maxsize))


if __name__ == "__main__":
    main(*sys.argv[1:])
