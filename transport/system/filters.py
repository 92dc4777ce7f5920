"""Socket filters, by which the kernel discards a TCP connection's packets.  Only Linux has them."""

from __future__ import annotations

import ctypes
import socket as net
import struct
from typing import Final

from transport.system import IS_LINUX

HAS_FILTERS: Final = IS_LINUX

_SO_ATTACH_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_INSTRUCTION: Final = struct.Struct("HBBI")
_LOAD_BYTE, _JUMP_IF_SET, _KEEP_BYTES = 0x30, 0x45, 0x06
_TCP_FLAGS_AT, _TCP_RESET = 13, 0x04


class Filter:
    """A program of classic BPF.  It sees a packet from its TCP header on, and says how many bytes to keep."""

    def __init__(self, *instructions: tuple[int, int, int, int]) -> None:
        self._code = ctypes.create_string_buffer(b"".join(_INSTRUCTION.pack(*one) for one in instructions))
        self.option = struct.pack("HP", len(instructions), ctypes.addressof(self._code))


DISCARD_ALL: Final = Filter((_KEEP_BYTES, 0, 0, 0))
DISCARD_RESETS: Final = Filter(
    (_LOAD_BYTE, 0, 0, _TCP_FLAGS_AT),
    (_JUMP_IF_SET, 0, 1, _TCP_RESET),
    (_KEEP_BYTES, 0, 0, 0),
    (_KEEP_BYTES, 0, 0, 0xFFFFFFFF),
)


def set_filter(socket: net.SocketType, program: Filter | None) -> None:
    """Give a socket a filter, or take it away.  Raises OSError."""
    if not HAS_FILTERS:
        return
    if program is None:
        socket.setsockopt(net.SOL_SOCKET, _SO_DETACH_FILTER, bytes(4))
    else:
        socket.setsockopt(net.SOL_SOCKET, _SO_ATTACH_FILTER, program.option)
