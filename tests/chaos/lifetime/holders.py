"""Programs of both APIs that want one lock, and the referee that checks each win."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from base64 import b64decode
from contextlib import suppress

from quorate import Put
from quorate.lock import prefix_of
from tests.chaos.lifetime.site import RefusalError, Site, reason_of, under
from tests.etcd.servers import Message
from transport.client.errors import ClientError

TTL_S = 3_600
"""No lease runs out, however busy the machine is: each loss of a lock has a cause in the story."""


class Referee:
    """Knows who has won a lock and has not let go, in this cluster or in a lost one."""

    def __init__(self, site: Site, name: str) -> None:
        self.site = site
        self.name = name
        self.prefix = prefix_of(name)
        self.holders: list[Contender] = []
        self.tokens = [0]
        self._leases: dict[int, Contender] = {}

    def granted(self, contender: Contender, lease: int) -> None:
        """Check that no other program ever had this lease."""
        owner = self._leases.setdefault(lease, contender)
        assert owner is contender, f"a lease id repeats: {owner} and {contender} both got {lease}"

    async def won(self, winner: Contender, token: int) -> None:
        """Check that the token has risen, and that no earlier holder can still write."""
        assert token > self.tokens[-1], f"a token does not rise: {winner} got {token} after {self.tokens[-1]}"
        self.tokens.append(token)
        earlier = [*self.holders]
        self.holders.append(winner)
        for other in earlier:
            assert not await other.write(), f"two holders: {winner} has won, and the guard of {other} still passes"

    async def check_guards(self) -> None:
        """Check that no holder can write again that had been followed by another."""
        for deposed in self.holders[:-1]:
            assert not await deposed.write(), f"two holders: the guard of {deposed} passes again, of {self.holders}"

    async def queue(self) -> list[Message]:
        """The keys of the lock, the oldest first."""
        answer = await self.site.etcd("kv/range", **under(self.prefix))
        return sorted(answer.get("kvs", []), key=lambda pair: int(pair["create_revision"]))


class Contender(ABC):
    """Queues once, and holds the lock until `let_go` is set.

    may_fail: it has lived through a restore or a recovery, so it may be given an error.
    """

    def __init__(self, referee: Referee, number: int, tasks: asyncio.TaskGroup) -> None:
        self._referee = referee
        self._site = referee.site
        self.name = f"{type(self).__name__}-{number}".encode()
        self.has_won = False
        self.may_fail = False
        self.let_go = asyncio.Event()
        self.task = tasks.create_task(self._run())

    def __repr__(self) -> str:
        return self.name.decode()

    def owns(self, pair: Message) -> bool:
        """Whether it has made this key of the queue."""
        return b64decode(pair["value"]) == self.name

    @abstractmethod
    async def write(self) -> bool:
        """Write to the present cluster under the lock's guard; returns whether the guard passed."""

    @abstractmethod
    async def _contend(self) -> None:
        """Wait for the lock, call `_hold`, and end the lease."""

    async def _run(self) -> None:
        try:
            await self._contend()
        except (ClientError, RefusalError) as error:
            assert self.may_fail, f"a needless error: {self} was told {error!r}"  # noqa: PT017
            print(f"  {self}: {reason_of(error)}")

    async def _hold(self, token: int) -> None:
        await self._referee.won(self, token)
        self.has_won = True
        try:
            await self.let_go.wait()
            assert await self.write() or self.may_fail, f"{self} has lost its lock without a cause"
        finally:
            self._referee.holders.remove(self)


class Native(Contender):
    """Uses `Client.lock`."""

    async def write(self) -> bool:
        await self._site.is_open.wait()
        return (await self._site.client.kv.txn([self._lock.guard()], [Put("guarded", self.name)])).succeeded

    async def _contend(self) -> None:
        self._lock = self._site.client.lock(self._referee.name, ttl_s=TTL_S, value=self.name)
        async with self._lock as lock:
            self._referee.granted(self, int(lock.key.rpartition("/")[2], 16))
            await self._hold(lock.token)


class Etcd(Contender):
    """Uses etcd's Election. Like etcd's clients, it talks to any cluster that answers at its addresses."""

    async def write(self) -> bool:
        guard = {"key": self._leader["key"], "target": "CREATE", "create_revision": self._leader["rev"]}
        put = {"request_put": {"key": b"guarded", "value": self.name}}
        return "succeeded" in await self._site.etcd("kv/txn", compare=[guard], success=[put])

    async def proclaim(self) -> None:
        """Write the holder's key again, which makes it the last changed of the queue."""
        await self._site.etcd("election/proclaim", leader=self._leader, value=self.name)

    async def _contend(self) -> None:
        etcd, election = self._site.etcd, self._referee.prefix.removesuffix("/").encode()
        lease = int((await etcd("lease/grant", TTL=TTL_S))["ID"])
        self._referee.granted(self, lease)
        self._leader: Message = (await etcd("election/campaign", name=election, lease=lease, value=self.name))["leader"]
        await self.proclaim()
        await self._hold(int(self._leader["rev"]))
        with suppress(RefusalError):  # the lease is lost, or an attempt without an answer has ended it
            await etcd("lease/revoke", ID=lease)
