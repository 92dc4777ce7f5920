"""How much memory the store may take under a container's limit. This is a pure core; memory_guard.py feeds it.

1. A server's budget is what the other processes leave of the limit, less a reserve and a spare for the store's peaks.
2. The voters report to each other. The cluster has the room that a majority has, so a minority refuses nothing.
3. A store that is small beside the limit is never full: refusing its writes would save no server.
4. A cluster from before the budget is exempt until it has stayed within it. It is full only near the kill.
5. Writes that add nothing take memory too, until snapshots and backups have let go of the old values. So writes are
   slowed while the spare runs out.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from storage.growth import Growth
from transport.wire import message

PEAK_FACTOR: Final = 1.6
"""A backup, a snapshot or a return from the bucket takes up to so many times the store's memory."""
RESERVE_BYTES: Final = 24 << 20
RESERVE_SHARE: Final = 1 / 32
"""These two stay free for requests and for a leader's buffers."""
EMPTY_SERVER_BYTES: Final = 48 << 20
SMALL_SHARE: Final = 1 / 50
MEMORY_PER_SIZE_MAX: Final = 6
"""A store takes no more with its history and its log. The rest of the process is the program that embeds it."""
REPORT_LASTS_S: Final = 10.0
WARNING_SHARE: Final = 0.7
CLEAR_SHARE: Final = 0.95
"""A full store stays so down to this share of its budget, or each snapshot would end the alarm for a moment."""
_SETTLING_S: Final = 300.0
_SETTLING_GROWTH: Final = 1.1
"""An application takes its memory after its server has started. This time, or this growth of the store, proves it."""
OVERDRAFT_SHARE: Final = 1 / 16
"""Jobs and keys with a lease may grow a full store by this share."""
RESTORE_SHARE: Final = 1.25
"""A restore may take this share of the budget, so that the backup of a full store fits."""
_TELLING_SHARE: Final = 0.5
"""From this share of the budget on, the store's size tells how large it may get."""
SMALL_WRITE_BYTES: Final = 4 << 10
TIGHT_SHARE: Final = 1 / 6
PACE_SHARE_PER_S: Final = 0.01
"""With a margin below the first share of the limit, the log takes the second share a second."""
_PACE_SLACK_S: Final = 0.25
WINDOW_BYTES_MIN: Final = 256 << 10
_MEMORY_PER_COMMAND_BYTE: Final = 32
"""Tiny rows with indexes take so much."""
_LASTING_PER_SIZE: Final = 2
_LASTING_SHARE_PER_S: Final = 0.01
"""Memory that comes faster than the store's growth explains is a spike. It counts at this rate, if it stays."""
_REUSE_FACTOR: Final = 3
"""A process that grows again has used up what it had freed. So each new byte cancels so many freed ones."""


class Usage(Struct, frozen=True):
    """One server's memory, in bytes. The default is that of a server without a limit."""

    size: int = 0
    """Of its store, by `storage.growth.size_of`."""
    held: float = 0
    """The memory of that store, with its history and its log."""
    budget: float = inf
    margin: float = inf
    """What the container has left above its reserve. At 0 it is near the kill."""
    limit: int = 0

    @property
    def room(self) -> float:
        """What is left of the budget."""
        return self.budget - self.held

    @property
    def share(self) -> float:
        """How much of the budget is taken."""
        return self.held / max(self.budget, 1)

    def grown_to(self, other: Usage) -> Usage:
        """This usage once the server has applied what the other one has."""
        more = max(0, other.size - self.size) * (other.held / other.size if other.held else 1)
        return replace(self, size=other.size, held=self.held + more, margin=self.margin - more)


@message("raft.memory")
class MemoryReport(Struct, frozen=True):
    """From a voter to all other servers, from level 6 on."""

    usage: Usage
    is_exempt: bool


class Gauge:
    """Tells the store's memory from that of its process, which has spikes, and seldom shrinks after deletes."""

    def __init__(self) -> None:
        self._peak_size, self._peak_held = 0, 0.0
        self._last = -inf, 0, 0.0
        """The time, the size and the lasting memory at the last reading."""

    def read(self, now: float, size: int, *, own: int, used: int, limit: int) -> Usage:
        """own: the memory of this process. used: that of its container."""
        reserve = RESERVE_BYTES + RESERVE_SHARE * limit
        margin = limit - reserve - used
        taken = max(0, own - EMPTY_SERVER_BYTES)
        # The spare is there for spikes, so they count only as they use it up.
        spike = min(taken - self._lasting(now, size, taken, limit), max(0, margin))
        freed = self._freed(size, taken - spike)
        held = min(taken - spike - freed, MEMORY_PER_SIZE_MAX * size)
        budget = max(0, margin + spike + freed + held) / PEAK_FACTOR
        # What is freed is an estimate, so it never stands in for the whole reserve.
        return Usage(size, held, budget, margin + min(freed, reserve / 2), limit)

    def _lasting(self, now: float, size: int, taken: int, limit: int) -> float:
        then, size_then, lasting = self._last
        explained = _LASTING_PER_SIZE * max(0, size - size_then) + _LASTING_SHARE_PER_S * limit * (now - then)
        lasting = min(taken, lasting + explained)
        self._last = now, size, lasting
        return lasting

    def _freed(self, size: int, taken: float) -> float:
        if size < self._peak_size:
            deleted = (self._peak_size - size) * min(self._peak_held / self._peak_size, MEMORY_PER_SIZE_MAX)
            grown = taken - self._peak_held
            if grown > -deleted:
                return max(0, deleted - max(_REUSE_FACTOR * grown, -grown))
        self._peak_size, self._peak_held = size, taken
        return 0


