"""Finds the servers of a client's cluster, and chooses the server that gets its calls.

A client starts with the addresses of its seeds. It asks a server for the cluster's members, connects to them too, and
prefers the leader. It asks again every few seconds, and whenever a server fails.

A seed is often not the address that its server advertises. For example, a server that binds 0.0.0.0 is 127.0.0.1 to the
programs on its host. The client then has two links to that server. Each has its own `address`, and both have the same
`advertised`. `_address_for` chooses one of them to stand for the server in `leader`, `followers` and `on_this_host`, so
you can compare those. But calls for the leader or a quorum take the link that `route_to` returns, which is the
advertised one if it works.

Once a client knows the id of its cluster, it names that id in every request, and servers of other clusters refuse those
requests. Until then, the `origin` of its calls is `CLIENT`. Most clients belong to the first cluster that answers. A
process without a server of its own instead searches its seeds for the cluster that it expects (meant_cluster.py).

So `update`, which the client calls in a loop, has two modes. Without `_expected`, it only refreshes the members
(`_refresh`). With `_expected`, it also searches the seeds whenever no server knows a leader (`_keep_to`). Either mode
may find a successor of the client's cluster, after a restore or a recovery.

If a server has owed an answer for `STALL_S`, as a paused process does, the other servers are asked who leads, and the
stalled server's overdue calls go to that leader.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

from transport.address import DEFAULT_PORT, Address, parse_address
from transport.address_choice import servers_of
from transport.client.connection import ClientLink
from transport.client.errors import (
    ClientError,
    ClusterReplaced,
    NoLeader,
    Unreachable,
)
from transport.client.frames import of_cluster
from transport.client.meant_cluster import MeantCluster, Status
from transport.client.requests import (
    STALL_S,
    Call,
    PendingCalls,
)
from transport.errors import AddressError
from transport.wire import CLIENT

LINKS_MAX: Final = 16
TICK_S: Final = 0.05
"""How often the client checks its deadlines while a call is waiting."""

REFRESH_S: Final = 5.0
"""How often an idle client refreshes the member list and the leader."""
REFRESH_TIMEOUT_S: Final = 1.0
REPLACED_S: Final = 2.0
"""If only another cluster answers for this long, calls wait no longer for the client's own."""
EXPECTED_REFRESH_S: Final = 1.0
"""How often a process without a server asks whether its cluster serves, or searches for it."""
SEARCH_S: Final = 2.0
"""How long a search waits for the addresses that do not answer."""

_BOTH_FAMILIES: Final = Address("::", DEFAULT_PORT)
"""With this as its `bind`, `servers_of` returns both the IPv4 and the IPv6 addresses of a name."""
_REACHABLE: Final = frozenset({"alive", "suspect", "leaving"})


