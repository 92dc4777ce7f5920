"""The largest command, and the limits of the links: everything that could grow or wait has one, with its unit.

A caller can be a client or a server. CURVE is ZeroMQ's encryption.
"""

from typing import Final

from attrs import asdict, frozen

COMMAND_BYTES_MAX: Final = (1536 + 64) * 1024
"""The largest command that a client may propose: a request of 1.5 MiB, which is etcd's limit, and its framing."""

FRAME_BYTES_MAX: Final = 16 * 1024 * 1024
"""The largest frame between servers and clients, as ZeroMQ counts it."""

LIMITED_BYTES_MAX: Final = 4 * 1024 * 1024
"""The largest frame from a client with a limited key file.  The batches of a `Client` have half of it at most."""

BYTES_UNDER_WAY_MAX: Final = 8 * 1024 * 1024
"""Beyond this many unanswered bytes of one kind, a `Client` holds calls back: servers drop one that sends far more."""

CURVE_BYTES: Final = 33
"""What CURVE adds to a frame (RFC 26, MESSAGE): ZeroMQ compares the sum with a receiver's limit."""

SLOW_BYTES_PER_S: Final = 128 * 1024
"""The slowest link that timeouts allow for: one megabit a second."""

LARGE_FRAME_MS: Final = 1_000 * FRAME_BYTES_MAX // SLOW_BYTES_PER_S
"""The transfer time of the largest frame on the slowest link."""

PAYLOAD_BYTES_MAX: Final = FRAME_BYTES_MAX - 1024
"""The largest payload of a request or an answer. The remaining kibibyte is for the header and the other fields."""


@frozen
class LinkLimits:
    """Limits and times of a server's links. The defaults suit one machine as well as a wide-area network."""

    frame_bytes_max: int = FRAME_BYTES_MAX
    """Largest frame, both ways, with what CURVE adds. ZeroMQ disconnects a peer that announces a larger one."""
    links_max: int = 128
    """Outgoing links at once. A link is one ZeroMQ socket and about two file descriptors; ZeroMQ has 1023 sockets."""
    idle_s: float = 60.0
    """A link is closed after this time without a send. Gossip's probes would otherwise keep links to all members."""
    window_frames: int = 1_024
    """Frames under way to a peer that it has not acknowledged."""
    window_bytes: int = 32 * 1024 * 1024
    """Bytes under way to a peer on one lane that it has not acknowledged. At least a frame and two `ack_bytes`."""
    window_stall_s: float = 5.0
    """A link whose window stays full for this long is replaced."""
    ack_frames: int = 64
    """A receiver acknowledges after this many frames …"""
    ack_bytes: int = 128 * 1024
    """… or this many bytes, whichever comes first."""
    held_frames: int = 128
    """Frames held for a link that is being made."""
    held_bytes: int = 16 * 1024 * 1024
    """Bytes held for a link that is being made; one frame always fits."""
    hold_s: float = 1.0
    """How long frames are held: a handshake is four round trips, and a staler frame is worse than none."""
    dial_probe_s: float = 0.03
    """A link not up after this time is probed by TCP.  Short for quick joins, yet longer than a WAN handshake."""
    redial_s: float = 0.2
    """A peer that is heard while the link to it is down is dialled at once, at most this often."""
    sessions_max: int = 4_096
    """Connections from other servers whose sender and last sequence number are remembered."""
    batch_frames: int = 256
    """Frames read in one go before other work of the event loop may run."""

    reconnect_ms: int = 100
    reconnect_max_ms: int = 2_000
    """ZeroMQ's own back-off between connection attempts."""
    heartbeat_ms: int = 2_000
    heartbeat_timeout_ms: int = 3_000
    """A half-open link is cut after this silence, because it would otherwise live for hours. The bulk lane waits for
    LARGE_FRAME_MS instead, since a heartbeat may be queued behind a large frame (transport/liveness.py).
    """
    caller_heartbeat_ms: int = 30_000
    caller_timeout_ms: int = LARGE_FRAME_MS
    """The heartbeat interval and timeout of incoming connections, so that a paused client loses its connection."""
    handshake_ms: int = 5_000
    """A connection that has not finished its handshake is cut."""
    answer_frames_max: int = 1_000
    """Frames that wait in memory for one caller to read them."""
    ahead_bytes_max: int = 64 * 1024
    """While a server is behind with reading, a client is held back once its unread requests grow by this much."""
    unread_bytes_max: int = 16 * 1024 * 1024
    """Answers that wait in memory for one client that reads slowly; one answer more is always allowed."""
    all_unread_bytes_max: int = 128 * 1024 * 1024
    """The same for all clients together."""
    unread_request_bytes_max: int = 64 * 1024 * 1024
    """Requests of one connection that wait in memory to be read.  The gateway would turn more away as well."""
    all_unread_request_bytes_max: int = 128 * 1024 * 1024
    """The same for all clients together."""
    local_connections_max: int = 512
    """Connections to the local socket.  Further clients use the port."""
    backlog: int = 1_024
    """Connections that wait in the kernel to be accepted."""
    rotation_connections_max: int = 16_384
    """Connections at once while a rotation of the key is under way: each costs three file descriptors then."""

    def sent_bytes_max(self, *, is_secured: bool) -> int:
        """The largest frame to send, which leaves room for what CURVE adds."""
        return self.frame_bytes_max - CURVE_BYTES * is_secured

    def __attrs_post_init__(self) -> None:
        for name, value in asdict(self).items():
            if value <= 0:
                raise ValueError(f"{name} is {value}; a limit of a link is more than 0")
        # With less, a few unacknowledged small frames could shut the window for a large one for ever.
        if self.window_bytes < self.frame_bytes_max + 2 * self.ack_bytes or self.window_frames < 2 * self.ack_frames:
            raise ValueError("a link's window must hold a whole frame and two acknowledgements' worth")
