"""Notices that a host has got another address while its server runs, as from DHCP, and chooses the new address.

A host whose cable is pulled loses its address too, and may be left with the address of Docker's bridge or a VPN. So the
mere presence of another address proves nothing. A peer has to answer through it, or it has to be on the old address's
interface.

A floating address, such as keepalived's, comes and goes beside the host's own address.  Such hosts usually set
`ip_nonlocal_bind`, which lets a socket bind any address, so a successful bind does not show what the host has.

`address_changes` checks every second whether the host still has the address that the server uses now. `_Moves` looks
for a better address in three ways:
- `first_route`: the server started before its network, and the route to its peers starts at another address.
- `way_back`: an address that the server has used earlier has returned.
- `replacement`: the present address has been gone for `GONE_S`, or an earlier move may have been a wrong choice.

In this file, a variable named `host` is an IP address without a port, and "" means that none was found.
`source_towards(peer)` is the address from which the kernel would send to that peer, and such an address is *routed*.
"""

import asyncio
import re
import socket as net
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from errno import EADDRNOTAVAIL
from ipaddress import ip_address
from math import inf
from typing import Final

from transport.address import Address, is_loopback
from transport.own_address import own_hosts, resolved, source_towards
from transport.system.interfaces import interface_hosts
from transport.telemetry.logs import logger

GONE_S: Final = 10.0
"""An address has to be gone for so long before another replaces it, because renewing a DHCP lease can leave a gap."""
_LOOK_S: Final = 1.0
_QUICK_LISTING_S: Final = 0.002
"""A listing of the interfaces that takes no longer than this is repeated at every look."""
_LISTING_SHARE: Final = 0.0001
"""The share of time for routine listings of the interfaces, if the host has so many that a listing is not quick."""
_ANSWER_S: Final = 2.0
_PROBES_MAX: Final = 32
_DOCKER_BRIDGE: Final = re.compile(r"docker\d+|docker_gwbridge|br-[0-9a-f]{12}")

Peers = Callable[[], Awaitable[Sequence[Address]]]

_log = logger("quorate.node")


async def address_changes(own: Address, bind: Address, peers: Peers, *, can_move: bool) -> AsyncIterator[Address]:
    """Yield each address that takes the place of `own`, and an earlier address again when it returns.

    own: the address that the server advertises.
    peers: returns the addresses of the other servers.
    can_move: whether the server has found its address by itself, and so follows the changes. A server with a configured
    address exits instead. It cannot take that back, so it needs stronger evidence.
    """
    given = [] if own.is_loopback else await resolved(own, bind)
    hosts = [address.host for address in given if not address.is_loopback and _is_here(address.host)]
    if not hosts:
        return  # The address cannot change, belongs to a router with NAT, or floats and is on another host now.
    moves = _Moves(hosts[0], own.port, peers, can_move=can_move)
    loop = asyncio.get_running_loop()
    gone_at = inf  # When the host lost the present address; inf while it has it.
    listed_at = loop.time()
    durations = deque([0.0], maxlen=2)  # Of the last two listings of the interfaces.
    while True:
        await asyncio.sleep(_LOOK_S)
        is_here, now = any(map(_is_here, hosts)), loop.time()
        # The quicker of two listings counts, because a busy machine can delay any single listing.
        # A quick listing gives a negative pause, so it is repeated in every round.
        pause_s = (min(durations) - _QUICK_LISTING_S) / _LISTING_SHARE
        if moves.has_moved:
            pause_s = min(pause_s, GONE_S)
        should_list = not is_here or now - listed_at >= pause_s
        if should_list:
            moves.observe()
            listed_at = now
            durations.append(loop.time() - now)
        if not is_here and gone_at == inf:
            _log.warning("this host has lost the address %s: waiting until it returns or is replaced", hosts[0])
        gone_at = inf if is_here else min(gone_at, loop.time())
        new = await moves.first_route() or await moves.way_back()
        # After a move the search goes on, because the right address may appear later than a wrong address.
        if not new and (loop.time() - gone_at >= GONE_S or (is_here and moves.has_moved and should_list)):
            new = await moves.replacement()
        # The probes took time. If the present address has returned or gone meanwhile, their result is outdated.
        if new and is_here == any(map(_is_here, hosts)):  # The probes took time.
            moves.note(new)
            hosts, gone_at = [new], inf
            yield Address(new, own.port)


