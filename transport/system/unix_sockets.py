"""Unix sockets that need no file in a data directory. Windows has none."""

import _socket
import os
import select
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

from transport.system import IS_LINUX
from transport.system.greenlets import hub_of_caller, original, wait_in_process
from transport.system.selecting import find_original

NO_SIGPIPE: Final[int] = getattr(_socket, "MSG_NOSIGNAL", 0)
"""A flag of `send`: a program may have restored the default of SIGPIPE, which ends it."""

# Clients on Windows import this module too.
_AF_UNIX: Final[int] = getattr(_socket, "AF_UNIX", 0)
_POLLIN: Final[int] = getattr(select, "POLLIN", 0)
_POLLOUT: Final[int] = getattr(select, "POLLOUT", 0)

_ABSTRACT: Final = b"\0"
"""The first byte of a name that exists only in the kernel, and not as a file."""
_PEER_CREDENTIALS: Final[int] = getattr(_socket, "SO_PEERCRED", 0)
"""Only Linux has this option. It is needed only for abstract names, which no other system has either."""
_CREDENTIALS: Final = struct.Struct("iII")
"""`struct ucred`: the pid, uid and gid."""


def has_unix_sockets() -> bool:
    """Whether this process can use them now.  Eventlet's patch removes `poll`, which would hold up its threads."""
    return hasattr(os, "getuid") and hasattr(_socket, "AF_UNIX") and find_original("select", "poll") is not None


class UnixSocket(_socket.socket):
    """A stream socket that never blocks, and that gevent leaves alone."""

    # A KeyboardInterrupt may drop the last reference to a socket at any line, so the socket closes itself.  That is
    # done by a method in C, because Python ignores an interrupt that arrives during a `__del__` written in Python.
    __del__ = _socket.socket.close

    def __init__(self, fileno: int | None = None) -> None:
        super().__init__(_AF_UNIX, _socket.SOCK_STREAM, 0, fileno)
        self.setblocking(False)
        self._poll: Any = original("select", "poll")()

    def accept(self) -> UnixSocket:
        """The next connection of a listening socket."""
        return UnixSocket(self._accept()[0])  # type: ignore[attr-defined]

    def wait(self, timeout_s: float, *, to_send: bool = False) -> bool:
        """Wait until the socket is ready or has ended; False if the time is over.  Greenlets run meanwhile."""
        if timeout_s <= 0:
            timeout_s = 0
        elif hub_of_caller() is not None:
            green: Any = import_module("gevent.socket")
            wait: Callable[..., None] = green.wait_write if to_send else green.wait_read
            with suppress(_TimeIsOverError):
                wait_in_process(wait, self.fileno(), timeout_s, _TimeIsOverError)
                return True
            timeout_s = 0  # Look once more, because a busy greenlet may have kept us from seeing a ready socket.
        self._poll.register(self, _POLLOUT if to_send else _POLLIN)
        return bool(self._poll.poll(1000 * timeout_s))

    def disown(self) -> None:
        """In a child: let go of a connection that the parent is using."""
        if "gevent" not in sys.modules or self.fileno() < 0:
            self.close()
            return
        # gevent's event loop may still watch the descriptor, and aborts the process if that is closed or cannot be
        # polled. So an unconnected socket takes its place.
        unconnected = _socket.socket(_AF_UNIX)
        os.dup2(unconnected.fileno(), self.fileno(), inheritable=False)
        unconnected.close()

    def listening_user(self, name: bytes) -> int:
        """The user of the socket with this name, to which this one is connected."""
        if not name.startswith(_ABSTRACT):
            return os.stat(name).st_uid
        credentials = self.getsockopt(_socket.SOL_SOCKET, _PEER_CREDENTIALS, _CREDENTIALS.size)
        return int(_CREDENTIALS.unpack(credentials)[1])


class _TimeIsOverError(Exception):
    """Ends a wait under gevent.  A TimeoutError could be the program's own."""


def new_name() -> bytes:
    """A name that nobody can guess.  On Linux it is abstract: it needs no file system, and ends with its process."""
    name = f"quorate-{os.urandom(12).hex()}".encode()
    if IS_LINUX:
        return _ABSTRACT + name
    from tempfile import gettempdirb

    return os.path.join(gettempdirb(), name)


def remove_name(name: bytes) -> None:
    """Remove the file of a closed socket, if it has one."""
    if not name.startswith(_ABSTRACT):
        with suppress(OSError):
            os.unlink(name)
