"""Decides how much memory the store's data may take, and which commands a full store still admits.

The decision goes by a majority of the voters, not by the server with the least memory. For example, if three voters
have room for 10, 200 and 300 MiB, the cluster has room for 200 MiB. This module does no I/O. guard.py measures the
memory, and passes in each server's figures as a `Usage`.

Two figures say how near a server is to the memory limit of its container or machine. The *budget* is computed: it is
what the data may take by rule 2. The *margin* is measured: it is the memory that is still free, apart from a small
reserve. The *room* is how much more the data may take by both.

1. The store counts the memory of its data (storage/usage/growth.py). The count follows writes and deletes at once.
2. A server's budget is what is left of its limit after other processes, the server itself, and its working memory
   (gauge.py), divided by `PEAK_FACTOR` to leave space for the store's peaks. Of several limits, the tightest counts.
3. The margin is the last safeguard: the store also has no room when the margin is used up, whatever the cause.
4. The voters report to each other. The cluster has the room that a majority has, so a minority refuses nothing.
5. A store that is small beside the limit is never full, because refusing its writes would save no server.
6. If an upgrade brings a budget, or a stricter one, the cluster is *exempt* until it has stayed within that budget.
   Only rule 3 refuses writes meanwhile, so that an upgrade alone cannot stop an application.
7. Writes that add nothing take memory too, until snapshots and backups have let go of the old values. So writes are
   slowed while the margin is small.

A store without room is *over*, which raises an alarm. It then also counts as full and refuses growth, unless it is
exempt and still has a margin. A full store has an *overdraft*, a small allowance for the writes of running jobs and for
keys with a lease, so that work which is under way can finish.
"""

from collections.abc import Collection
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from storage.usage.growth import Growth
from transport.wire import message

PEAK_FACTOR: Final = 1.75
"""A backup, a snapshot or a return from the bucket takes up to so many times the memory of the data."""
RESERVE_BYTES: Final = 24 << 20
RESERVE_SHARE: Final = 1 / 32
"""The reserve is `RESERVE_BYTES` plus this share of the limit. It stays free for requests and a leader's buffers."""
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
"""From this share of its budget on, a store causes a warning, and its writes may be slowed."""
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
"""An exemption ends when the store has stayed within its budget for `_SETTLING_S`, or has grown by this factor without
leaving the budget. It cannot end at once, because an application takes its memory only after its server has started, so
the first budget may be too high."""
SMALL_WRITE_BYTES: Final = 4 << 10
"""Once half of `RESERVE_BYTES` is used up too, a full store admits no write that is larger than this."""
TIGHT_SHARE: Final = 1 / 6
"""Writes are slowed (rule 7) while the margin is below this share of what other processes leave of the limit."""
PACE_SHARE_PER_S: Final = 0.01
"""The log may then grow by this share of that memory in a second."""
_FREE_SHARE_PER_S: Final = 0.5
"""Beside a large application, the log may take this share of the free memory a second, if that is more."""
_PACE_SLACK_S: Final = 0.25
"""After a quiet time, this many seconds' worth of writes may come at once, so a lone small write causes no pause."""
WINDOW_BYTES_MIN: Final = 256 << 10
"""The smallest `window`. A store without room still has to take deletes."""
_MEMORY_PER_COMMAND_BYTE: Final = 32
"""The memory that one byte of a command can take in the store, as with tiny rows that have indexes."""


def usable_bytes(limit: int) -> float:
    """What is left of a limit above the reserve."""
    return (1 - RESERVE_SHARE) * limit - RESERVE_BYTES


class Usage(Struct, frozen=True):
    """One server's memory, in bytes. The default is that of a server without a limit."""

    size: int = 0
    """The size of the store without compression. It is the same on all servers at the same entry, so `grown_to` can
    tell from it how much the store has grown since a report."""
    held: float = 0
    """The memory that the store's data takes."""
    budget: float = inf
    margin: float = inf
    """The measured free memory, less the reserve. Below 0, the server is using the reserve and may soon be killed."""
    limit: int = 0
    left: int = 0
    """What the other processes leave of the limit."""

    @property
    def allowed(self) -> float:
        """How much the data may take now, by rules 2, 3 and 5. It is at least 1, because `share` divides by it."""
        return max(min(self.budget, self.held + self.margin), SMALL_SHARE * self.limit, 1)

    @property
    def room(self) -> float:
        """How much more the data may take."""
        return self.allowed - self.held

    @property
    def share(self) -> float:
        """The part of the allowed memory that the data takes. At 1 the store has no room."""
        return self.held / self.allowed

    def exempt(self) -> Usage:
        """This usage with no budget but the margin."""
        return replace(self, budget=self.held + self.margin)

    def grown_to(self, other: Usage) -> Usage:
        """Estimate this usage, which may be seconds old, once its server has applied as much as the other."""
        # The growth in uncompressed bytes is turned into memory by the other server's ratio of compression, if known.
        more = max(0, other.size - self.size) * (other.held / other.size if other.held and other.size else 1)
        return replace(self, size=other.size, held=self.held + more, margin=self.margin - more)