class _Moves:
    """The addresses that a server has used, and the choice of the next address."""

    def __init__(self, host: str, port: int, peers: Peers, *, can_move: bool) -> None:
        """Begin at `host`. `_used` lists the addresses that the server has used, and ends with the present address."""
        self._used, self._peers, self._can_move = [host], peers, can_move
        self._wildcard = Address("::" if ":" in host else "0.0.0.0", port)
        interfaces, hosts = self._interfaces(), {*own_hosts(self._wildcard)}
        self._interface_of = {host: interfaces.get(host, "")}
        """The interface on which the server has used each address."""
        siblings = [sibling for sibling in self._on_interfaces_of([host]) if sibling in hosts]
        self._is_additional = len(siblings) > 1 and (self._wildcard.is_ipv6 or siblings[0] != host)
        """Whether the first address may be a floating one beside its interface's own address. In IPv4, the interface's
        own address is listed first. IPv6 has no such order, so any second address raises the doubt.
        """
        # A server that can move may later take another address of its own interface, even an old one.
        self._at_start = hosts - {*siblings} if can_move else hosts
        """The addresses that the host had at the start, which do not count as replacements. The set never grows,
        because DHCP may add the new address before it removes the old one.
        """
        self._beside = hosts
        """The addresses that the host had together with the present address.  They may be floating addresses."""
        self._is_guess = can_move
        """Whether no route to a peer has confirmed the first address yet."""
        self._back_at: dict[str, float] = {}
        """Since when the host has had each earlier address again."""

    @property
    def has_moved(self) -> bool:
        return len(self._used) > 1

    def observe(self) -> None:
        """Forget the addresses that the host has lost, so that they count as new if they return."""
        if hosts := {*self._interfaces()}:
            self._at_start &= hosts
            self._beside = hosts if self._used[-1] in hosts else self._beside & hosts

    def note(self, host: str) -> None:
        """Record that the server uses this address from now on."""
        # `_used` keeps only the addresses to which the server may move back, which a wrong first guess is not.
        if self._is_guess and _is_here(self._used[0]):
            self._at_start.discard(self._used.pop())
        elif host in self._used:
            del self._used[self._used.index(host) :]  # The server moves back, which undoes the moves since then.
        elif self.has_moved and _is_here(self._used[-1]):
            self._used.pop()  # That address was a wrong choice, so the server must not move back to it.
        self._used.append(host)
        self._interface_of[host] = self._interfaces().get(host, "")
        self._is_guess = False

    async def first_route(self) -> str:
        """The right address for a server that started before its network, when the host had only a bridge."""
        if not self._is_guess:
            return ""
        sources = {*map(source_towards, await self._addresses())}
        # The guess stands if it is the routed address, or if there are no peers that could contradict it.
        if self._used[0] in sources or not await self._peers():
            self._is_guess = False
            return ""
        for host in sorted(sources & self._gained()):
            if await _reaches(host, await self._targets()):
                return host
        return ""

    async def way_back(self) -> str:
        """An earlier address that has returned, unless the peers answer only through the present address."""
        *earlier, present = self._used
        now = asyncio.get_running_loop().time()
        self._back_at = {host: self._back_at.get(host, now) for host in earlier if _is_here(host, in_doubt=False)}
        for host, since in self._back_at.items():
            if now - since < GONE_S and _is_here(present):
                continue  # Otherwise each flap of a bad link would take the server off an address that works.
            targets = await self._targets()
            if await _reaches(host, targets) or not await _reaches(present, targets):
                return host
        return ""

    async def replacement(self) -> str:
        """A new address that should take the place of the present address, or ""."""
        present = self._used[-1]
        is_here = _is_here(present)
        # These are the addresses on the server's own interfaces. If the present address is still here, an earlier move
        # is in doubt, so only the interface on which the server began counts.
        on_interface = {*self._on_interfaces_of(self._used[:1] if is_here else self._used)}
        if not (gained := self._candidates(on_interface)):
            return ""
        targets = await self._targets()
        # The best evidence is a peer that answers through a new address, while none answers through the present one. A
        # server without peers looks at the route to its own first address instead.
        routed = gained & {*map(source_towards, targets or [Address(self._used[0], self._wildcard.port)])}
        for host in sorted(routed):
            if await _reaches(host, targets):
                return "" if await _reaches(present, targets) else host
        # No peer answers if the server is alone, or if all hosts have got new addresses at once.
        has_peers = any(peer.host not in self._used for peer in targets)  # --peer may name this server too.
        # Without such evidence, an address that still exists is given up only by a lone server that has left its first
        # interface.
        if is_here and (has_peers or present in on_interface):
            return ""
        # An address that is both on the server's interface and routed comes first. A caller that can undo a move also
        # gets weaker choices: an address on that interface that does not look like a floating one, or, for a lone
        # server, any routed address.
        found = on_interface & routed
        if self._can_move and not found:
            found = {host for host in on_interface & gained if host not in self._beside or _has_subnet(host)}
            if not found and not has_peers and not is_here:
                found = routed
        # Without a peer's answer, there is no way to choose among several.
        return found.pop() if len(found) == 1 else ""

    def _candidates(self, on_interface: set[str]) -> set[str]:
        """The gained addresses that could replace the present address, without those that are probably floating.

        on_interface: the addresses that the server's own interfaces have now.
        """
        gained = self._gained()
        if not self._can_move and _can_bind(self._used[-1], in_doubt=True):
            # The lost address can still be bound, so the host is set up for floating addresses. The server then exits
            # only if the address was its interface's own, and that interface has got another.
            gained = set() if self._is_additional else gained & on_interface
        if self._can_move and (gained & on_interface) - self._beside:
            # The interface has an address that never existed beside the present one. That is likelier to be the
            # successor than those which did, so leave those out.
            return gained - (on_interface & self._beside)
        return gained

    def _gained(self) -> set[str]:
        """The host's addresses that are new since the start, and that the server has not used."""
        gained = {*own_hosts(self._wildcard)} - self._at_start - {*self._used}
        if _DOCKER_BRIDGE.fullmatch(self._interface_of[self._used[-1]]) and not self._is_guess:
            return gained  # The server belongs on a bridge, and Docker may recreate that bridge with another subnet.
        # A peer in a container on this host would answer through Docker's bridge even while the network is down.
        bridges = {host for host, name in self._interfaces().items() if _DOCKER_BRIDGE.fullmatch(name)}
        return gained - bridges

    def _on_interfaces_of(self, used: Sequence[str]) -> list[str]:
        """The present addresses of the interfaces on which the server has used these addresses."""
        names = {self._interface_of[host] for host in used}
        return [host for host, name in self._interfaces().items() if name and name in names]

    def _interfaces(self) -> dict[str, str]:
        return interface_hosts(with_ipv6=self._wildcard.is_ipv6)

    async def _targets(self) -> list[Address]:
        """The peers on other hosts.  A peer on this host would answer through any address."""
        found = await self._addresses()
        return [peer for peer in found if not _is_here(peer.host)][:_PROBES_MAX]

    async def _addresses(self) -> list[Address]:
        """The peers' IP addresses. A name that does not resolve in time is left out."""

        async def look_up(peer: Address) -> list[Address]:
            try:
                async with asyncio.timeout(_ANSWER_S):
                    return await resolved(peer, self._wildcard)
            except TimeoutError:
                return []

        found = await asyncio.gather(*map(look_up, await self._peers()))
        return [*dict.fromkeys(address for addresses in found for address in addresses)]


