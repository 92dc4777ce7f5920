"""Which descriptors are open, and what is behind them.  Linux names each in /proc; macOS only lists them."""

import os
import socket as net
import stat
from _socket import SocketType  # gevent replaces the one in `socket`.
from contextlib import suppress
from pathlib import Path
from typing import Final

from transport.system import IS_LINUX

_LISTED: Final = "/proc/self/fd" if IS_LINUX else "/dev/fd"

ZMQ_DESCRIPTORS_FACTOR: Final = 1 if hasattr(os, "eventfd") else 2
"""How many descriptors libzmq needs for each that it needs on Linux: a pair of sockets stands in for an eventfd."""


def open_spare() -> int:
    """Open a descriptor that serves only to occupy a number. Raises OSError if none is free."""
    if hasattr(os, "eventfd"):  # It works where /dev is missing.
        return int(os.eventfd(0))
    return os.open(os.devnull, os.O_RDONLY)


def open_descriptors() -> list[int]:
    """The open descriptors of this process. The list also has the one that read it, which is closed by now."""
    return [int(number) for number in os.listdir(_LISTED)]


def is_socket(descriptor: int) -> bool:
    """Whether the descriptor is open, and a socket's."""
    try:
        return stat.S_ISSOCK(os.fstat(descriptor).st_mode)
    except OSError:
        return False


def socket_of(descriptor: int) -> SocketType:
    """Wrap a descriptor in a socket object, without changing whether it blocks.  Raises OSError.

    Call `detach` after use, because the object would otherwise close the descriptor.
    """
    family = -1  # The system is asked for it, because a wrong family would cut IPv6 addresses short.
    # It may be any socket of the program. gevent's class would make it non-blocking, and so would a default timeout.
    # With this flag, Python assumes that the socket is non-blocking already, and leaves it alone.
    flag = getattr(net, "SOCK_NONBLOCK", 0)
    # Without that flag, as on macOS, a default timeout unblocks the socket, so the last lines undo that.
    if flag or net.getdefaulttimeout() is None or not hasattr(os, "get_blocking"):
        return SocketType(family, net.SOCK_STREAM | flag, 0, descriptor)
    is_blocking = os.get_blocking(descriptor)
    found = SocketType(family, net.SOCK_STREAM, 0, descriptor)
    if is_blocking:
        found.setblocking(True)
    return found


def descriptors_of(path: Path) -> list[int]:
    """The descriptors of a file, and of the files whose paths start with its path.  Only Linux finds deleted ones."""
    path = path.resolve()
    files = []
    if not IS_LINUX:
        with suppress(OSError):
            files = [_identity(entry) for entry in path.parent.iterdir() if entry.name.startswith(path.name)]
    found = []
    for descriptor in open_descriptors():
        with suppress(OSError):
            if _name(descriptor).startswith(str(path)) if IS_LINUX else (_identity(descriptor) or ()) in files:
                found.append(descriptor)
    return found


def may_be_zmq_signal(descriptor: int) -> bool:
    """Whether this is of the kind by which libzmq's threads signal: an eventfd, or a socket of a nameless pair."""
    if IS_LINUX:
        return _name(descriptor) == "anon_inode:[eventfd]"
    if not is_socket(descriptor):
        return not stat.S_IFMT(os.fstat(descriptor).st_mode)  # an eventfd has no type
    found = socket_of(descriptor)
    try:
        return not found.getsockname()
    finally:
        found.detach()


def is_null(descriptor: int) -> bool:
    """Whether the descriptor stands for /dev/null."""
    return _identity(descriptor) == _identity(Path(os.devnull))


def _name(descriptor: int) -> str:
    return os.readlink(f"{_LISTED}/{descriptor}")


def _identity(file: Path | int) -> tuple[int, int] | None:
    try:
        found = os.stat(file)
    except OSError:
        return None
    return found.st_dev, found.st_ino