class KnownServers:
    """The servers that one client knows, and its connections to them.

    new_link: opens a connection.
    pump_soon: has the client send its queued calls.
    tick_soon: has the client check their deadlines.
    on_members: is called after each member list that a server has sent.
    """

    def __init__(
        self,
        calls: PendingCalls,
        seeds: Sequence[Address],
        timeout_s: float,
        *,
        new_link: Callable[[Address], ClientLink],
        pump_soon: Callable[[], None],
        tick_soon: Callable[[], None],
        on_members: Callable[[], None],
    ) -> None:
        self._calls, self._seeds, self._timeout_s = calls, seeds, timeout_s
        self._new_link, self._on_members = new_link, on_members
        self._pump_soon, self._tick_soon = pump_soon, tick_soon
        self._expected: MeantCluster | None = None
        self.look_around = asyncio.Event()
        """Set this to have the members refreshed early."""
        self.links: dict[str, ClientLink] = {}
        self.leader = ""
        self.followers: list[str] = []
        """Addresses of the other voters."""
        self._preferred = ""
        """The server that gets the calls while no leader is known. It is the one that was asked last, until that one
        fails.
        """
        self._replaced_at = inf
        """Since when only servers of another cluster are connected, or inf if that is not so."""
        self.found: dict[str, Status] = {}
        """The answers to the latest search, by address."""
        self._question: tuple[str, Call] | None = None
        """The latest question for one server of this cluster, with its address. `refused` can end the wait for it."""

    def open(self, loop: asyncio.AbstractEventLoop, expected: MeantCluster | None) -> None:
        """Connect to the seeds. Without `expected`, the client belongs to the cluster that answers first."""
        self._loop, self._expected, self.look_around = loop, expected, asyncio.Event()
        if self._expected is not None and self._expected.cluster_id and self._calls.origin is CLIENT:
            self._calls.origin = of_cluster(self._expected.cluster_id)
        for seed in self._seeds:
            self._open_link(seed)

    def start_over(self) -> None:
        """Forget all servers, and connect to the seeds again."""
        self.leader, self.followers, self._preferred = "", [], ""
        # Refusals may still arrive on the old connections.
        for address in [*self.links]:
            self._close_link(address)
        for seed in self._seeds:
            self._open_link(seed)

    def best(self) -> ClientLink | None:
        """Return the connection to the leader, or else to the server that was asked last, or else to any server."""
        if self._expected is not None and self._calls.origin is CLIENT:
            return None  # A server of any cluster would take the request.
        for address in (self.route_to(self.leader), self._preferred, *self.links):
            link = self.links.get(address)
            if link is not None and link.is_up:
                self._preferred = address
                return link
        return None

    def route_to(self, address: str) -> str:
        """The address for calls to the server behind `address`: its advertised address if that works.

        A seed may be a port forward, which can freeze while the server is well.
        """
        link = self.links.get(address)
        direct = link and self.links.get(link.advertised)
        return direct.address if direct and direct.is_up else address

    def links_for_reports(self, local: ClientLink | None) -> list[ClientLink]:
        """The connections to working servers. This host's server comes first, which spreads the reports."""
        if self._expected is not None and self._calls.origin is CLIENT:
            return []  # A server of any cluster would take the report.
        up = [link for link in self.links.values() if link.is_up and not link.other_cluster]
        working = self._without_stalled(up)
        return sorted(working, key=lambda link: (link is not local, link.address != self._preferred))

    def on_this_host(self) -> list[ClientLink]:
        """One working connection to each server on this host. If a seed is on this host, only seeds count."""
        if self._calls.origin is CLIENT:
            return []  # Until the client knows its cluster, a server of another cluster would not refuse its reads.
        here = [link for link in self.links.values() if link.is_on_this_host]
        named = [link for link in here if link.where in self._seeds]
        return [link for link in named or here if link.is_up and self._address_for(link.advertised) == link.address]

    def _address_for(self, advertised: str) -> str:
        """Choose the address by which a member is known, and at which local reads reach it.

        A seed on this host comes first, because the advertised address may lead through a router. A seed elsewhere
        comes last, because it may be a load balancer.
        """
        up = [link for link in self.links.values() if link.is_up and link.advertised == advertised]
        here = [link for link in up if link.is_on_this_host]
        named = [link for link in here if link.where in self._seeds]
        addresses = [link.address for link in named or here or up]
        return addresses[0] if addresses and advertised not in addresses else advertised

    def _is_preferred_server(self, link: ClientLink) -> bool:
        """Whether a connection leads to the server that was asked last, by any of its addresses."""
        preferred = self.links.get(self._preferred)
        return preferred is not None and preferred.advertised == link.advertised

    def refused(self, address: str, why: str) -> None:
        """Turn to another server after this server has refused a request."""
        if self._expected is not None and self._question and self._question[0] == address:
            # A refused question would be retried until its timeout. If servers of another cluster have taken over all
            # known addresses, each of them would delay the search by that long.
            self._question[1].fail(NoLeader(why))
        if address == self._preferred:
            self._prefer_another_server()

    def expire(self, now: float, why_unreachable: Callable[[], str]) -> None:
        """End the overdue calls, and turn away from servers that are silent."""
        for link in list(self.links.values()):
            if self._calls.should_speak(now, link.address):
                link.give_up_silent()
        if self._preferred in self._calls.expire(now, why_unreachable()):
            # `expire` returns the silent servers. A paused server keeps its connections, so nothing else would tell.
            self._prefer_another_server()
        if any(map(self._is_stalled, self.links)):
            self.look_around.set()

    def _prefer_another_server(self) -> None:
        """Prefer another server, because the current server has no leader or is overloaded."""
        others = [link.address for link in self.links.values() if link.is_up and not self._is_preferred_server(link)]
        self.leader = ""
        if others:
            # Take the next address in sorted order, so that repeated refusals lead to each server in turn.
            position = sum(address < self._preferred for address in others) % len(others)
            self._preferred = sorted(others)[position]
        self.look_around.set()

    def check_cluster(self, now: float) -> None:
        """End all calls if another cluster has replaced the client's cluster, because a watch would wait for ever."""
        # `other_cluster` is the text with which a server of another cluster has refused this client, or "".
        refusals = [link.other_cluster for link in self.links.values() if link.is_up]
        # A client that searches may still find its cluster or a successor, so it usually lets its calls wait.
        if self._expected is not None and not self._may_be_replaced(self._expected):
            refusals = []
        self._replaced_at = min(self._replaced_at, now) if refusals and all(refusals) else inf
        if now >= self._replaced_at + REPLACED_S:
            why = f"the cluster was replaced, for example by a restore or a recovery ({refusals[0]})"
            advice = "restart the program, or make a new client"
            if self._expected is not None:
                advice += (
                    "; workers switch to the new cluster automatically if they have the same "
                    "QUORATE_CLUSTER_NAME as the servers"
                )
            self._calls.end(ClusterReplaced(f"{why}: {advice}"))

    def _may_be_replaced(self, expected: MeantCluster) -> bool:
        """Whether the seeds lead to a cluster that may have replaced this client's, but has no name to prove it.

        The client cannot move to such a cluster, so its calls have to fail. In other cases it keeps searching.
        """
        return any(
            expected.may_be(status)
            and status["cluster_id"] != self._calls.origin.cluster_id
            and status.get("cluster_name") not in expected.names
            for status in self.found.values()
        )

    def why_unreachable(self) -> str:
        """Explain why no server has taken a request."""
        if self._expected is not None and self.found and self._calls.origin is CLIENT:
            return self._expected.why_none(self.found)
        errors = [link.last_error for link in self.links.values() if not link.is_up]
        return "; ".join(errors[:3]) or "no server took the request in time"

    async def update(self, successor_of: Callable[[str], str]) -> str:
        """Refresh the members when that is due. Return the id of a cluster to which the client must move, or "".

        successor_of(cluster_id): that id, if a server in this process knows one. It is used only without `_expected`.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_S if self._expected is None else EXPECTED_REFRESH_S):
                await self.look_around.wait()
        self.look_around.clear()
        if self._expected is not None:
            return await self._keep_to(self._expected)
        await self._refresh()
        is_refused = any(link.other_cluster for link in self.links.values())
        return successor_of(self._calls.origin.cluster_id) if is_refused else ""

    async def _refresh(self) -> str:
        """Ask servers for their members. Return the address of the first server that knows a leader, or ""."""
        up = [link for link in self.links.values() if link.is_up]
        # A server that stands still would only use up the time.
        lively = self._without_stalled(up) or up
        # Servers of another cluster come last. Before them comes the preferred server, because it may be a deposed
        # leader that does not know it yet.
        for link in sorted(lively, key=lambda link: (bool(link.other_cluster), self._is_preferred_server(link))):
            if await self._learn_from(link.address):
                return link.address
        return ""

    async def _keep_to(self, expected: MeantCluster) -> str:
        """Record whether the cluster serves, and search the seeds if it has no leader. Return its successor, or ""."""
        if self._calls.origin is not CLIENT and (address := await self._refresh()):
            leader = self.links.get(self.route_to(self.leader))
            with contextlib.suppress(ClientError):
                expected.hear(await self._ask_server(leader.address if leader and leader.is_up else address, "status"))
            return ""
        expected.hear({})  # No server knows a leader, so the cluster does not count as ready.
        own = self._calls.origin.cluster_id
        if chosen := await self._search(expected, own):
            if not own:
                expected.cluster_id, self._calls.origin = chosen, of_cluster(chosen)
            self._preferred = next(at for at, status in self.found.items() if status["cluster_id"] == chosen)
            expected.hear(self.found[self._preferred])
            self._pump_soon()
            await self._learn_from(self._preferred)
        elif own and (successor := expected.successor(self.found)):
            # The seeds lead only to a successor. The client moves there unless another connection may still lead to its
            # own cluster.
            others = [link for link in self.links.values() if link.is_up and link.address not in self.found]
            if all(link.other_cluster for link in others):
                expected.cluster_id = successor
                return successor
        return ""

    async def _search(self, expected: MeantCluster, own: str) -> str:
        """Ask each address of the seeds for its cluster. Return the id of the cluster to use, or "" if none fits.

        own: the id of the client's cluster, or "" if it has not chosen one yet.
        """
        listed = await self._link_to_seeds()
        found: dict[str, Status] = {}
        until = self._loop.time() + min(SEARCH_S, self._timeout_s / 2)
        while True:
            up = [at for at in listed if at not in found and at in self.links and self.links[at].is_up]
            for at in up:
                with contextlib.suppress(ClientError):
                    found[at] = await self._ask_server(at, "status", of_any_cluster=True)
            is_final = len(found) == len(listed) or self._loop.time() >= until
            if own:
                chosen = own if any(status["cluster_id"] == own for status in found.values()) else ""
            else:
                chosen = expected.choose(found, len(listed), is_final=is_final)
            if chosen or is_final:
                self.found = found
                return chosen
            await asyncio.sleep(TICK_S)

    async def _link_to_seeds(self) -> list[str]:
        """Look the seeds up again and connect to all their addresses, because a link to a name reaches only one."""
        addresses: dict[str, Address] = {}
        for seed in self._seeds:
            with contextlib.suppress(OSError):  # The seed's own link reports that.
                addresses |= {str(address): address for address in await servers_of(seed, _BOTH_FAMILIES)}
        for at, link in [*self.links.items()]:
            is_crowded = len(self.links.keys() | addresses.keys()) > LINKS_MAX
            is_useless = link.other_cluster or (is_crowded and not link.is_up)
            if is_useless and at not in addresses and link.where not in self._seeds:
                self._close_link(at)
        for address in addresses.values():
            self._open_link(address)
        return [at for at in addresses if at in self.links]

    async def _learn_from(self, address: str) -> bool:
        """Take over the members that one server knows. Returns whether it knows a leader."""
        try:
            if self._calls.origin is CLIENT:
                # Keep to the first cluster that answers, because a server that is set up anew may be of another one.
                cluster_id = (await self._ask_server(address, "status")).get("cluster_id")
                self._calls.origin = of_cluster(cluster_id) if cluster_id else CLIENT
            rows = await self._ask_members(address)
        except ClientError:
            return False
        has_leader = self._learn(rows)
        if has_leader:
            await self._identify_seeds({row["address"] for row in rows})
        return has_leader

    async def _identify_seeds(self, listed: set[str]) -> None:
        """Find out which members are behind the connections whose addresses are not in the member list."""
        for link in self._without_stalled([*self.links.values()]):
            if link.is_up and not link.other_cluster and link.advertised not in listed:
                with contextlib.suppress(ClientError):
                    await self._ask_members(link.address)
                if link.advertised in listed:
                    self.look_around.set()  # The next refresh can then name that member by this link.

    async def _ask_members(self, address: str) -> Sequence[Mapping[str, Any]]:
        """Ask a server for its members, and note which of them is the server itself."""
        call, answer = self._send_question(address, "members")
        rows: Sequence[Mapping[str, Any]] = await answer
        # If the question was refused or lost, another server may have answered it.
        was_resent = call.may_be_applied or call.last_error is not None
        if not was_resent and (link := self.links.get(address)):
            link.advertised = next((row["address"] for row in rows if row.get("local")), address)
        return rows

    async def _ask_server(self, address: str, op: str, *, of_any_cluster: bool = False) -> Any:
        _, answer = self._send_question(address, op, of_any_cluster=of_any_cluster)
        return await answer

    def _send_question(
        self, address: str, op: str, *, of_any_cluster: bool = False
    ) -> tuple[Call, asyncio.Future[Any]]:
        promise = self._loop.create_future()
        now = self._loop.time()
        call = Call(op, {}, now + REFRESH_TIMEOUT_S, promise)
        self._question = None if of_any_cluster else (address, call)
        if not self._calls.send_to(now, address, [call], origin=CLIENT if of_any_cluster else None):
            raise Unreachable(f"there is no connection to {address}")
        self._tick_soon()
        return call, promise

    def _learn(self, rows: Sequence[Mapping[str, Any]]) -> bool:
        """Open and close connections to match a list of members, and note their roles. Returns whether one leads."""
        live = [row for row in rows if row["status"] in _REACHABLE]
        known = {row["address"] for row in live} | {str(seed) for seed in self._seeds}
        leaders = [str(row["address"]) for row in live if row["role"] == "leader"]
        for address, link in [*self.links.items()]:
            # A server that knows no leader may be cut off, and the servers that it calls failed may be the majority.
            # So its list closes no working connection.
            if address not in known and (leaders or not link.is_up):
                self._close_link(address)
        for row in live:
            with contextlib.suppress(AddressError):
                self._open_link(parse_address(row["address"]))
        # A server whose raft actor answers late knows no roles. That does not say that the followers have gone.
        if all(row["role"] is not None for row in live):
            self.followers = [self._address_for(row["address"]) for row in live if row["role"] == "follower"]
        old_leader = self.route_to(self.leader)
        if leaders:
            self.leader = self._address_for(leaders[0])
            self._resend_stalled()
            self._pump_soon()
        elif self._is_stalled(old_leader):
            # The old leader is silent, and this server knows no leader. Send the calls to another server now, because
            # servers hold calls until there is a leader. That is quicker than waiting to learn the new leader's name.
            self._prefer_another_server()
            self._calls.leave(self._loop.time(), old_leader)
            self._pump_soon()
        self._on_members()
        return bool(leaders)

    def _resend_stalled(self) -> None:
        """Resend overdue calls to the leader, because their server may be paused or its answers may be lost."""
        leader = self.links.get(self.route_to(self.leader))
        if leader is None or not leader.is_up:
            return
        for address, link in self.links.items():
            if link is not leader:
                self._calls.leave(self._loop.time(), address)

    def _without_stalled(self, links: Sequence[ClientLink]) -> list[ClientLink]:
        """Leave out all connections to a server that is stalled on any of them."""
        stalled = {link.advertised for link in links if self._is_stalled(link.address)}
        return [link for link in links if link.advertised not in stalled]

    def _is_stalled(self, address: str) -> bool:
        since = self._calls.waits_since(address)
        return since is not None and self._loop.time() - since > STALL_S

    def _open_link(self, address: Address) -> None:
        if str(address) not in self.links and len(self.links) < LINKS_MAX:
            try:
                link = self._new_link(address)
            except Unreachable:
                if not self.links:
                    raise
                return  # Descriptors are short, so the other connections have to do until the next refresh.
            self.links[str(address)] = link

    def _close_link(self, address: str) -> None:
        self.links.pop(address).close()
        self._calls.lost(address, "the server left the cluster")
