"""Defines the format of a frame in a mailbox.

A frame has three parts: a prefix with the number of the ask and the size of the head, the head, and the message's body.

The head names the message's kind and its sender. Many messages between two actors have the same head, so it is encoded
and decoded only once. Frames between servers have a different head (transport/wire.py).

A tell has the number 0, whereas an ask is numbered so that its answer can find it. That number differs for each ask,
which is why it is not part of the head.
"""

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
    """A message's kind and its sender.

    An actor of this server has no `address` and no `routing_id`. An actor of another server has that server's
    `address`, and a client has only the `routing_id` of its connection. `server` is a server's id.
    """

    kind: str
    server: str = ""
    address: str = ""
    actor: str = ""
    routing_id: bytes | None = None

    def sender(self, ask: int) -> Sender:
        """The sender of a message with this head."""
        return Sender(self.server, self.address, self.actor, ask, self.routing_id)


class MessageRoute(Struct, frozen=True, gc=False):
    """All that can be worked out once for the messages with the same head: their first bytes, and how they queue."""

    head: FrameHead
    packed: bytes
    """The head as it is in a frame."""
    told: bytes
    """All that comes before the body in the frame of a tell."""
    urgent: bool
    """Whether the messages overtake ordinary ones, both in a mailbox and between servers."""
    owed: bool
    """Whether the receiver waits for the messages, so that even a full mailbox must accept them."""
    wakes: bool
    """Whether a message gives its receiver a turn. A `lazy` one does not, and waits until another message does."""

    def asked(self, ask: int) -> bytes:
        """All that comes before the body in the frame of this ask."""
        return _PREFIX.pack(ask, len(self.packed)) + self.packed


def route_of(head: FrameHead) -> MessageRoute:
    """The route of messages with this head.

    A message is owed or lazy only if it comes from an actor of this server. Otherwise a client or another server could
    fill a mailbox beyond its limit, or with messages that nothing wakes the actor for.
    """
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
