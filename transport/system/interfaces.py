"""The addresses of this host's network interfaces."""

import socket as net
from collections import defaultdict
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from operator import itemgetter
from pathlib import Path


def interface_hosts(*, with_ipv6: bool) -> dict[str, str]:
    """The addresses of IPv4, and those of IPv6 if asked for, each with its interface's name.

    Loopback and link-local addresses are among them. An interface's primary IPv4 address comes before its other
    addresses. The result is empty if the system cannot answer, for example because no file descriptor is free.
    """
    import psutil

    try:
        interfaces = psutil.net_if_addrs()
    except OSError:
        return _ipv6_hosts() if with_ipv6 else {}
    families = (net.AF_INET, net.AF_INET6) if with_ipv6 else (net.AF_INET,)
    ranked: list[tuple[tuple[bool, ...], str, str]] = []
    # The subnets seen so far, by interface and mask. So an address needs only one lookup for each mask, which matters
    # because Kubernetes may list thousands of addresses.
    subnets: defaultdict[str, defaultdict[int, set[int]]] = defaultdict(lambda: defaultdict(set))
    for label, found in interfaces.items():
        name, has_label, _ = label.partition(":")  # An added address may have a label such as "eth0:1".
        for one in (address for address in found if address.family in families):
            host = one.address.partition("%")[0]  # A link-local address comes with its zone (fe80::1%eth0).
            # The kernel lists addresses by scope and age, so an address in the subnet of an earlier one is secondary.
            # But an address from avahi or keepalived may come before the host's own. So link-local and labelled
            # addresses are sorted to the end too.
            address, is_secondary = ip_address(host), False
            if one.family == net.AF_INET:
                is_secondary = any(int(address) & mask in networks for mask, networks in subnets[name].items())
                if one.netmask:
                    mask = int(ip_address(one.netmask))
                    subnets[name][mask].add(int(address) & mask)
            ranked.append(((address.is_link_local, is_secondary, bool(has_label)), host, name))
    return {host: name for _, host, name in sorted(ranked, key=itemgetter(0))}


def _ipv6_hosts() -> dict[str, str]:
    """Linux shows the IPv6 addresses even in a sandbox that forbids the netlink socket which psutil needs."""
    with suppress(OSError):
        lines = Path("/proc/net/if_inet6").read_text(encoding="ascii", errors="replace").splitlines()
        return {str(IPv6Address(int(fields[0], 16))): fields[-1] for fields in map(str.split, lines)}
    return {}
