"""The ports for HTTP and etcd's API, which each server checks before it does anything else.

This module imports nothing of aiohttp: a server joins its cluster first, and one without HTTP never needs it.
"""

from __future__ import annotations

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
    """The error for the person who starts the server."""
    advice = f"choose another address with --{api.lower()} HOST:PORT" + ", or turn HTTP off with --http off" * (
        api == "HTTP"
    )
    if error.errno == errno.EADDRINUSE:
        return HttpError(f"the {api} address {address} is in use: {advice}")
    reason = "the host name cannot be resolved" if isinstance(error, socket.gaierror) else error.strerror or str(error)
    return HttpError(f"cannot serve {api} on {address} ({reason}): {advice}")
