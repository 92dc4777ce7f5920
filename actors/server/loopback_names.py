"""Warns of a name in the settings that leads to loopback, although the other servers are on other hosts.

Debian and Ubuntu write a host's own name into /etc/hosts as 127.0.1.1. The server starts anyway, because a cluster on
one machine may use such a name on purpose.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping

from actors.config import NodeConfig
from transport.address import Address, parse_address
from transport.own_address import resolved
from transport.telemetry.logs import logger

_log = logger("quorate.node")


async def warn_of_loopback_names(config: NodeConfig, members: Collection[str]) -> None:
    """Look up the names, and log what is wrong with them.  members: the addresses known from before this start."""
    bind = parse_address(config.bind)
    own = filter(None, (config.bind, config.advertised, config.http_address, config.etcd))
    texts = list({*own, *config.peers, *members})
    found = await asyncio.gather(*(resolved(parse_address(text), bind) for text in texts))
    for warning in _warnings(config, members, dict(zip(texts, found, strict=True))):
        _log.warning("%s", warning)


def _warnings(config: NodeConfig, members: Collection[str], found: Mapping[str, list[Address]]) -> Iterator[str]:
    """The warnings, given the addresses to which each of the settings leads."""
    local = {
        text for text, addresses in found.items() if addresses and all(address.is_loopback for address in addresses)
    }
    others = {*config.peers, *members} - {config.bind, config.advertised}
    # If all other servers are on loopback too, the cluster is on one machine. But a first server cannot know from where
    # the others will join, so it warns.
    if others and others <= local:
        return

    bind = parse_address(config.bind)
    for option, text in (("--bind", config.bind), ("--http", config.http_address), ("--etcd", config.etcd)):
        # A server listens only on the first address of a name.
        if text and _hides_loopback(text, found[text]):
            yield _warning(
                option, text, found[text], "no other host can connect to it", "this host's IP address or 0.0.0.0"
            )
    if (text := config.advertised) != config.bind and text in local and _hides_loopback(text, found[text]):
        harm = "other hosts can reach this server only if the name has another address there"
        yield _warning("--advertise", text, found[text], harm, "this host's IP address")
    for text in config.peers:
        # With a wildcard bind, the host's own name still leads to this server.
        is_own = text in (config.bind, config.advertised) or (
            bind.is_wildcard and parse_address(text).port == bind.port
        )
        if not is_own and text in local and _hides_loopback(text, found[text]):
            harm = "this server looks for that peer only on this host's loopback"
            yield _warning("--peer", text, found[text], harm, "the peer's IP address")


def _hides_loopback(text: str, found: list[Address]) -> bool:
    """Whether an address leads to loopback without showing it. `localhost` and 127.0.0.1 show it, and give False."""
    address = parse_address(text)
    return bool(found) and found[0].is_loopback and not (address.is_loopback or address.is_wildcard)


def _warning(option: str, text: str, found: list[Address], harm: str, remedy: str) -> str:
    return (
        f"{option} {text} leads to the loopback address {found[0].host} here, so {harm}. Unless everything runs on "
        f"this machine, give {remedy} in {option}, or correct {parse_address(text).host} in /etc/hosts"
    )