class MemoryBudget:
    """One server's view of the cluster's memory. Each has one, so a new leader decides at once."""

    def __init__(self, *, is_exempt: bool = False) -> None:
        self.is_exempt = is_exempt
        self.usage = Usage()
        """The least that each server of a majority has."""
        self.is_over = False
        """Whether the store has used up its budget."""
        self._reports: dict[str, tuple[float, Usage]] = {}
        self._within_since: tuple[float, int] | None = None
        """When an exempt store came within its budget, and its size then."""
        self._overdraft = 0.0
        self.paused_until = -inf
        self._restore_margin: dict[int, float] = {}
        """For the latest upload: the margin at which it is too large."""

    def hear(self, now: float, server: str, usage: Usage) -> None:
        """Take a voter's report, which may be this server's own."""
        self._reports[server] = now, usage

    def decide(self, now: float, own: Usage, voters: Collection[str]) -> None:
        """Judge by the reports. A silent voter helps no majority."""
        self._reports = {server: one for server, one in self._reports.items() if now - one[0] < REPORT_LASTS_S}
        usages = [usage.grown_to(own) for server, (_, usage) in self._reports.items() if server in voters]
        quorum = len(voters) // 2 + 1
        if len(usages) < quorum:
            return
        margin = sorted(one.margin for one in usages)[-quorum]
        self.usage = replace(sorted(usages, key=lambda one: one.room)[-quorum], margin=margin)
        self.is_over = self.share >= (CLEAR_SHARE if self.is_over else 1)
        self.is_exempt = self.is_exempt and not self._has_settled(now)
        if not self.is_full:
            self._overdraft = 0

    def _has_settled(self, now: float) -> bool:
        usage = self.usage
        if self.share >= CLEAR_SHARE:
            self._within_since = None
            return False
        since, size = self._within_since = self._within_since or (now, usage.size)
        is_small = not usage.limit or usage.size < SMALL_SHARE * usage.limit
        return is_small or now - since >= _SETTLING_S or usage.size >= _SETTLING_GROWTH * size

    @property
    def has_limits(self) -> bool:
        """Whether any voter has reported a limit."""
        return any(usage.limit for _, usage in self._reports.values())

    @property
    def share(self) -> float:
        """How near the store is to its budget."""
        usage = self.usage
        return min(usage.share, usage.size / (SMALL_SHARE * usage.limit)) if usage.limit else 0

    @property
    def is_full(self) -> bool:
        """Whether growth is refused."""
        return self.is_over and (not self.is_exempt or self.usage.margin <= 0)

    @property
    def room(self) -> float:
        """How much more memory the store may take."""
        usage = self.usage
        return max(usage.margin if self.is_exempt else usage.room, SMALL_SHARE * usage.limit - usage.size)

    @property
    def window(self) -> float:
        """How many bytes of commands may be in the log before their memory is measured."""
        return max(WINDOW_BYTES_MIN, self.room / _MEMORY_PER_COMMAND_BYTE)

    def pace(self, now: float, size: int) -> None:
        """Count the bytes of a proposal. The next ones wait for `paused_until`."""
        limit = self.usage.limit
        if self.usage.margin < TIGHT_SHARE * limit and self.share >= WARNING_SHARE:
            self.paused_until = max(self.paused_until, now - _PACE_SLACK_S) + size / (PACE_SHARE_PER_S * limit)

    def admits(self, growth: Growth) -> bool:
        """Whether a full store takes a command."""
        if growth.written > SMALL_WRITE_BYTES and self.usage.margin < -RESERVE_BYTES / 2:
            return False  # A value of the same length may compress less than the one that it replaces.
        if growth.added <= 0:
            return True
        if not growth.is_work or self._overdraft + growth.added > OVERDRAFT_SHARE * self.usage.size:
            return False
        self._overdraft += growth.added
        return True

    def begin_restore(self, upload: int, *, replaces: bool) -> float:
        """Note the start of an upload. Returns how many times the store's size its result may have; 0 for any."""
        usage = self.usage
        if self.is_exempt or not usage.limit:
            return 0
        if not replaces and self.share >= _TELLING_SHARE:
            return max(1, 1 / self.share)
        allowed = RESTORE_SHARE * usage.budget - (0 if replaces else usage.held)
        self._restore_margin = {upload: max(0, usage.margin - max(allowed, SMALL_SHARE * usage.limit))}
        return 0

    def admits_restore(self, upload: int) -> bool:
        """Whether an upload may go on. It gathers beside the store, in the spare."""
        return self.usage.margin > self._restore_margin.get(upload, 0)