@message("raft.memory")
class MemoryReport(Struct, frozen=True):
    """From a voter to all other servers."""

    usage: Usage
    is_exempt: bool


class MemoryBudget:
    """One server's view of the cluster's memory. Followers keep one too, so that a new leader can decide at once."""

    def __init__(self, *, is_exempt: bool = False) -> None:
        self.is_exempt = is_exempt
        self.usage = Usage()
        """The usage that counts for the cluster: that of the voter with the least room in the best majority."""
        self.is_over = False
        """Whether the store has used up its budget."""
        self._reports: dict[str, tuple[float, Usage]] = {}
        """Each server's latest usage, with the time at which it was reported."""
        self._within_since: tuple[float, int] | None = None
        """When an exempt store came within its budget, and its size then."""
        self._overdraft = 0.0
        """The bytes that have been admitted since the store became full."""
        self._held_when_full = self._leases_when_overdrawn = inf
        """The marks from which `admits` measures growth, or infinity. The first is the least memory that the data has
        taken since the store became full. The second is the least that the leases have taken while the store was
        overdrawn and had no margin."""
        self._allowed_before = self._least_allowed = inf
        """`usage.allowed` just before the store became over, and its lowest value since. `_note_share` needs both."""
        self.paused_until = -inf
        """The leader appends no proposals before this time (rule 7)."""

    def hear(self, now: float, server: str, usage: Usage) -> None:
        """Take a voter's report, which may be this server's own."""
        self._reports[server] = now, usage

    def decide(self, now: float, own: Usage, voters: Collection[str]) -> None:
        """Judge by the voters' recent reports. If fewer than a majority have reported, the last decision stands."""
        self._reports = {server: report for server, report in self._reports.items() if now - report[0] < LASTING_S}
        usages = [usage.grown_to(own) for server, (_, usage) in self._reports.items() if server in voters]
        quorum = len(voters) // 2 + 1
        if len(usages) < quorum:
            return
        # In a rising list, the item at `-quorum` is the best that a whole majority reaches (rule 4). The margin is
        # chosen separately, because the voters may rank differently by margin than by room.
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
        # The data still fits into what it was allowed before, and the allowed memory has clearly risen from its lowest.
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
        # A store that can never be full (rule 5) needs no exemption. This server's own usage is checked too, because
        # just after an upgrade has raised the cluster's level, the other servers' reports still follow the old rules.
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
        """How many bytes of commands may be in the log before their memory is measured.

        Even commands of the most costly kind then fit into the room, unless `WINDOW_BYTES_MIN` applies.
        """
        return max(WINDOW_BYTES_MIN, self.room / _MEMORY_PER_COMMAND_BYTE)

    def pace(self, now: float, size: int) -> None:
        """Count the bytes of a proposal. If memory is tight, this moves `paused_until`, so that the next ones wait."""
        usage = self.usage
        left = usage.left or usage.limit
        if usage.margin < TIGHT_SHARE * left and usage.share >= WARNING_SHARE:
            # `free` includes the part of the reserve that grows with the limit. Beside a large application, that part
            # may be most of what is left, and a burst may use it.
            free = usage.margin + RESERVE_SHARE * usage.limit
            # The rate is in bytes a second, and is never higher than for a server that has the whole limit to itself.
            rate = min(max(PACE_SHARE_PER_S * left, _FREE_SHARE_PER_S * free), PACE_SHARE_PER_S * usage.limit)
            self.paused_until = max(self.paused_until, now - _PACE_SLACK_S) + size / rate

    def admits(self, growth: Growth, lease_bytes: float = inf) -> bool:
        """Whether a full store takes a command with this growth. `lease_bytes` is the memory of all the store's leases.

        `growth.written` is the bytes of all values that the command writes, and `growth.added` is those less the bytes
        that it removes or replaces. The first case that applies decides:

        1. A large write is refused if the server is deep in its reserve.
        2. The store is *overdrawn* if its memory has grown by more than the overdraft since it became full. If it has
           no margin either, it refuses every command that adds data, and a flood of leases.
        3. A command that adds nothing is admitted.
        4. A command that adds data is admitted only if it fits into the overdraft, and only if it `is_work`, which
           means that a job sends it or that all its keys end with a lease.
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
        """Whether a restore may continue, given the memory of the new store that it builds beside the old one.

        The new store may be a little larger than the budget, the old store or a small store (rule 5), whichever is the
        largest. Unless the new store is small, there must also be a margin left.
        """
        usage = self.usage
        most = inf if self.is_exempt else RESTORE_SHARE * max(usage.budget, usage.held, SMALL_SHARE * usage.limit)
        return result_bytes <= most and (usage.margin > 0 or result_bytes < SMALL_SHARE * usage.limit)
