"""Tells a caller with the wrong key from an HTTP health check, which is not worth a warning.

ZeroMQ has an event for a failed handshake, but subscribing to it can abort the process (sockets.py). Its other events
report both callers alike. But the kernel's byte counts show whether the two ends have begun ZeroMQ's greeting (RFC 23).
A connection may end before we have looked at it, but a caller with the wrong key tries again.

A caller that has begun the greeting is logged with its host. The command line gives up after three quick tries, and a
busy server may miss all of them. So three unexplained failures in a second, with silence around them, are logged too.
"""

import asyncio
from math import inf
from typing import Final

from transport.links.context import Drops
from transport.links.unread import Connection, peer_of
from transport.system.tcp import bytes_moved, has_byte_counts
from transport.telemetry.logs import logger

_SIGNATURE_BYTES: Final = 10
"""Each end sends this many bytes, and goes on only after it has received the other end's signature."""
_PAUSES_S: Final = (0,) * 20 + (0.001, 0.002, 0.005, 0.02, 0.1)
"""The pauses between looks at a caller that has sent nothing. The first are 0, because in a local network a handshake
fails in less than a millisecond, and the counts end with the connection.
"""
_COMMAND_TRIES, _COMMAND_S = 3, 1.0
"""A command tries this often within this time, and then gives up. A busy server may see none of its greetings."""
_QUIET_BEFORE_S, _QUIET_AFTER_S = 90.0, 2.0
"""Such failures count as a command only if no others come before or after them, because health checks go on."""

_log = logger("quorate.links")


class AcceptedPeer:
    """The other end of a connection that ZeroMQ has just accepted.

    `has_greeted` says whether it speaks ZeroMQ's protocol. is_counted: whether the kernel has byte counts.
    """

    def __init__(self, connection: Connection, loop: asyncio.AbstractEventLoop, *, is_counted: bool) -> None:
        self._connection, self._loop, self._pauses_s = connection, loop, iter(_PAUSES_S)
        self.host, self.port = peer_of(connection.fd) if connection.inode else ("", 0)
        # Without byte counts, the only sign is that ZeroMQ has not hung up at once.
        self.has_greeted = bool(self.host) and not is_counted
        if self.host and is_counted:
            self._look()

    def _look(self) -> None:
        if not self._connection.is_open():
            return
        acknowledged, received = bytes_moved(self._connection.fd)
        # Either our end has gone on after the signatures, or the caller has sent a signature and at most one more byte.
        self.has_greeted = acknowledged > _SIGNATURE_BYTES or received in (_SIGNATURE_BYTES, _SIGNATURE_BYTES + 1)
        if not received and (pause_s := next(self._pauses_s, None)) is not None:
            self._loop.call_later(pause_s, self._look)


class WrongKeys:
    """Counts a listener's failed handshakes, and logs those that point to a wrong key."""

    def __init__(self, drops: Drops, loop: asyncio.AbstractEventLoop, *, is_secured: bool) -> None:
        self._drops, self._loop = drops, loop
        self._why = "with another key or no key" if is_secured else "with a key although this server has none"
        self._has_byte_counts = has_byte_counts()
        self._suspects: set[tuple[str, int]] = set()
        """The callers to blame in the loop's next pass, unless `accepted` clears them before."""
        self._unexplained, self._unexplained_at = 0, -inf
        """How many handshakes have lately failed without a greeting, and when the last one did."""

    def accepted(self, connection: Connection) -> AcceptedPeer:
        """Begin to watch a new connection."""
        caller = AcceptedPeer(connection, self._loop, is_counted=self._has_byte_counts)
        # If this caller is a suspect already, it has only inherited the descriptor of the connection that failed.
        self._suspects.discard((caller.host, caller.port))
        return caller

    def failed(self, caller: AcceptedPeer) -> None:
        """Note that ZeroMQ has hung up on a caller during the handshake."""
        if caller.has_greeted:
            self._suspects.add((caller.host, caller.port))
            self._loop.call_soon(self._blame, caller.host, caller.port)
            return
        self._drops.quietly("handshake failed")
        now = self._loop.time()
        if now - self._unexplained_at > _QUIET_BEFORE_S:
            self._unexplained = 0
            self._loop.call_later(_COMMAND_S + _QUIET_AFTER_S, self._log_if_command, now)
        self._unexplained += 1
        self._unexplained_at = now

    def _blame(self, host: str, port: int) -> None:
        if (host, port) in self._suspects:
            self._suspects.remove((host, port))
            self._drops.count("handshake failed", f"a connection from {host} {self._why}")
        else:
            self._drops.quietly("handshake failed")

    def _log_if_command(self, began: float) -> None:
        """Warn if the unexplained failures since `began` look like the attempts of one shell command."""
        if self._unexplained == _COMMAND_TRIES and self._unexplained_at - began < _COMMAND_S:
            _log.warning("dropped (handshake failed): connections from an unknown host, probably %s", self._why)
