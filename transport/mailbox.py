"""A mailbox: where frames for one actor wait until the runtime hands them over.

A mailbox's control lane is read before the data lane. Each lane is a pair of ZeroMQ's inproc sockets. A mailbox is used
only from the event loop's thread, and never waits.

The runtime owns the mailbox, so that it survives a restart of its actor. The actor could not make a new one without
losing messages, because inproc does not reconnect after a re-bind, and a cancelled `recv` loses its message. The
runtime also decides which actor is served next, and what becomes of a refused frame.
"""

from itertools import count
from typing import Any

import zmq

_numbers = count(1)
_BYTES_LIMIT = 512 * 1024 * 1024
_NOBLOCK = int(zmq.NOBLOCK)


class _Lane:
    """One bounded queue of frames.

    The bounds are counted here rather than left to ZeroMQ's high-water marks: those know no bytes, and a PAIR that
    reached its mark takes nothing more until half of it was read.
    """

    def __init__(self, zmq_ctx: zmq.SyncContext, endpoint: str, limit: int, limit_bytes: int) -> None:
        self.limit = limit
        self.limit_bytes = limit_bytes
        self.depth = 0
        self.bytes = 0
        self.depth_max = 0
        self.put_total = 0
        self.refused = 0
        self._in = self._socket(zmq_ctx)
        self._out = self._socket(zmq_ctx)
        self._out.bind(endpoint)
        self._in.connect(endpoint)
        # This skips pyzmq's Python wrapper of `send`, which spends time on options that a mailbox never uses.
        self.send = super(zmq.Socket, self._in).send
        self.recv = self._out.recv

    def _socket(self, zmq_ctx: zmq.SyncContext) -> zmq.SyncSocket:
        socket = zmq_ctx.socket(zmq.PAIR)
        socket.linger = 0
        # 0 turns ZeroMQ's limit off, because `Mailbox.put` enforces the bounds.
        socket.set_hwm(0)
        return socket

    def close(self) -> None:
        self._in.close()
        self._out.close()


class Mailbox:
    """Frames waiting for one actor; it outlives restarts of the actor.

    `limit` and `control_limit` bound the frames in the data and the control lane, `limit_bytes` the bytes in each.
    """

    def __init__(
        self,
        zmq_ctx: zmq.SyncContext,
        name: str,
        *,
        limit: int = 10_000,
        control_limit: int = 1_000,
        limit_bytes: int = _BYTES_LIMIT,
    ) -> None:
        self.name = name
        endpoint = f"inproc://mailbox/{next(_numbers)}"
        self._control = _Lane(zmq_ctx, f"{endpoint}/control", control_limit, limit_bytes)
        self._data = _Lane(zmq_ctx, f"{endpoint}/data", limit, limit_bytes)
        self.depth = 0
        """Frames waiting in both lanes."""

    def put(self, frame: bytes, urgent: bool, owed: bool = False) -> bool:
        """Add a frame to the control lane (`urgent`) or the data lane; never waits.

        Returns False when that lane is full. An `owed` frame is one that the actor depends on and nobody would resend,
        such as a reply. It is accepted even then, because the limit on requests already bounds the number of replies.
        """
        lane = self._control if urgent else self._data
        depth, size = lane.depth + 1, lane.bytes + len(frame)
        # A lone frame always fits: its size was already limited where it came from.
        if depth > 1 and not owed and (depth > lane.limit or size > lane.limit_bytes):
            lane.refused += 1
            return False
        try:
            lane.send(frame, _NOBLOCK)
        except zmq.Again:
            lane.refused += 1
            return False
        self.depth += 1
        lane.depth = depth
        lane.bytes = size
        lane.put_total += 1
        if depth > lane.depth_max:
            lane.depth_max = depth
        return True

    def take(self) -> bytes:
        """Take the oldest control frame, else the oldest data frame. `depth` says whether there is one."""
        lane = self._control if self._control.depth else self._data
        frame = lane.recv(_NOBLOCK)
        lane.bytes -= len(frame)
        lane.depth -= 1
        self.depth -= 1
        return frame

    def drain(self, max_frames: int) -> list[bytes]:
        """Take up to `max_frames` frames; never waits."""
        return [self.take() for _ in range(min(self.depth, max_frames))]

    def stats(self) -> dict[str, Any]:
        """Counts since the mailbox was made, and what waits now; the same keys for every mailbox."""
        control, data = self._control, self._data
        return {
            "name": self.name,
            "depth": self.depth,
            "control_depth": control.depth,
            "limit": data.limit,
            "control_limit": control.limit,
            "bytes": control.bytes + data.bytes,
            "depth_max": max(control.depth_max, data.depth_max),
            "put": control.put_total + data.put_total,
            "refused": control.refused + data.refused,
        }

    def close(self) -> None:
        """Close the sockets; frames still waiting are gone."""
        self._control.close()
        self._data.close()
