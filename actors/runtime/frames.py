"""A frame in a mailbox consists of the number of an `ask`, a head, and the body of the message.

The head names the message's kind and its sender. Many messages between two actors have the same head, so it is encoded
and decoded only once. Frames between servers have a different head (transport/wire.py).

A *tell* is a message that expects no answer, and an *ask* is numbered so that its answer can find it.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec
from msgspec import Struct

from actors.runtime.actor import Sender
from transport.wire import is_lazy, is_owed, is_urgent

_PREFIX: Final = struct.Struct(">QI")

PREFIX_BYTES: Final = _PREFIX.size
read_prefix: Final = _PREFIX.unpack_from
"""The number of the ask (0 for a tell) and the size of the packed head, from the first bytes of a frame."""


class FrameHead(Struct, array_like=True, frozen=True, gc=False):
    """What a message is, and who sent it; the fields are those of a Sender."""

    kind: str
    server: str = ""
    address: str = ""
    actor: str = ""
    routing_id: bytes | None = None

    def sender(self, ask: int) -> Sender:
        """The sender of a message with this head."""
        return Sender(self.server, self.address, self.actor, ask, self.routing_id)


class MessageRoute(Struct, frozen=True, gc=False):
    """How messages with the same head travel."""

    head: FrameHead
    packed: bytes
    """The head as it is in a frame."""
    told: bytes
    """All that comes before the body in the frame of a tell."""
    urgent: bool
    """Whether the messages take the mailbox's control lane, and the urgent lane between servers."""
    owed: bool
    """Whether the receiver waits for the messages, so that even a full mailbox must accept them."""
    wakes: bool
    """Whether a message gives its receiver a turn. A *lazy* message does not, and is handled with the next other
    one."""

    def asked(self, ask: int) -> bytes:
        """All that comes before the body in the frame of this ask."""
        return _PREFIX.pack(ask, len(self.packed)) + self.packed


def route_of(head: FrameHead) -> MessageRoute:
    """The route of messages with this head.  Only an actor of this server can be owed one."""
    kind = head.kind
    is_local = not head.address and head.routing_id is None
    packed = msgspec.msgpack.encode(head)
    told = _PREFIX.pack(0, len(packed)) + packed
    return MessageRoute(
        head, packed, told, is_urgent(kind), is_local and is_owed(kind), not (is_local and is_lazy(kind))
    )


read_head: Final = msgspec.msgpack.Decoder(FrameHead).decode


def origin_of(frame: bytes) -> tuple[str, Sender]:
    """The kind of the message in a frame, and its sender."""
    ask, size = read_prefix(frame)
    head = read_head(frame[PREFIX_BYTES : PREFIX_BYTES + size])
    return head.kind, head.sender(ask)
