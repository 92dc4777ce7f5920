"""How many requests the gateway takes, and how long it waits.

All actors share one event loop, so the limits for a turn keep the gateway from holding up the others.
"""

from typing import Final

from attrs import frozen

from transport.limits import COMMAND_BYTES_MAX

TIMEOUT_MAX_S: Final = 60.0
"""No request is kept longer than this, whatever timeout its client asks for."""


@frozen
class GatewayLimits:
    """The limits of one gateway."""

    pending_max: int = 65_536
    """The commands and queries in progress.  Further ones are refused at once, because they would miss their
    deadline."""
    pending_bytes_max: int = 64 * 1024 * 1024
    """The total size of those commands and queries, as their clients have sent them."""
    commands_per_request_max: int = 4_096
    """A longer request would make all others wait."""
    command_bytes_max: int = COMMAND_BYTES_MAX
    """This is Raft's own limit.  The gateway checks it too, so that a larger command does not travel to the leader."""
    timeout_max_s: float = TIMEOUT_MAX_S
    forward_bytes_max: int = 1024 * 1024
    """The size of the commands in one message to the leader's gateway.  The last command may go beyond it."""
    tick_s: float = 0.05
    """The period of the gateway's timer, and so how late a deadline may be noticed."""
    retry_min_s: float = 0.02
    """The pause before a retry, after a server has said that it does not lead.  It doubles up to `retry_max_s`, and
    ends when a leader is known."""
    retry_max_s: float = 0.2
    ends_per_turn: int = 256
    """How many overdue requests are given up in one turn."""
    grace_s: float = 1.0
    """How long a request waits for a former leader's answer.  If that server is alive, it answers within a round
    trip."""
    operations_max: int = 256
    """Operators' requests in progress, such as `status`."""
    watches_max: int = 20_000
    """Watches that wait for a change."""
    watches_per_turn: int = 128
    """How many watches are answered in one turn, and for how many keys the history is searched at a time."""
    watch_bytes_per_turn: int = 1024 * 1024
    """The size of the answers to watches in one turn."""
    long_reads_max: int = 4
    """How many long reads, such as lists, run at a time.  The others wait, and gets and writes go past them."""
    write_window_bytes: int = 1536 * 1024
    """Large writes wait while so many bytes of them are on their way (actors/edge/gateway/data/write_window.py)."""
    write_hold_s: float = 0.5
    """How long a large write without an answer counts against `write_window_bytes`."""
