"""The live traffic of bench/waits.py: clients that each change one row of a small table, again and again."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Final

from bench.harness.throttle import used_s
from quorate import ClientError, Replicated, SyncClient, Table, command

CLIENTS: Final = 6
_PAUSE_S: Final = 0.2, 1.0


class Guests(Replicated, name="guests"):
    """A class that has nothing to do with the large table."""

    visits: Table[int, int]

    @command
    def visit(self, who: int) -> None:
        """Read one row and write it."""
        self.visits[who] = self.visits.get(who, 0) + 1


class SmallCommands:
    """Clients with the default timeout, spread evenly over the servers."""

    def __init__(self, addresses: Sequence[str], pids: Sequence[int]) -> None:
        self._addresses, self._pids = addresses, pids
        self._is_over = threading.Event()
        self.is_paused = False
        self.waits_s: list[float] = []
        """For each command, the processor time that the busiest server has used while the command waited."""
        self.failures: list[str] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """Send commands during the block. At its end, wait for the commands that are still under way."""
        with ExitStack() as stack:
            objects = []
            for who in range(CLIENTS):
                client = stack.enter_context(SyncClient(self._addresses[who % len(self._addresses)]))
                objects.append(Guests.on(client))
                objects[-1].visit(who)
            ends = stack.enter_context(ThreadPoolExecutor(CLIENTS)).map(self._keep_visiting, objects, range(CLIENTS))
            stack.callback(self._is_over.set)
            yield
        list(ends)  # This raises the exception of a thread.

    def _keep_visiting(self, guests: Guests, who: int) -> None:
        while not self._is_over.wait(random.uniform(*_PAUSE_S)):
            if self.is_paused:
                continue
            before_s = {pid: used_s(pid) for pid in self._pids}
            try:
                guests.visit(who)
            except ClientError as error:
                self.failures.append(f"{type(error).__name__}: {error}")
            self.waits_s.append(max(used_s(pid) - began_s for pid, began_s in before_s.items()))
