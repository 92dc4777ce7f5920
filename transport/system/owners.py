"""Who owns the other end of a loopback connection.  Linux tells that through `sock_diag`; gVisor and others do not.

A server without a key uses this to let in only its own user and root. sock_diag(7) describes the netlink messages.
"""

import os
import socket as net
import struct
import threading
from functools import cache
from itertools import count
from typing import Any, Final

from transport.system import IS_LINUX
from transport.system.users import user_name

End = tuple[Any, ...]
"""One end of a connection, as `getsockname` returns it."""

_AF_NETLINK: Final = 16
_NETLINK_SOCK_DIAG: Final = 4
_BY_FAMILY: Final = 20
_IS_REQUEST: Final = 1
_LOOPBACK_INDEX: Final = 1
_ANY: Final = 0xFFFF_FFFF
_LISTENING: Final = 10
_REQUEST: Final = struct.Struct("=IHHI4xBB2xI4s16s16sIII")
"""`nlmsghdr` and `inet_diag_req_v2`."""
_ANSWER: Final = struct.Struct("=4xH2xI4xxB62xII")
"""Of `nlmsghdr` and `inet_diag_msg`: the message's type and number, and the socket's state, user and inode."""


class _Kernel:
    """A socket for `sock_diag`.  It stays open, because a connection may take the process's last free descriptor."""

    def __init__(self) -> None:
        self._descriptor = net.socket(_AF_NETLINK, net.SOCK_DGRAM, _NETLINK_SOCK_DIAG).detach()
        os.set_blocking(self._descriptor, False)
        self._lock, self._numbers = threading.Lock(), count(1)

    def ask(self, *question: object) -> tuple[int, int, int, int]:
        """Send the fields of an `inet_diag_req_v2`.  Raises OSError.

        Returns the type of the answer, which is _BY_FAMILY unless it is an error, and the socket's state, user and
        inode.
        """
        with self._lock:
            asked = next(self._numbers) & _ANY
            os.write(self._descriptor, _REQUEST.pack(_REQUEST.size, _BY_FAMILY, _IS_REQUEST, asked, *question))
            while True:
                answer = os.read(self._descriptor, _ANSWER.size)
                kind, number, state, user, inode = _ANSWER.unpack(answer.ljust(_ANSWER.size, b"\0"))
                if number == asked:  # An interrupted call may have left its answer behind.
                    return kind, state, user, inode


@cache
def _kernel_of(pid: int) -> _Kernel:
    """Each process has its own, because a forked child would read its parent's answers."""
    return _Kernel()


def owner_of(peer: End, own: End) -> int | None:
    """The user whose socket at `peer` is connected to `own`; None if no process has that socket.  Raises OSError."""
    family = net.AF_INET6 if ":" in peer[0] else net.AF_INET
    ports = struct.pack("!HH", peer[1], own[1])
    hosts = (net.inet_pton(family, end[0]) for end in (peer, own))
    # The first _ANY allows all states of TCP, and the last two say that we do not know the socket's cookie.
    question = family, net.IPPROTO_TCP, _ANY, ports, *hosts, _LOOPBACK_INDEX, _ANY, _ANY
    kind, state, user, inode = _kernel_of(os.getpid()).ask(*question)
    # A socket that its process has closed has no inode, and is reported as root's. If the socket is gone altogether,
    # the kernel may answer with one that listens at its port.
    return int(user) if kind == _BY_FAMILY and inode and state != _LISTENING else None


@cache
def can_name_owners() -> bool:
    """Whether the kernel tells this process who owns a connection.  Only a trial shows it."""
    if not IS_LINUX:
        return False
    try:
        with net.create_server(("127.0.0.1", 0)) as listening, net.socket() as trial:
            trial.settimeout(1.0)
            trial.connect(listening.getsockname())
            return owner_of(trial.getsockname(), trial.getpeername()) == os.geteuid()
    except OSError:
        return False


def why_not_own(peer: End | None, own: End | None) -> str:
    """Why a connection is not known to come from this process's user or from root; "" if it is."""
    try:
        user = owner_of(peer, own) if peer and peer[0] and own and own[0] else None
    except OSError as error:
        return f"this server cannot find out which user is calling ({error.strerror})"
    if user in (0, os.geteuid()):
        return ""
    caller = "a caller whose user is unknown" if user is None else f"the user {user_name(user)}"
    return f"this server lets in only its own user ({user_name(os.geteuid())}) and root, not {caller}"
