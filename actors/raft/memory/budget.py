"""How much memory the store's data may take. This is a pure core; guard.py feeds it.

1. The store counts the memory of its data (storage/growth.py). The count follows writes and deletes at once.
2. A server's budget is what is left of its limit after other processes, the server itself, and its working memory
   (gauge.py). A part of that stays free for the store's peaks. Of several limits, the tightest counts.
3. The measured use is the last safeguard: the store is also full when the limit is nearly reached, whatever the cause.
4. The voters report to each other. The cluster has the room that a majority has, so a minority refuses nothing.
5. A store that is small beside the limit is never full, because refusing its writes would save no server.
6. If an upgrade brings a budget, or a stricter one, the cluster is exempt until it has stayed within that budget. Only
   rule 3 applies to it.
7. Writes that add nothing take memory too, until snapshots and backups have let go of the old values. So writes are
   slowed while little memory is left.

The *margin* is the measured memory that is left below the limit, apart from a small reserve. The *budget* is what rule
2 computes for the data, and the *room* is how much more the data may take. A store is *over* when it has no room, and
*full* when it also refuses growth, which an exempt store (rule 6) does only without a margin. A full store still has an
*overdraft* for jobs and for keys with a lease.

For example, three voters have room for 10, 200 and 300 MiB. The cluster then has room for 200 MiB.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from storage.growth import Growth
from transport.wire import message

PEAK_FACTOR: Final = 1.75
"""A backup, a snapshot or a return from the bucket takes up to so many times the memory of the data."""
RESERVE_BYTES: Final = 24 << 20
RESERVE_SHARE: Final = 1 / 32
"""These two stay free for requests and for a leader's buffers."""
EMPTY_SERVER_BYTES: Final = 48 << 20
"""The memory that a server takes without any data."""
LEFT_BYTES_MIN: Final = 96 << 20
"""The working memory shrinks with what other processes leave of the limit, but is never sized for less than this,
because the server would become too slow."""
SMALL_SHARE: Final = 1 / 50
"""A store below this share of the limit is never full (rule 5)."""
LASTING_S: Final = 10.0
"""A voter's report counts for so long. The memory of other processes counts once they have had it for so long."""
WARNING_SHARE: Final = 0.7
CLEAR_SHARE: Final = 0.97
"""A full store stays full until it is below this share of its budget. Deleting a tenth of the data is enough for that,
even after the whole overdraft was used."""
OVERDRAFT_SHARE: Final = 1 / 16
"""Jobs and keys with a lease may grow a full store by this share."""
_LEASE_GROWTH_BYTES: Final = 1 << 20
"""Leases that grow by less than this are not a flood. Refusing them would stop elections, and would save no server."""
RESTORE_SHARE: Final = 1.1
"""A restore may take this share of the budget, so that the backup of a full store fits."""
_SETTLING_S: Final = 300.0
_SETTLING_GROWTH: Final = 1.1
"""An exemption ends when the store has stayed within its budget for this time, or while it grew by this factor. It
cannot end at once, because an application takes its memory only after its server has started."""
SMALL_WRITE_BYTES: Final = 4 << 10
TIGHT_SHARE: Final = 1 / 6
"""Writes are slowed (rule 7) while the margin is below this share of what other processes leave of the limit."""
PACE_SHARE_PER_S: Final = 0.01
"""The log may then grow by this share of that memory in a second."""
_FREE_SHARE_PER_S: Final = 0.5
"""Beside a large application, the log may take this share of the free memory a second, if that is more."""
_PACE_SLACK_S: Final = 0.25
WINDOW_BYTES_MIN: Final = 256 << 10
_MEMORY_PER_COMMAND_BYTE: Final = 32
"""The memory that one byte of a command can take in the store, as with tiny rows that have indexes."""


def usable_bytes(limit: int) -> float:
    """What is left of a limit above the reserve."""
    return (1 - RESERVE_SHARE) * limit - RESERVE_BYTES


class Usage(Struct, frozen=True):
    """One server's memory, in bytes. The default is that of a server without a limit."""

    size: int = 0
    """The size of the store without compression. It depends only on the log, so it shows how far a server has
    applied."""
    held: float = 0
    """The memory that the store's data takes."""
    budget: float = inf
    margin: float = inf
    """What is left of the limit above the reserve, as measured. At 0 the server is near the kill."""
    limit: int = 0
    left: int = 0
    """What the other processes leave of the limit."""

    @property
    def allowed(self) -> float:
        """How much the data may take now, by rules 2, 3 and 5."""
        return max(min(self.budget, self.held + self.margin), SMALL_SHARE * self.limit, 1)

    @property
    def room(self) -> float:
        """How much more it may take."""
        return self.allowed - self.held

    @property
    def share(self) -> float:
        """At 1 the store is full."""
        return self.held / self.allowed

    def exempt(self) -> Usage:
        """This usage with no budget but the margin."""
        return replace(self, budget=self.held + self.margin)

    def grown_to(self, other: Usage) -> Usage:
        """Estimate this usage, which may be seconds old, once its server has applied as much as the other."""
        more = max(0, other.size - self.size) * (other.held / other.size if other.held and other.size else 1)
        return replace(self, size=other.size, held=self.held + more, margin=self.margin - more)


