"""The addresses of this host's network interfaces."""

from __future__ import annotations

import socket as net
from contextlib import suppress
from importlib import import_module
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final

from transport.system import IS_LINUX

_SIOCGIFADDR: Final = 0x8915
_IFREQ_BYTES: Final = 40


def interface_hosts(*, with_ipv6: bool) -> dict[str, str]:
    """The addresses of IPv4, and those of IPv6 if asked for, each with its interface's name if that is known.

    Loopback and link-local addresses are among them.
    """
    if IS_LINUX:
        return _ipv4_hosts() | (_ipv6_hosts() if with_ipv6 else {})
    try:
        import psutil
    except ImportError:
        return dict.fromkeys(_named_hosts(with_ipv6=with_ipv6), "")
    families = (net.AF_INET, net.AF_INET6) if with_ipv6 else (net.AF_INET,)
    return {
        one.address: name for name, found in psutil.net_if_addrs().items() for one in found if one.family in families
    }


def _ipv4_hosts() -> dict[str, str]:
    hosts = {}
    with suppress(OSError), net.socket(net.AF_INET, net.SOCK_DGRAM) as probe:
        for _, name in net.if_nameindex():
            with suppress(OSError):  # an interface without an address
                request = import_module("fcntl").ioctl(probe, _SIOCGIFADDR, name.encode().ljust(_IFREQ_BYTES, b"\0"))
                hosts[net.inet_ntoa(request[20:24])] = name  # ifr_addr.sin_addr
    return hosts


def _ipv6_hosts() -> dict[str, str]:
    with suppress(OSError):
        lines = Path("/proc/net/if_inet6").read_text(encoding="ascii", errors="replace").splitlines()
        return {str(IPv6Address(int(fields[0], 16))): fields[-1] for fields in map(str.split, lines)}
    return {}


def _named_hosts(*, with_ipv6: bool) -> list[str]:
    """Where the interfaces cannot be listed: the addresses of the host's name."""
    with suppress(OSError):
        family = net.AF_UNSPEC if with_ipv6 else net.AF_INET
        return [str(found[4][0]) for found in net.getaddrinfo(net.gethostname(), None, family)]
    return []
