"""Measures how near this server is to its memory limit, and says what its log and its snapshots may take then.

The budget (budget.py) goes by a majority, so it slows nothing for one server. That server has to help itself:
it makes its snapshots sooner and faster (actors/raft/snapshot_tasks.py). As a follower it pauses (flow_control.py), and
as a leader it holds large writes back as a last resort (actors/raft/proposals.py).

These measures delay writes, so they go by what the other processes leave of the limit. For example, under a limit of
2 GiB with an application of 1,860 MiB, a server acts as if it were alone under a limit of 188 MiB.

The Raft actor calls `look` from `look_at` on, and passes the properties below to the parts that they limit. The
*reserve* is memory that always stays free for requests, and the *margin* is what is left above it. A *trim* returns
freed memory to the kernel.
"""

from math import inf
from sys import maxsize
from typing import Final

from actors.config import MEMORY_PER_LOG
from actors.raft.memory.budget import LEFT_BYTES_MIN, RESERVE_BYTES, RESERVE_SHARE
from transport.system.memory import MemoryMeter, MemoryReading, trim_heap

SHORT_SHARE: Final = 1 / 32
"""A server is short of memory with a margin below this share of its limit. It stays short up to twice that margin,
because its use dips for a moment after each trim, and a follower that continued then would get a whole window."""
_ALLOWANCE_SHARE: Final = 1 / 128
_WAITING_SHARE: Final = 1 / 16
_MARGIN_PER_STEP: Final = 16
"""A write of a snapshot is copied about four times on its way to the disk, and may take a quarter of the margin."""
_MEMORY_PER_APPLIED_BYTE: Final = 2
"""An overwrite adds its value, while a snapshot in progress keeps the old page and the history the old value."""
_MEMORY_PER_RECEIVED_BYTE: Final = 5
"""An entry is copied so often on its way from the network to the disk."""
_LOOK_MIN_S: Final = 0.02
_LOOK_MAX_S: Final = 1.0
_BYTES_PER_S: Final = 256 << 20
"""The fastest that a server's memory grows. The next look comes before the spare memory could be gone at this rate."""
_TRIM_S: Final = 1.0


class Headroom:
    """One server's distance from its limit. Without a limit, or without a meter, the server is never short."""

    def __init__(self, meter: MemoryMeter | None = None) -> None:
        self._meter = meter
        self.log_bytes_max = maxsize
        """The log's part of the working memory, while other processes make that shrink (gauge.py)."""
        self.margin = inf
        """What is left of the limit above the reserve, less what is about to be taken."""
        self.is_short = False
        self.look_at = -inf if meter else inf
        self._left = 0
        """What the other processes leave of the limit."""
        self._trim_at = -inf

    def look(self, now: float, loading_bytes: int, unapplied_bytes: int) -> None:
        """Measure. What has yet to be loaded of a snapshot, or applied of the log, counts as taken."""
        promised = loading_bytes + _MEMORY_PER_APPLIED_BYTE * unapplied_bytes
        self._measure(promised)
        if self.is_short and now >= self._trim_at:
            self._trim_at = now + _TRIM_S
            trim_heap()
            self._measure(promised)
        self.look_at = now + min(max(_LOOK_MIN_S, self._spare_bytes / _BYTES_PER_S), _LOOK_MAX_S)

    def _measure(self, promised: int) -> None:
        uses, own = self._meter.read() if self._meter else MemoryReading()
        if not uses:
            self.margin = inf
        else:
            use = min(uses, key=lambda one: one.limit - one.used)
            self._left = min(use.limit, max(use.limit - use.used + own, LEFT_BYTES_MIN))
            self.margin = use.limit - use.used - RESERVE_BYTES - RESERVE_SHARE * self._left - promised
        self.is_short = self._spare_bytes < (SHORT_SHARE * self._left if self.is_short else 0)

    @property
    def _spare_bytes(self) -> float:
        """How much more memory this server can take before it is short."""
        return self.margin - SHORT_SHARE * self._left

    @property
    def intake_bytes(self) -> float:
        """How much of the log a follower takes before it measures again."""
        return max(self.allowance_bytes, self._spare_bytes / _MEMORY_PER_RECEIVED_BYTE)

    @property
    def allowance_bytes(self) -> int:
        """How much of the log a follower takes before it pauses."""
        return int(_ALLOWANCE_SHARE * self._left)

    @property
    def waiting_bytes(self) -> float:
        """How many bytes of writes a leader may hold back. They stay in memory even if their callers have given up."""
        return _WAITING_SHARE * self._left if self.margin <= 0 else inf

    @property
    def log_bytes(self) -> int:
        """How much of the log is worth a snapshot to a server that is short of memory."""
        return min(self._left // MEMORY_PER_LOG, self.log_bytes_max)

    @property
    def step_bytes(self) -> float:
        """The most that one write of a snapshot may hold."""
        return max(self.allowance_bytes, self.margin / _MARGIN_PER_STEP) if self._left else inf