@message("raft.memory")
class MemoryReport(Struct, frozen=True):
    """From a voter to all other servers."""

    usage: Usage
    is_exempt: bool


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
        """The bytes that have been admitted since the store became full."""
        self._held_when_full = self._leases_when_overdrawn = inf
        """The least memory of the data since the store became full, and that of the leases since it outgrew the
        overdraft."""
        self._allowed_before = self._least_allowed = inf
        """What the data was allowed just before it was over its budget, and the least since then."""
        self.paused_until = -inf
        """The leader appends no proposals before this time (rule 7)."""

    def hear(self, now: float, server: str, usage: Usage) -> None:
        """Take a voter's report, which may be this server's own."""
        self._reports[server] = now, usage

    def decide(self, now: float, own: Usage, voters: Collection[str]) -> None:
        """Judge by the reports. A silent voter helps no majority."""
        self._reports = {server: report for server, report in self._reports.items() if now - report[0] < LASTING_S}
        usages = [usage.grown_to(own) for server, (_, usage) in self._reports.items() if server in voters]
        quorum = len(voters) // 2 + 1
        if len(usages) < quorum:
            return
        # Both figures are the best that a whole majority reaches (rule 4).
        margin = sorted(usage.margin for usage in usages)[-quorum]
        self.usage = replace(sorted(usages, key=lambda one: one.room)[-quorum], margin=margin)
        self._note_share()
        self.is_exempt = self.is_exempt and not self._has_settled(now, own)
        if self.is_full:
            self._held_when_full = min(self._held_when_full, self.usage.held)
        else:
            self._overdraft, self._held_when_full, self._leases_when_overdrawn = 0, inf, inf

    def _note_share(self) -> None:
        """Decide whether the store is over its budget. Once it is, it usually stays so down to `CLEAR_SHARE`.

        The exception is a store that has not grown, and was over only because its budget shrank for a while. For
        example, a store at 98% that another program's peak has filled must not need a delete once that peak is over.
        """
        usage = self.usage
        has_recovered = usage.held < self._allowed_before and self._least_allowed < CLEAR_SHARE * usage.allowed
        self.is_over = usage.share >= (CLEAR_SHARE if self.is_over and not has_recovered else 1)
        if self.is_over:
            self._least_allowed = min(self._least_allowed, usage.allowed)
        else:
            self._allowed_before, self._least_allowed = usage.allowed, inf

    def _has_settled(self, now: float, own: Usage) -> bool:
        """Whether the exemption of rule 6 can end."""
        usage = self.usage
        if usage.share >= CLEAR_SHARE:
            self._within_since = None
            return False
        since, size = self._within_since = self._within_since or (now, usage.size)
        # This server's own usage is checked too, because just after the level has risen, the reports of the other
        # servers still follow the earlier rules.
        is_small = all(
            not candidate.limit or candidate.held < SMALL_SHARE * candidate.limit for candidate in (usage, own)
        )
        return is_small or now - since >= _SETTLING_S or usage.size >= _SETTLING_GROWTH * size

    @property
    def has_limits(self) -> bool:
        """Whether any voter has reported a limit."""
        return any(usage.limit for _, usage in self._reports.values())

    @property
    def is_full(self) -> bool:
        """Whether growth is refused."""
        return self.is_over and (not self.is_exempt or self.usage.margin <= 0)

    @property
    def room(self) -> float:
        """How much more memory the store may take."""
        return (self.usage.exempt() if self.is_exempt else self.usage).room

    @property
    def window(self) -> float:
        """How many bytes of commands may be in the log before their memory is measured."""
        return max(WINDOW_BYTES_MIN, self.room / _MEMORY_PER_COMMAND_BYTE)

    def pace(self, now: float, size: int) -> None:
        """Count the bytes of a proposal. If memory is tight, this moves `paused_until`, so that the next ones wait."""
        usage = self.usage
        left = usage.left or usage.limit
        if usage.margin < TIGHT_SHARE * left and usage.share >= WARNING_SHARE:
            # The reserve of a large limit may be most of what the application leaves, and a burst may use it.
            free = usage.margin + RESERVE_SHARE * usage.limit
            rate = min(max(PACE_SHARE_PER_S * left, _FREE_SHARE_PER_S * free), PACE_SHARE_PER_S * usage.limit)
            self.paused_until = max(self.paused_until, now - _PACE_SLACK_S) + size / rate

    def admits(self, growth: Growth, lease_bytes: float = inf) -> bool:
        """Whether a full store takes a command with this growth. `lease_bytes` is the memory of all the store's leases.

        A command that adds nothing is usually admitted. One that adds data is admitted only from the overdraft, and
        only if it `is_work`, which means that a job sends it or that all its keys end with a lease.
        """
        if growth.written > SMALL_WRITE_BYTES and self.usage.margin < -RESERVE_BYTES / 2:
            return False  # Even a write that adds nothing takes memory for a while.
        is_overdrawn = self.usage.held > (1 + OVERDRAFT_SHARE) * self._held_when_full
        if is_overdrawn and self.usage.margin <= 0:
            # Leases and locks use no overdraft, so nothing else would stop a flood of them.
            self._leases_when_overdrawn = min(self._leases_when_overdrawn, lease_bytes)
            is_flood = growth.adds_to_leases and lease_bytes >= self._leases_when_overdrawn + _LEASE_GROWTH_BYTES
            if growth.added > 0 or is_flood:
                return False
        if growth.added <= 0:
            return True
        if not growth.is_work or self._overdraft + growth.added > OVERDRAFT_SHARE * self.usage.size:
            return False
        self._overdraft += growth.added
        return True

    def admits_restore(self, result_bytes: int) -> bool:
        """Whether a restore may continue, given the memory of the new store that it builds beside the old one."""
        usage = self.usage
        most = inf if self.is_exempt else RESTORE_SHARE * max(usage.budget, usage.held, SMALL_SHARE * usage.limit)
        return result_bytes <= most and (usage.margin > 0 or result_bytes < SMALL_SHARE * usage.limit)
