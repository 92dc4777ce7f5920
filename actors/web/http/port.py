"""Checks that the ports for HTTP and etcd's API are free, and words the error if one is not.

A server calls `check_http` at the beginning of its start, so that it fails before another server has heard of it.  The
ports are opened later, by actor.py.  This module does not import aiohttp, because a server joins its cluster before it
loads that library, and one without HTTP never needs it.
"""

import errno
import socket

from transport.address import Address, parse_address
from transport.errors import QuorateError
from transport.links.port import resolved, why_not_free


class HttpError(QuorateError):
    """HTTP cannot listen where it was told to."""


def check_http(address: str, api: str = "HTTP") -> None:
    """Raise HttpError if HTTP could not listen at HOST:PORT now.  A server checks that before it contacts others."""
    wanted = parse_address(address)
    try:
        error = why_not_free(resolved(wanted))
    except OSError as unknown_name:
        error = unknown_name
    if error is not None:
        raise why_not_served(wanted, error, api)


def why_not_served(address: Address, error: OSError, api: str = "HTTP") -> HttpError:
    """The error for the person who starts the server.  api: "HTTP" or "etcd", which also names the option."""
    # Multiplying by a bool adds the second half only for HTTP, which is the one API that is on by default.
    advice = f"choose another address with --{api.lower()} HOST:PORT" + ", or turn HTTP off with --http off" * (
        api == "HTTP"
    )
    if error.errno == errno.EADDRINUSE:
        return HttpError(f"the {api} address {address} is in use: {advice}")
    reason = "the host name cannot be resolved" if isinstance(error, socket.gaierror) else error.strerror or str(error)
    return HttpError(f"cannot serve {api} on {address} ({reason}): {advice}")
