"""How many requests the gateway takes, and how long it waits."""

from typing import Final

from attrs import frozen

from transport.limits import COMMAND_BYTES_MAX

TIMEOUT_MAX_S: Final = 60.0
"""No request is kept longer, whatever its client says."""


@frozen
class GatewayLimits:
    """The limits of one gateway."""

    pending_max: int = 65_536
    """Commands and queries in progress.  Further ones are refused at once: their answers would miss the deadline."""
    pending_bytes_max: int = 64 * 1024 * 1024
    """The size of these commands and queries, as they came."""
    commands_per_request_max: int = 4_096
    """A longer request would make all others wait."""
    command_bytes_max: int = COMMAND_BYTES_MAX
    """Raft's own limit.  The client hears of it before the command travels to the leader."""
    timeout_max_s: float = TIMEOUT_MAX_S
    forward_bytes_max: int = 1024 * 1024
    """Commands in one frame to the leader's gateway; the last one may exceed it."""
    tick_s: float = 0.05
    """How late a deadline may be noticed."""
    retry_min_s: float = 0.02
    """The pause after a server said that it does not lead.  It doubles up to `retry_max_s`, and ends when a leader is
    known."""
    retry_max_s: float = 0.2
    ends_per_turn: int = 256
    """Requests that are given up before other actors have a turn."""
    grace_s: float = 1.0
    """How long a former leader may still answer: one that lives does so within a round trip."""
    operations_max: int = 256
    """Operators' requests in progress."""
    watches_max: int = 20_000
    """Watches that wait for a change."""
    watches_per_turn: int = 128
    """Watches that are answered before other actors have a turn, and keys that are searched for at a time."""
    watch_bytes_per_turn: int = 1024 * 1024
    """The size of the answers to watches in one turn."""
    long_reads_max: int = 4
    """Lists that run at a time.  Others wait, and gets and writes go past them."""
    write_window_bytes: int = 1536 * 1024
    """Large writes wait while so many bytes of them are on their way (actors/gateway/data/write_window.py)."""
    write_hold_s: float = 0.5
    """How long a write without an answer counts as on its way."""
