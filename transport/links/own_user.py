"""Keeps other users of the machine away from a port that has no key.

The kernel names the owner of a connection, and ZeroMQ says on which descriptor a frame came. But a frame can outlive
its connection, and the descriptor may then belong to somebody else's. So connections are numbered. ZeroMQ asks the ZAP
handler before it takes any frame of a connection, and the number in our answer comes back with each frame. We judge a
connection when it is accepted, and that verdict is numbered by the same counter. If the verdict for a frame's
descriptor has a higher number than the frame, it is about a later connection, and the frame is refused.

ZAP is ZeroMQ's protocol for authentication, and its handler is in sockets.py. For example, a connection is accepted on
descriptor 9 as number 1, and its frames get number 2. It ends, and another one is accepted on descriptor 9 as number 3.
A frame with number 2 that was still queued is now refused.
"""

from itertools import count

from transport.links.unread import own_end_of, peer_of
from transport.system.owners import why_not_own


class OwnUser:
    """The verdicts on the connections of one listener."""

    def __init__(self) -> None:
        self._numbers = count(1)
        self._verdicts: dict[int, tuple[int, str]] = {}
        """By descriptor: the number of the verdict on its latest connection, and why that is refused, or ""."""

    def accepted(self, fd: int) -> None:
        """Judge a connection that ZeroMQ has accepted."""
        self._verdicts[fd] = next(self._numbers), why_not_own(peer_of(fd), own_end_of(fd))

    def number(self) -> bytes:
        """Number a connection that is in its handshake.  `accepted` must have been told of all connections so far."""
        return b"%d" % next(self._numbers)

    def refusal(self, fd: int, number: str) -> str:
        """Why a frame with this descriptor and number is refused; "" if it is let in."""
        accepted_at, why = self._verdicts.get(fd, (0, ""))
        return why if 0 < accepted_at < int(number) else "the connection has ended"
