"""Options and counts of TCP connections.

Only Linux tells how many bytes a connection has moved, and ends one whose data stays unacknowledged for a given time.
Elsewhere, and under gVisor, the counts are 0, and heartbeats and time-outs have to do.
"""

import errno
import os
import socket as net
import struct
from contextlib import suppress
from typing import Any, Final

from transport.system import IS_LINUX
from transport.system.descriptors import socket_of

fcntl: Any = None
termios: Any = None
# Windows has neither module.  We use import statements instead of `importlib`, because tools that freeze a program into
# an executable look for such statements to find the modules that it needs.
with suppress(ImportError):
    import fcntl
    import termios

_HAS_TCP_INFO: Final = IS_LINUX and hasattr(net, "TCP_INFO")

CONNECTING: Final[int] = getattr(errno, "WSAEWOULDBLOCK", errno.EINPROGRESS)
"""What `connect_ex` of a socket that does not block returns while the connection is being made."""

_TCP_INFO: Final[int] = getattr(net, "TCP_INFO", 0)
_COUNTS: Final = struct.Struct("=QQ")
_COUNTS_AT: Final = 120
"""Where Linux says, in `struct tcp_info`, how many bytes the other end has acknowledged, and how many came from it."""
_TRIAL_S: Final = 0.2


def keep_alive(socket: net.socket, probe_s: int, silence_ms: int) -> None:
    """Probe an idle connection every `probe_s`, and end it after `silence_ms` where the system can."""
    socket.setsockopt(net.SOL_SOCKET, net.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPIDLE" if hasattr(net, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # the second is macOS's name
    for name, value in ((idle, probe_s), ("TCP_KEEPINTVL", probe_s), ("TCP_USER_TIMEOUT", silence_ms)):
        if hasattr(net, name):
            socket.setsockopt(net.IPPROTO_TCP, getattr(net, name), value)


def socket_error_text(number: int) -> str:
    """A socket's error in words.  Windows has numbers of its own, which `os.strerror` does not know."""
    return str(getattr(net, "errorTab", {}).get(number) or os.strerror(number))


def has_byte_counts() -> bool:
    """Whether the kernel counts a connection's bytes.  Only a trial shows it, because gVisor answers with zeros."""
    if not _HAS_TCP_INFO:
        return False
    try:
        with net.socket() as trial:
            trial.settimeout(_TRIAL_S)
            # A socket may connect to itself, so no port has to be opened.
            trial.bind(("127.0.0.1", 0))
            trial.connect(trial.getsockname())
            trial.sendall(b"?")
            trial.recv(1, net.MSG_PEEK)  # An unread byte makes the close free the port at once, without TIME_WAIT.
            return bytes_moved(trial.fileno())[1] > 0
    except OSError:
        return False


def bytes_moved(fd: int) -> tuple[int, int]:
    """How many bytes the other end of a connection has acknowledged, and how many came from it; zeros if unknown."""
    if not _HAS_TCP_INFO:
        return 0, 0
    # The descriptor may be closed by now, or belong to another connection. Wrong counts do no harm then, because the
    # caller soon learns that its connection has ended.
    try:
        connection = socket_of(fd)
    except OSError:
        return 0, 0
    try:
        info = connection.getsockopt(net.IPPROTO_TCP, _TCP_INFO, _COUNTS_AT + _COUNTS.size)
        acknowledged, received = _COUNTS.unpack_from(info, _COUNTS_AT)
    except OSError, struct.error:
        return 0, 0
    finally:
        connection.detach()
    return acknowledged, received


def bytes_queued(fd: int) -> int:
    """How many bytes the kernel holds that the other end has not acknowledged; 0 if unknown."""
    return _length_of(fd, "TIOCOUTQ")


def bytes_read(fd: int) -> int:
    """How many bytes this process has read from a connection; 0 if unknown."""
    return max(0, bytes_moved(fd)[1] - _length_of(fd, "FIONREAD"))


def _length_of(fd: int, queue: str) -> int:
    """The bytes in a socket's send or receive queue, which `queue` chooses by the name of its ioctl; 0 if unknown."""
    if not _HAS_TCP_INFO:
        return 0
    try:
        return int(struct.unpack("i", fcntl.ioctl(fd, getattr(termios, queue), bytes(4)))[0])
    except OSError, ValueError:
        return 0
