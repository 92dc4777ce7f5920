"""The addresses of this host's network interfaces."""

from __future__ import annotations

import socket as net
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path


def interface_hosts(*, with_ipv6: bool) -> dict[str, str]:
    """The addresses of IPv4, and those of IPv6 if asked for, each with its interface's name.

    Loopback and link-local addresses are among them. An interface's primary IPv4 address, which is its first that is
    neither link-local nor labelled, comes before its other addresses. The result is empty if the system cannot answer,
    for example because no file descriptor is free.
    """
    labels = _labels(with_ipv6=with_ipv6)
    # The kernel lists addresses by scope and age, so avahi's or keepalived's may come before the host's own.
    hosts = sorted(labels, key=lambda host: (ip_address(host).is_link_local, ":" in labels[host]))
    return {host: labels[host].partition(":")[0] for host in hosts}


def _labels(*, with_ipv6: bool) -> dict[str, str]:
    """Each address with its label, which is the name of its interface unless it was given another."""
    import psutil

    try:
        interfaces = psutil.net_if_addrs()
    except OSError:
        return _ipv6_hosts() if with_ipv6 else {}
    families = (net.AF_INET, net.AF_INET6) if with_ipv6 else (net.AF_INET,)
    # A link-local address comes with its zone (fe80::1%eth0).
    return {
        one.address.partition("%")[0]: name
        for name, found in interfaces.items()
        for one in found
        if one.family in families
    }


def _ipv6_hosts() -> dict[str, str]:
    """Linux shows the IPv6 addresses even in a sandbox that forbids the netlink socket which psutil needs."""
    with suppress(OSError):
        lines = Path("/proc/net/if_inet6").read_text(encoding="ascii", errors="replace").splitlines()
        return {str(IPv6Address(int(fields[0], 16))): fields[-1] for fields in map(str.split, lines)}
    return {}
