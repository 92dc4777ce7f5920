"""Makes stale reads wait while a starting server loads its state, so that they do not miss existing keys.

The commit index on disk is only a hint, and may not cover the last entries. A leader soon supplies the true index. But
stale reads must work without a leader, so after two election timeouts the server settles for the hint.

A *stale* read is answered from this server's own copy, without asking a leader. The Raft actor passes its reads through
`hold`, and answers those in `held` once `is_over` says so. The log's *anchor* is the index just before its first entry,
which is `FRESH_ANCHOR_INDEX` in a new log. The entries up to the anchor are in the snapshot.
"""

from math import inf
from typing import Final

from actors.raft.apply.applier import Applier
from actors.raft.core.core import RaftCore
from actors.raft.core.journal import FRESH_ANCHOR_INDEX
from actors.raft.core.messages import Read
from transport.protocol import STALE

HELD_BYTES_MAX: Final = 16 << 20
_QUERY_BYTES: Final = 200
"""About what a held query takes beside its own bytes."""


class Loading:
    """Holds the stale reads during one start of the Raft actor. `patience_s` is how long it waits for a leader."""

    def __init__(self, core: RaftCore, applier: Applier, now: float) -> None:
        self._core = core
        self._applier = applier
        self._last_index = core.state.journal.last_index
        """The end of the log at the start. Once that is applied, the server has everything that was on its disk."""
        self.patience_s = 2 * core.state.timing.election_max_s
        self._patient_until = now + self.patience_s
        self.held = Read([])
        self._held_bytes = 0

    def hold(self, read: Read) -> Read:
        """Keep the stale queries, or refuse them if too many are held.

        Return the other queries. They need no holding, because they wait anyway until the log is applied far enough.
        """
        for key, query, consistency in read.batch:
            if consistency == STALE and self._held_bytes >= HELD_BYTES_MAX:
                self._applier.refuse([key], "overloaded")
            elif consistency == STALE:
                self.held.batch.append((key, query, consistency))
                self._held_bytes += _QUERY_BYTES + len(query)
        return Read([query for query in read.batch if query[2] != STALE])

    def is_over(self, now: float) -> bool:
        """Whether the state is loaded, or will get no further soon."""
        state, applied = self._core.state, self._applier.applied
        # This server doubts its own copy, so the reads will be refused, and waiting would not help.
        if state.why_no_reads:
            return True
        # `fresh_at` is set once this server has applied everything that a leader has called committed.
        has_caught_up, is_late = state.freshness.fresh_at > -inf, now >= self._patient_until
        if self._last_index <= FRESH_ANCHOR_INDEX:
            # A new server loads its state from the leader.
            return has_caught_up or (is_late and state.leader is None)
        if applied >= self._last_index:
            return True
        # A server that is halted at an entry which it cannot apply has at least its snapshot.
        due = state.journal.anchor_index if self._core.is_halted and is_late else state.engine.commit
        return max(applied, FRESH_ANCHOR_INDEX) >= due and (has_caught_up or is_late)