async def _reaches(host: str, targets: Sequence[Address]) -> bool:
    """Whether any of the targets accepts a connection from this address."""
    return any(await asyncio.gather(*(_connects(host, target) for target in targets)))


async def _connects(host: str, target: Address) -> bool:
    try:
        with net.socket(_family(host), net.SOCK_STREAM) as probe:
            probe.setblocking(False)
            probe.bind((host, 0))
            async with asyncio.timeout(_ANSWER_S):
                await asyncio.get_running_loop().sock_connect(probe, (target.host, target.port))
    except OSError:
        return False
    return True


def _has_subnet(host: str) -> bool:
    """Whether the route to the neighbouring address starts here.  A floating address usually has no route (/32)."""
    address = ip_address(host)
    return any(source_towards(Address(str(address + step), 1)) == host for step in (-1, 1))


def _is_here(host: str, *, in_doubt: bool = True) -> bool:
    """Whether this host has the address. Any other failure, such as a lack of descriptors, gives `in_doubt`."""
    if not _can_bind(host, in_doubt=in_doubt):
        return False
    if _is_source(host):
        return True  # This is much cheaper than the list.
    if not (hosts := interface_hosts(with_ipv6=":" in host)):
        return in_doubt
    return is_loopback(host) or str(ip_address(host.partition("%")[0])) in hosts


def _is_source(host: str) -> bool:
    """Whether the kernel has a route from this address to itself. No packet is sent."""
    if source_towards(Address(host, 1)) == host:
        return True
    if ":" in host:
        return False
    # The kernel uses a secondary IPv4 address only on request. It refuses a missing one even with `ip_nonlocal_bind`.
    with suppress(OSError), net.socket(net.AF_INET, net.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        probe.connect((host, 1))
        return True
    return False


def _can_bind(host: str, *, in_doubt: bool) -> bool:
    """Whether a socket can bind this address. An error that says nothing about the address gives `in_doubt`."""
    try:
        with net.socket(_family(host), net.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return in_doubt and error.errno != EADDRNOTAVAIL
    return True


def _family(host: str) -> net.AddressFamily:
    return net.AF_INET6 if ":" in host else net.AF_INET
