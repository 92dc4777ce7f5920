"""Looks up all addresses of a host name, of IPv4 and IPv6, and finds the first that accepts a TCP connection.

Everything here blocks, because the command line has no event loop. Code on an event loop uses address_choice.py.
`original` returns the standard library's function even if gevent has patched it.
"""

import errno
import socket as net
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack
from typing import Any, Final

from msgspec import Struct

from transport.address import Address
from transport.frozen_texts import CONNECTION_REFUSED
from transport.system.greenlets import original
from transport.system.selecting import wait_for_sockets
from transport.system.tcp import CONNECTING, socket_error_text

Targets = dict[Address, tuple[int, Any]]
"""Addresses, each with its family and what `connect` takes."""

_OTHERS_S: Final = 0.25
"""How long to wait for the other addresses once one has answered."""
_HANDSHAKE_S: Final = 1.0
_HANDSHAKE_TRIPS: Final = 12
"""A handshake takes six round trips, and a connect takes one. So this allows a handshake twice its usual time."""


class Reached(Struct, frozen=True):
    """An address has accepted a connection.

    took_s: how long that took.
    addresses: how many addresses the host name has.
    """

    at: Address
    took_s: float
    addresses: int

    @property
    def handshake_s(self) -> float:
        """How long to wait for ZeroMQ's handshake at this address, allowing for a server that is busy or far away."""
        return max(_HANDSHAKE_S, _HANDSHAKE_TRIPS * self.took_s)


class NoAnswer(Struct, frozen=True):
    """No address has accepted a connection.

    why: the reason, in words for people.
    is_refused: every address refuses connections. Only that shows that no process listens, because any other failure
        may be the network's.
    """

    why: str
    is_refused: bool = False


def look_up(address: Address) -> list[Any]:
    """What `getaddrinfo` says of an address for TCP. Blocks. Raises OSError, also for a name such as "a..b"."""
    try:
        found: list[Any] = original("socket", "getaddrinfo")(address.host, address.port, type=net.SOCK_STREAM)
    except UnicodeError:  # A part between its dots is empty or too long.
        raise net.gaierror(net.EAI_NONAME, "it is not a valid host name") from None
    return found


def addresses_of(address: Address) -> Targets:
    """All addresses of a host. Blocks. Raises OSError when the name is not known."""
    found: Targets = {}
    for family, _, _, _, target in look_up(address):
        zone = f"%{target[3]}" if family == net.AF_INET6 and target[3] else ""
        found[Address(f"{target[0]}{zone}", address.port)] = family, target
    return found


def probe(address: Address, timeout_s: float, tried: Collection[Address] = ()) -> Reached | NoAnswer:
    """Connect to all addresses of a host at once, and close at once. Blocks. Never raises OSError.

    tried: addresses to choose only if no other one answers.
    """
    started = time.monotonic()
    second: Reached | None = None  # the first answer from an address in `tried`
    refused = 0
    why = f"no answer within {timeout_s:.2g} s"
    try:
        targets = addresses_of(address)
        for one, error in _connect_all(targets, started + timeout_s):
            if not error:
                answer = Reached(one, time.monotonic() - started, len(targets))
                if one not in tried:
                    return answer
                second = second or answer
            elif error == errno.ECONNREFUSED:  # the kernel says so at once for a port without a listener
                refused += 1
            else:
                why = socket_error_text(error)
    except OSError as failure:
        return NoAnswer(failure.strerror or str(failure))
    if refused == len(targets):
        return NoAnswer(CONNECTION_REFUSED, is_refused=True)
    return second or NoAnswer(why)


def _connect_all(targets: Targets, deadline: float) -> Iterator[tuple[Address, int]]:
    """Yield the result of each connect, 0 or an errno, as it completes.

    Connects are left out if they have not completed by the deadline, or soon after the first success.
    """
    under_way: dict[int, tuple[Address, net.socket]] = {}
    with ExitStack() as stack:
        for one, (family, target) in targets.items():
            sock = stack.enter_context(original("socket", "socket")(family, net.SOCK_STREAM))
            sock.setblocking(False)
            error = sock.connect_ex(target)
            if error == CONNECTING:
                under_way[sock.fileno()] = one, sock
            else:
                yield one, error
        while under_way:
            ended = wait_for_sockets((), under_way, max(0.0, deadline - time.monotonic()))
            if not ended:
                return
            for descriptor in ended:
                one, sock = under_way.pop(descriptor)
                error = sock.getsockopt(net.SOL_SOCKET, net.SO_ERROR)
                yield one, error
                if not error:
                    deadline = min(deadline, time.monotonic() + _OTHERS_S)
