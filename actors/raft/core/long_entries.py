"""Entries that take so long to apply that a server seems dead meanwhile.

A command is one transaction, so a server cannot interrupt it to send or answer a heartbeat. Rules:

1. The leader tells every follower of the commit of a large entry before it applies that entry (leader.py). All servers
   are then busy at the same time, and each one measures how long the entry takes.
2. A server does not count the time in which it applied a long entry as another server's silence.
3. Another server may be slower. Until it reports that it has applied a long entry, it may be silent for ``SLOWER``
   times as long as the entry took here, in addition to the usual timeout.
4. A leader whose port has refused a connection gets no extra time.

An entry counts as large from `LARGE_BYTES` on, and as a *long entry* if `SLOWER` times the time that it took to apply
reaches the shortest election timeout. These rules only postpone elections, so safety does not depend on them.
"""

from collections import deque
from typing import Final, NamedTuple

SLOWER: Final = 3
LARGE_BYTES: Final = 16 * 1024
"""The leader cannot know beforehand how long an entry takes, so it goes by the size. A smaller entry changes a few
hundred rows at most. Telling the followers of every commit would add a message for each of them to every lone write."""
_KEPT: Final = 64
"""How many long entries are remembered."""


class _LongEntry(NamedTuple):
    log_index: int
    ended_at: float
    took_s: float


class LongEntries:
    """The latest entries that took this server long to apply."""

    def __init__(self) -> None:
        self.latest: deque[_LongEntry] = deque(maxlen=_KEPT)
        """The newest entry comes first."""

    def add(self, now: float, index: int, took_s: float) -> None:
        """Record a long entry that has just been applied."""
        self.latest.appendleft(_LongEntry(index, now, took_s))

    def busy_s(self, since: float) -> float:
        """How much time this server has spent on long entries since that moment (rule 2)."""
        busy_s = 0.0
        for entry in self.latest:
            if entry.ended_at <= since:
                break
            busy_s += entry.took_s
        return busy_s

    def allowance_s(self, applied: int) -> float:
        """The extra time for a server that has reported that it has applied the log up to this index (rule 3)."""
        longest_s = 0.0
        for entry in self.latest:
            if entry.log_index <= applied:
                break
            longest_s = max(longest_s, entry.took_s)
        return SLOWER * longest_s
