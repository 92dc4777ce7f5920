"""Keeps the reads and watches that Raft cannot answer yet.

A linearizable read waits until the core has confirmed which index the answer must include. A stale read waits only
while a starting server loads its state. The watches here are not clients' watches of keys. Each is a long poll from the
`Node` that runs this server, and waits until the leader changes or further entries are applied.

A query is a pair of the gateway's key for the request, and the query's bytes. A batch of linearizable queries gets a
token, which the core returns together with the index. The applier (apply/applier.py) then answers them once that index
is applied. A request for a snapshot waits for an index in the same way.

`LocalReads` is not used in this file. It is the interface through which the Raft actor takes reads from clients on the
same machine, without a detour through the gateway.
"""

from collections.abc import Sized
from math import inf
from typing import Final, Protocol

from actors.raft.apply.applier import Answer, Applier, Query
from actors.raft.apply_loop import TIMER_SLACK_S
from actors.raft.core.core import RaftCore
from actors.raft.core.journal import FRESH_ANCHOR_INDEX
from actors.raft.core.messages import AppliedUpTo, AwaitChange, RaftContinue, Read
from actors.raft.parts import RaftParts
from actors.raft.store.restoring import NOT_RESTORED
from actors.raft.turn import NEWS_S, answer_local
from actors.runtime.actor import Sender
from transport.protocol import LOCAL, STALE, LimitedRequest, Request

HELD_BYTES_MAX: Final = 16 << 20
_QUERY_BYTES: Final = 200
"""About what a held query takes beside its own bytes."""


class LocalReads(Protocol):
    """Admits and answers the reads that the local socket puts straight into Raft's mailbox."""

    @property
    def open(self) -> Sized:
        """The reads that have no answer yet."""

    def take(self, msg: Request | LimitedRequest, sender: Sender, *, is_leader: bool) -> Read | None:
        """Return the query that Raft has to answer, or None if the request was refused or passed on."""

    def answer(self, answers: list[Answer], applied: int) -> list[Answer]:
        """Send the answers that belong to local reads, and return the other answers."""


class Loading:
    """Holds the stale reads while a starting server loads its state, so that they do not miss existing keys.

    The commit index on disk is only a hint, and may not cover the last entries. A leader soon supplies the true index.
    But stale reads must work without a leader, so after `patience_s` the server settles for the hint.
    """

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
            return has_caught_up or (is_late and state.leader is None)
        if applied >= self._last_index:
            return True
        # A server that is halted at an entry which it cannot apply has at least its snapshot.
        due = state.journal.anchor_index if self._core.is_halted and is_late else state.engine.commit
        return max(applied, FRESH_ANCHOR_INDEX) >= due and (has_caught_up or is_late)


class PendingReads:
    """The waiting reads of one incarnation of the Raft actor."""

    def __init__(self, parts: RaftParts) -> None:
        self._context, self._core, self._applier = parts.context, parts.core, parts.applier
        self._restoring, self._comparison, self._snapshots = parts.restoring, parts.comparison, parts.snapshots
        self.loading: Loading | None = Loading(parts.core, parts.applier, parts.context.now())
        """Holds the stale reads during the start. The Raft actor sets it to None when the state is loaded."""
        # Stale reads wait for a leader for `patience_s` at most. Without a leader no message may come, so this timer
        # brings the turn in which that wait ends.
        parts.context.after(self.loading.patience_s + TIMER_SLACK_S, RaftContinue())
        self._reads: dict[int, list[Query]] = {}
        """Linearizable queries that wait for an index, by the token that the core knows them by."""
        self._snapshot_askers: dict[int, Sender] = {}
        """The callers that have asked for a snapshot, also by token."""
        self._read_token = 0
        self.watches: list[tuple[Sender, float, float]] = []
        """Each watch's sender, the applied index that it has seen, and its deadline. The index is infinity for a watch
        that waits only for a change of leader."""

    def begin(self, read: Read) -> None:
        """Answer the queries that this server can answer alone, and ask the core for an index for the others."""
        if self.loading:
            read = self.loading.hold(read)  # This keeps the stale queries, and returns the others.
        # `is_over` is a cached answer, which spares every later read the call.
        if not self._restoring.is_over and self._restoring.refuses_clients():
            for key, _, consistency in read.batch:
                # The founders have yet to restore their backup. With "no_leader" the gateway keeps the read and tries
                # again. A read with the consistency LOCAL must not wait, so it gets "diverged", the code for a copy
                # that may not be read.
                self._applier.refuse([key], "diverged" if consistency == LOCAL else "no_leader", NOT_RESTORED.encode())
            return
        core = self._core
        core.state.now = self._context.now()
        differs = core.state.self_id in self._comparison.differences
        if linearizable := answer_local(read, core, self._applier, differs=differs):
            self._read_token += 1
            self._reads[self._read_token] = linearizable
            core.read(self._context.now(), self._read_token)

    def begin_snapshot(self, sender: Sender) -> None:
        """Ask the core for an index, because a requested snapshot must include every acknowledged write."""
        self._read_token += 1
        self._snapshot_askers[self._read_token] = sender
        self._core.read(self._context.now(), self._read_token)

    def take_indexes(self) -> None:
        """Pass on the reads for which the core has an index, and refuse the reads for which it found no leader."""
        for index, tokens in self._core.take_reads():
            for token in tokens:
                if token in self._snapshot_askers:
                    self._snapshots.make_for(self._snapshot_askers.pop(token), index)
                    continue
                for query in self._reads.pop(token):
                    self._applier.read_at(index, query)
        for token in self._core.take_failed_reads():
            if token in self._snapshot_askers:
                self._snapshots.make_for(self._snapshot_askers.pop(token), None)
                continue
            self._applier.refuse([key for key, _ in self._reads.pop(token)], "no_leader")

    def watch(self, msg: AwaitChange, sender: Sender) -> None:
        """Keep a watch until `wake` answers it or its time runs out."""
        now = self._context.now()
        self.watches.append((sender, inf if msg.applied is None else msg.applied, now + msg.wait_s))
        if msg.applied is not None:
            # A leader may delay entries to followers that the quorum does not need. This asks it not to delay this
            # server's entries for long, because somebody is waiting to see them.
            self._core.state.news_wanted_until = now + NEWS_S

    def wake(self, *, everybody: bool) -> None:
        """Answer the watches that have not seen the latest applied entry. `everybody` means that the leader changed."""
        now, applied = self._context.now(), self._applier.applied
        watches, self.watches = self.watches, []
        for sender, seen, deadline in watches:
            if now >= deadline:
                continue  # The sender's ask has timed out, so it needs no answer.
            if everybody or applied > seen:
                self._context.reply(sender, AppliedUpTo(applied))
            else:
                self.watches.append((sender, seen, deadline))
