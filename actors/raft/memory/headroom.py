"""Measures how near this server is to its memory limit, and says what its log and its snapshots may take then.

The store's budget (budget.py) goes by the room that a majority has, so it slows nothing when only one server runs out
of memory. That server has to help itself: it makes its snapshots sooner and faster (actors/raft/snapshot_tasks.py). As
a follower it takes no new entries (flow_control.py), and as a leader it holds large writes back as a last resort
(actors/raft/proposals.py).

The thresholds are shares of what the other processes leave of the limit (`_left`). Shares of the whole limit would
delay writes for good beside a large application. For example, under a limit of 2 GiB with an application of 1,860 MiB,
a server acts as if it were alone under a limit of 188 MiB.

A reserve always stays free for requests, and does not count towards the margin. As the margin shrinks, a server goes
through three phases:

1. While the margin is above `SHORT_SHARE`, the server only measures. The smaller the excess, the more often it does so.
2. Below that share, the server is *short*. It hurries its snapshots, may pause, and returns freed memory to the kernel.
3. Without any margin, a leader that is making a snapshot also holds large writes back.

The Raft actor calls `look` once the time `look_at` has come, and passes the limits below to the parts that obey them.
"""

from math import inf
from sys import maxsize
from typing import Final

from actors.config import MEMORY_PER_LOG
from actors.raft.memory.budget import LEFT_BYTES_MIN, RESERVE_BYTES, RESERVE_SHARE
from transport.system.memory import MemoryMeter, MemoryReading, trim_heap

SHORT_SHARE: Final = 1 / 32
"""A server is short of memory with a margin below this share of `_left`. It stays short up to twice that margin,
because its use dips for a moment after each trim. A follower that continued in that moment would get all the entries
that the leader may send without an acknowledgement."""
_ALLOWANCE_SHARE: Final = 1 / 128
_WAITING_SHARE: Final = 1 / 16
_MARGIN_PER_STEP: Final = 16
"""A write of a snapshot is copied about four times on its way to the disk, and may take a quarter of the margin."""
_MEMORY_PER_APPLIED_BYTE: Final = 2
"""An overwrite adds its value, while a snapshot in progress keeps the old page and the history the old value."""
_MEMORY_PER_RECEIVED_BYTE: Final = 5
"""An entry is copied this many times on its way from the network to the disk."""
_LOOK_MIN_S: Final = 0.02
_LOOK_MAX_S: Final = 1.0
_BYTES_PER_S: Final = 256 << 20
"""The fastest that a server's memory grows. The next look comes before the spare memory could be gone at this rate."""
_TRIM_S: Final = 1.0
"""The least time between two trims, because a trim blocks the event loop."""


class Headroom:
    """One server's distance from its limit. Without a limit, or without a meter, the server is never short."""

    def __init__(self, meter: MemoryMeter | None = None) -> None:
        self._meter = meter
        self.log_bytes_max = maxsize
        """How much memory the log may take since the last snapshot. The memory guard lowers this when other processes
        leave too little room, and the Raft actor copies it here before each look."""
        self.margin = inf
        """What is left of the limit above the reserve, less what is about to be taken."""
        self.is_short = False
        self.look_at = -inf if meter else inf
        self._left = 0
        """What the other processes leave of the limit."""
        self._trim_at = -inf

    def look(self, now: float, loading_bytes: int, unapplied_bytes: int) -> None:
        """Measure the memory, and plan the next look.

        The rest of a snapshot that is being loaded, and the entries that are not applied yet, will soon take memory. So
        they count as taken already.
        """
        promised = loading_bytes + _MEMORY_PER_APPLIED_BYTE * unapplied_bytes
        self._measure(promised)
        if self.is_short and now >= self._trim_at:
            self._trim_at = now + _TRIM_S
            trim_heap()
            self._measure(promised)
        self.look_at = now + min(max(_LOOK_MIN_S, self._spare_bytes / _BYTES_PER_S), _LOOK_MAX_S)

    def _measure(self, promised: int) -> None:
        uses, own_bytes = self._meter.read() if self._meter else MemoryReading()
        if not uses:
            self.margin = inf
        else:
            # Nested cgroups give several limits, and the tightest counts. `used` includes this process.
            use = min(uses, key=lambda one: one.limit - one.used)
            self._left = min(use.limit, max(use.limit - use.used + own_bytes, LEFT_BYTES_MIN))
            self.margin = use.limit - use.used - RESERVE_BYTES - RESERVE_SHARE * self._left - promised
        # A server becomes short when nothing is spare, and stays short until a further `SHORT_SHARE` is spare.
        self.is_short = self._spare_bytes < (SHORT_SHARE * self._left if self.is_short else 0)

    @property
    def _spare_bytes(self) -> float:
        return self.margin - SHORT_SHARE * self._left

    @property
    def intake_bytes(self) -> float:
        """How many bytes of entries any follower may take before it has to measure again."""
        return max(self.allowance_bytes, self._spare_bytes / _MEMORY_PER_RECEIVED_BYTE)

    @property
    def allowance_bytes(self) -> int:
        """How many bytes of entries a short follower may have waiting to be applied or compacted before it pauses."""
        return int(_ALLOWANCE_SHARE * self._left)

    @property
    def waiting_bytes(self) -> float:
        """How many bytes of writes a leader may hold back before it refuses them.

        Held writes stay in memory even if their callers have given up, so a leader without a margin needs a limit.
        """
        return _WAITING_SHARE * self._left if self.margin <= 0 else inf

    @property
    def log_bytes(self) -> int:
        """The size of the log at which a short server makes a snapshot, however large its state is."""
        return min(self._left // MEMORY_PER_LOG, self.log_bytes_max)

    @property
    def step_bytes(self) -> float:
        """The most that one write of a snapshot may hold. Any size will do if no limit is known (`_left` is 0)."""
        return max(self.allowance_bytes, self.margin / _MARGIN_PER_STEP) if self._left else inf
