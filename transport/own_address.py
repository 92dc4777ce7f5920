"""The address at which peers reach a server that listens on every interface (``--bind 0.0.0.0:PORT``).

The kernel's routes say which address it would use towards a peer.  Asking them sends no packet.
"""

import asyncio
import socket as net
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from transport.address import Address, is_loopback
from transport.address_choice import servers_of
from transport.system.interfaces import interface_hosts
from transport.telemetry.logs import logger

PATIENCE_S: Final = 30.0
"""How long a host with several addresses waits for a name of its peers to resolve."""
_LOOKUP_S: Final = 5.0
_PAUSE_S: Final = 0.5

_log = logger("quorate.node")


class OwnAddressError(Exception):
    """Nothing tells which address the peers reach.  The text says why."""


async def find_own_address(bind: Address, peers: Sequence[Address], patience_s: float = PATIENCE_S) -> Address:
    """The address to advertise for a wildcard `bind`.  Raises OwnAddressError.

    The first of these rules that finds any address of this host decides, and it must find exactly one:

    1. The address is among those of `peers`, as when one name lists all servers.
    2. The kernel would send from the address to reach the peers.
    3. The address is the primary one of an interface, and neither loopback nor link-local.

    If that fails while a peer's name does not resolve, this tries again for up to `patience_s`.
    """
    loop = asyncio.get_running_loop()
    deadline, has_said = loop.time() + patience_s, False
    lookups: dict[Address, asyncio.Task[list[Address]]] = {}
    try:
        while True:
            lookups = {peer: _renewed(lookups.get(peer), peer, bind) for peer in peers}
            if lookups:
                await asyncio.wait(lookups.values(), timeout=_LOOKUP_S)
            given = {peer: lookup.result() if lookup.done() else [] for peer, lookup in lookups.items()}
            unknown = ", ".join(str(peer) for peer, addresses in given.items() if not addresses)
            targets = [address for addresses in given.values() for address in addresses]
            if not all(peer.is_loopback for peer in peers):
                # Some systems give a host's own name a loopback address, which no other host reaches.
                targets = [address for address in targets if not address.is_loopback]
            hosts = _towards(targets, bind) or _without_secondaries(own_hosts(bind))
            if len(hosts) == 1:
                return Address(hosts[0], bind.port)
            has = (
                f"this host has the addresses {', '.join(hosts)}" if hosts else "this host has no address but loopback"
            )
            if not unknown:
                raise OwnAddressError(
                    f"{has}, and {'the routes to the peers do not' if peers else 'no peer can'} decide"
                )
            if loop.time() >= deadline:
                raise OwnAddressError(f"{has}, and {unknown} did not resolve within {patience_s:g} s")
            if not has_said:
                _log.info(
                    "%s: waiting for %s to resolve, because that shows by which address the peers reach this server",
                    has,
                    unknown,
                )
                has_said = True
            await asyncio.sleep(_PAUSE_S)
    finally:
        for lookup in lookups.values():
            lookup.cancel()


def _renewed(lookup: asyncio.Task[list[Address]] | None, peer: Address, bind: Address) -> asyncio.Task[list[Address]]:
    """The lookup that is under way, or a new one."""
    return asyncio.create_task(resolved(peer, bind)) if lookup is None or lookup.done() else lookup


async def resolved(peer: Address, bind: Address) -> list[Address]:
    """The addresses of a peer, or none if its name does not resolve."""
    try:
        return await servers_of(peer, bind)
    except OSError:
        return []


def _towards(targets: Iterable[Address], bind: Address) -> list[str]:
    """This host's addresses among the targets, or else those from which it reaches them."""
    sources = {target.host: source_towards(target) for target in targets if bind.is_ipv6 or not target.is_ipv6}
    # A target that the kernel reaches from that very address is on this host.
    named = [host for host, source in sources.items() if host == source]
    return _one_family(named or filter(None, sources.values()))


def source_towards(target: Address) -> str:
    """The address from which this host reaches another; "" without a route."""
    with suppress(OSError), net.socket(net.AF_INET6 if target.is_ipv6 else net.AF_INET, net.SOCK_DGRAM) as probe:
        probe.connect((target.host, target.port))
        return str(probe.getsockname()[0])
    return ""


def own_hosts(bind: Address) -> list[str]:
    """The addresses of this host at which others could reach `bind`."""
    hosts = interface_hosts(with_ipv6=bind.is_ipv6)
    return _one_family(host for host in hosts if not is_loopback(host) and not ip_address(host).is_link_local)


def _without_secondaries(hosts: Iterable[str]) -> list[str]:
    """Keep only the primary IPv4 address of each interface, because a further address may float between hosts."""
    interfaces = interface_hosts(with_ipv6=False)
    first = {name: host for host, name in reversed(interfaces.items())}
    return [host for host in hosts if not interfaces.get(host) or first[interfaces[host]] == host]


def _one_family(hosts: Iterable[str]) -> list[str]:
    """The IPv6 hosts if there are any, and otherwise all. Callers pass IPv6 hosts only if the server binds IPv6."""
    found = sorted(set(hosts))
    return [host for host in found if ":" in host] or found
