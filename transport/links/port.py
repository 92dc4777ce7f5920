"""Opens the TCP port of a server with a listening socket of our own, of which ZeroMQ gets copies.

ZeroMQ can open a port itself, but cannot pass it on. During a rotation of the key, other sockets have to accept on the
port (acceptor.py). If it refused connections for a moment, all other servers would take the process for dead. Our own
socket keeps the port open during the handover, so connections that arrive meanwhile just wait.
"""

import errno
import socket
from typing import TYPE_CHECKING

from tenacity import Retrying, retry_if_exception, stop_after_delay, wait_fixed

from transport.address import Address, parse_address
from transport.errors import LinkError
from transport.host_names import look_up
from transport.liveness import notice_silent_callers
from transport.system.forks import label_socket

if TYPE_CHECKING:
    from asyncio import BaseTransport

_REOPEN_S = 0.5
"""ZeroMQ closes in the background: a port just closed is free only after a moment."""
_RETRY_S = 0.01


def take_port(bind: str, backlog: int) -> socket.socket:
    """A listening socket on `bind`. Raises LinkError, which says why there is none and what to try.

    A port that this process closed a moment ago may be waited for, half a second at most.
    """
    address = _resolve(parse_address(bind))
    try:
        for attempt in Retrying(
            retry=retry_if_exception(_is_in_use),
            stop=stop_after_delay(_REOPEN_S),
            wait=wait_fixed(_RETRY_S),
            reraise=True,
        ):
            with attempt:
                return _listen(address, backlog)
    except OSError as error:
        raise _explain(bind, error) from error
    raise AssertionError("the retries end with a return or an error")


def check_free(bind: str) -> None:
    """Raise LinkError if `bind` cannot be taken now, so that a start can fail before it does its other work."""
    error = why_not_free(_resolve(parse_address(bind)))
    if error is not None:
        raise _explain(bind, error) from error


def why_not_free(address: Address) -> OSError | None:
    """The error that binding this IP address would raise now; None if it is free."""
    with _socket(address) as probe:
        try:
            probe.bind((address.host, address.port))
        except OSError as error:
            return error
    return None


def bound_address(listening: socket.socket) -> Address:
    """Where a socket listens, with the real port."""
    host, port = listening.getsockname()[:2]
    return Address(host, port)


def _listen(address: Address, backlog: int) -> socket.socket:
    listening = _socket(address)
    try:
        listening.bind((address.host, address.port))
        label_socket(listening)  # By this label, a forked child finds the sockets that it must let go of.
        # This sets TCP's keepalive, because ZeroMQ does not set it on the connections that a rotation relays.
        notice_silent_callers(listening)
        listening.listen(backlog)
    except OSError:
        listening.close()
        raise
    listening.setblocking(False)
    return listening


def _socket(address: Address) -> socket.socket:
    made = socket.socket(socket.AF_INET6 if address.is_ipv6 else socket.AF_INET)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if address.is_ipv6:
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    return made


def _is_in_use(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.errno == errno.EADDRINUSE


def resolved(address: Address) -> Address:
    """The address with its host as an IP literal, of IPv4 if it has one. Raises OSError for an unknown name."""
    found = look_up(address)
    found.sort(key=lambda info: info[0] != socket.AF_INET)
    return Address(str(found[0][4][0]), address.port)


def _resolve(address: Address) -> Address:
    try:
        return resolved(Address("0.0.0.0", address.port) if address.host == "*" else address)
    except OSError as error:
        raise LinkError(
            f"cannot listen on {address}: {address.host!r} is not a known host ({error.strerror})"
        ) from error


def _explain(bind: str, error: OSError) -> LinkError:
    reasons = {
        errno.EADDRINUSE: (
            f"address {bind} is in use by another program; stop that program, or choose another address with --bind"
        ),
        errno.EADDRNOTAVAIL: f"address {bind} is not an address of this machine; choose another address with --bind",
        errno.ENODEV: f"address {bind} is not an address of this machine; choose another address with --bind",
        errno.EACCES: f"address {bind} may not be used by this user; choose a port above 1023 with --bind",
    }
    return LinkError(reasons.get(error.errno or 0, f"cannot listen on {bind}: {error.strerror}"))


def peer_host(transport: BaseTransport | None) -> str:
    """The host at the other end of a connection; "" if it has ended."""
    peer = transport and transport.get_extra_info("peername")
    return str(peer[0]) if peer else ""
