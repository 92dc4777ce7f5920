"""Socket filters, by which the kernel discards a TCP connection's packets.  Only Linux has them.

A server uses them to slow down a client, whose TCP resends what was discarded, and to ignore resets while it closes a
socket (transport/links/backpressure.py).

Recent kernels attach a filter to a TCP socket only for a process with CAP_NET_ADMIN. Any process may demand a minimum
TTL, though. The highest minimum discards all ordinary packets, because systems send them with a TTL of 64 or 128.
"""

import ctypes
import socket as net
import struct
from contextlib import suppress
from typing import Final

from transport.system import IS_LINUX

HAS_FILTERS: Final = IS_LINUX

_SO_ATTACH_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_IP_MINTTL, _IPV6_MINHOPCOUNT, _HIGHEST_TTL = 21, 73, 255
_INSTRUCTION: Final = struct.Struct("HBBI")
_LOAD_BYTE, _JUMP_IF_SET, _KEEP_BYTES = 0x30, 0x45, 0x06
_TCP_FLAGS_AT, _TCP_RESET = 13, 0x04


class SocketFilter:
    """A program of classic BPF.  It sees a packet from its TCP header on, and says how many bytes to keep.

    An instruction is an opcode, the instructions to skip if its test is true, those to skip if it is false, and an
    operand. `option` is the `struct sock_fprog` for `setsockopt`. It points into `_code`, which must stay alive.
    """

    def __init__(self, *instructions: tuple[int, int, int, int]) -> None:
        self._code = ctypes.create_string_buffer(
            b"".join(_INSTRUCTION.pack(*instruction) for instruction in instructions)
        )
        self.option = struct.pack("HP", len(instructions), ctypes.addressof(self._code))


DISCARD_ALL: Final = SocketFilter((_KEEP_BYTES, 0, 0, 0))
DISCARD_RESETS: Final = SocketFilter(
    (_LOAD_BYTE, 0, 0, _TCP_FLAGS_AT),
    (_JUMP_IF_SET, 0, 1, _TCP_RESET),
    (_KEEP_BYTES, 0, 0, 0),
    (_KEEP_BYTES, 0, 0, 0xFFFFFFFF),
)


def set_filter(socket: net.SocketType, program: SocketFilter | None) -> None:
    """Give a socket a filter, or take it away with None.  Raises OSError.

    Without the right to attach filters, DISCARD_ALL falls back on the minimum TTL, and any other program fails.
    """
    if not HAS_FILTERS:
        return
    if program is None:
        _demand_ttl(socket, 0)
        socket.setsockopt(net.SOL_SOCKET, _SO_DETACH_FILTER, bytes(4))
        return
    try:
        socket.setsockopt(net.SOL_SOCKET, _SO_ATTACH_FILTER, program.option)
    except PermissionError:
        if program is not DISCARD_ALL:
            raise
        _demand_ttl(socket, _HIGHEST_TTL)


def _demand_ttl(socket: net.SocketType, ttl: int) -> None:
    # A socket of IPv6 can carry IPv4 too, and a socket of IPv4 refuses the second option.
    for level, option in (net.IPPROTO_IP, _IP_MINTTL), (net.IPPROTO_IPV6, _IPV6_MINHOPCOUNT):
        with suppress(OSError):
            socket.setsockopt(level, option, ttl)
