"""A program that writes all the time.  It is told of the first servers only, and has to find their successors."""

from __future__ import annotations

import asyncio
import time

from quorate import Client
from tests.chaos.autoscaled_group import Group
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.writing import Writing

PAUSE_S = 0.01


class Writer(Writing):
    """Puts one new key after the other.  No put may fail."""

    def __init__(self, group: Group) -> None:
        super().__init__("writer")
        self._group = group
        self._client = Client(*(server.address for server in group.servers), timeout_s=DEADLINE_S)
        self._acknowledged: dict[str, tuple[bytes, int]] = {}
        self._times_s: list[float] = []

    async def work(self) -> None:
        """Write until it is told to stop."""
        async with self._client as client:
            while not self._stop.is_set():
                key, begun = str(self.writes), time.monotonic()
                self._acknowledged[key] = key.encode(), await client.kv.put(key, key)
                self._times_s.append(time.monotonic() - begun)
                self._written(begun)
                await asyncio.sleep(PAUSE_S)

    def knows_the_newest(self) -> None:
        """Wait for the client's next look at the members. Without a DNS name, it must know a server that stays."""
        newest = self._group.servers[-1]
        wait_until(f"the client knows {newest}", lambda: newest.address in self._client._servers.links)

    def slowest_s(self, first: int = 0) -> float:
        """The longest time that a put took, from the one with this number on."""
        return max(self._times_s[first:])

    def check(self) -> None:
        """After the end: each put was applied once, and every running server has them all."""
        assert [revision for _, revision in self._acknowledged.values()] == list(range(1, self.writes + 1))
        for server in self._group.servers:
            wait_until(f"{server} has every write", lambda server=server: server.state() == self._acknowledged)
        # A resync would hide a difference from the check above.
        assert [log for log in self._group.folder.glob("*.log") if "replicas differ in" in log.read_text()] == []
