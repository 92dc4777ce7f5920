"""The follower's side of log replication (Raft §5.3), which handles a leader's appends and heartbeats.

This module compares the logs, and puts only new or conflicting entries into the journal. The engine gets no entries,
because it would truncate even matching and applied ones. After a mismatch, it would also step back by only one entry
per round trip (docs/internals/raft.md, rows 1 and 5).

1. The follower skips the entries that it already has. If no entry is new, it writes nothing, and acknowledges only as
   far as the append reaches.
2. The log is truncated only if the leader has a different entry at the same index, and never at or below the commit
   index. A leader whose log differs there has broken Raft's rules. It gets no answer, because any answer would make it
   ask again at once. In Raft, entries with the same index and term are equal. But servers whose data directories were
   replaced with older copies can lead a term a second time, so the follower compares the bytes too.
3. The commit index follows the leader's, but only as far as the follower has compared its log with this term's leader.
   If the news of a commit overtakes the entries, the follower remembers the news until they arrive.
4. The answer to a mismatch has two indexes. The *hint* says after which entry the leader should try next. It skips the
   whole conflicting term, but no committed entry. The `end` is the last index up to which the logs can still be equal,
   and shows the leader whether acknowledged entries were lost. For example, if entry 9 differs and its term here began
   at entry 6, the hint is 5 and the end is 8.
5. The follower accepts nothing more from a leader that would replace committed entries, because it may hold the last
   copy of an acknowledged write (`Divergence` in state.py).
6. The follower accepts nothing from a log whose level it does not know, because it would apply the entries differently
   from the other servers (storage/levels.py).
7. The log does not grow while this server pauses for lack of memory (actors/raft/memory/flow_control.py).

`state.verified_index` is how far the log has been compared with this term's leader (rule 3). `state.divergence.leaders`
are the leaders that have contradicted committed entries (rule 5). `outbox.promise` sends a message only after the log
is on disk, while `outbox.send` does not wait for the log. An entry is a tuple (bytes, index, term).
"""

from math import inf

from actors.raft.core.clocks import ClusterClock
from actors.raft.core.messages import Append, AppendReply, ClockAnswer, Heartbeat, HeartbeatReply, SnapshotChunk
from actors.raft.core.state import RaftState
from storage.disk.log_table import Entry
from storage.levels import SERVED_LEVEL
from transport.telemetry.logs import logger

_log = logger("quorate.raft")


class Follower:
    """Takes what the leader of the current term sends; the core has compared terms."""

    def __init__(self, state: RaftState, clocks: ClusterClock) -> None:
        self._state = state
        self._clocks = clocks
        self.is_paused = False
        """Whether this server takes no new entries for lack of memory (rule 7). The Raft actor sets it."""
        self.room_bytes = inf
        """How many more bytes of entries this server takes until the Raft actor measures its memory and resets this.
        One append may take it below 0, so that an entry of any size can get in."""
        self._foreign_level = 0
        """The last level for which a refusal has been logged."""
        self._said_loading = False
        """Whether the last reply has told the leader that this server is loading its state."""
        self._heard_commit = 0, 0
        """The highest (term, commit index) that a leader has named. The index may be beyond this log (rule 3)."""

    def hear_commit(self, index: int) -> None:
        """This term's leader says that everything up to ``index`` is committed (rule 3)."""
        state = self._state
        heard = state.engine.term, index
        if heard > self._heard_commit:
            self._heard_commit = heard
        if self._heard_commit[1] > state.engine.commit:
            state.engine.learn_commit(min(self._heard_commit[1], state.verified_index))

    def want_commits(self, until: float) -> None:
        """Ask the leader to send entries and commits without delay until then, because clients read locally here.

        The first request is sent at once, and the replies to heartbeats repeat it (leader.py, `_tell_commit`).
        """
        state = self._state
        is_new = state.commits_wanted_until <= state.now
        state.commits_wanted_until = until
        if is_new:
            self.report()

    def loaded(self) -> None:
        """End the loading of the state. A leader that was told of it is told at once that it may now hand over."""
        self._state.loads_until = 0
        if self._said_loading:
            self.report()

    def report(self, *, link_broke: bool = False) -> None:
        """Send the leader this server's condition now, without waiting for a heartbeat to answer."""
        state = self._state
        if state.leader is not None and not state.engine.is_leader and state.leader not in state.divergence.leaders:
            self._answer_round(state.leader, 0, link_broke=link_broke)

    def serves_at(self, leader: str, level: int) -> bool:
        """Note the leader's level, and return whether this release can take entries of it (rule 6). Log once if not."""
        state = self._state
        state.leaders_level = level
        if SERVED_LEVEL <= level <= state.known_level:
            return True
        if level != self._foreign_level:
            self._foreign_level = level
            _log.error("%s", state.why_no_entries(leader))
        return False

    def on_append(self, leader: str, append: Append) -> None:
        """Compare an append with the log, add the new entries, and acknowledge them once they are on disk."""
        state = self._state
        if leader in state.divergence.leaders:
            return
        if not _is_contiguous(append):
            _log.warning("dropped an append from %s, because its indexes or terms are out of order", leader)
            return
        end = append.prev_index + len(append.entries)
        # Rule 7. We drop the append without an answer, because a refusal would make the leader send it again at once.
        if (self.is_paused or self.room_bytes < 0) and end > state.journal.last_index:
            return
        if not state.journal.agrees(append.prev_index, append.prev_term, append.prev_crc):
            self._refuse(leader, append)
            return
        new = self._new_entries(append.entries)
        if new and not self._take(leader, append, new):
            return
        for data, _, _ in new:
            self.room_bytes -= len(data)
        state.verified_index = max(state.verified_index, end)
        if state.divergence.why and state.verified_index >= state.engine.commit:
            # This leader has everything that is committed here, so this server may answer reads again.
            state.divergence.end()
        self.hear_commit(append.commit)
        state.outbox.promise(leader, AppendReply(state.engine.term, append.sequence, True, end))

    def on_heartbeat(self, leader: str, heartbeat: Heartbeat) -> None:
        """Learn the leader's commit index (rule 3) and how far it has applied the log, and answer if asked."""
        state = self._state
        state.commit_stalled_s, state.unfit_peers = heartbeat.stalled_s, heartbeat.unfit
        if leader in state.divergence.leaders:
            return
        self.hear_commit(heartbeat.commit)
        # Other followers may have committed `ahead` further entries, and the age of a stale read has to count those.
        state.freshness.heard(state.now, heartbeat.commit + heartbeat.ahead)
        state.leader_applied = heartbeat.commit - heartbeat.unapplied
        if heartbeat.wants_reply:
            self._answer_round(
                leader, heartbeat.round, self._clocks.answer(heartbeat.clock) if heartbeat.clock else None
            )

    def _answer_round(
        self, leader: str, round_: int, clock: ClockAnswer | None = None, *, link_broke: bool = False
    ) -> None:
        """Answer a round of heartbeats with this server's condition. Round 0 is a report that nobody has asked for."""
        state = self._state
        self._said_loading = state.loads_until > 0
        verified = state.verified_index
        reply = HeartbeatReply(
            state.engine.term,
            round_,
            verified,
            state.offered_level,
            wants_news=state.now < state.news_wanted_until,
            wants_commits=state.now < state.commits_wanted_until,
            clock=clock,
            is_loading=self._said_loading,
            unapplied=max(0, verified - state.freshness.applied_index),
            is_paused=self.is_paused,
            link_broke=link_broke,
        )
        state.outbox.send(leader, reply)

    def takes_snapshot(self, leader: str, chunk: SnapshotChunk) -> bool:
        """Whether a leader's snapshot may be accepted (rule 5).

        It contradicts this log if its last entry is committed here with another term. Nothing else can be checked.
        """
        state = self._state
        if leader in state.divergence.leaders:
            return False
        if chunk.index <= state.engine.commit and not state.journal.agrees(chunk.index, chunk.snapshot_term):
            self._diverge(leader, chunk.term, chunk.index)
            return False
        return True

    def _new_entries(self, entries: list[Entry]) -> list[Entry]:
        journal = self._state.journal
        for position, entry in enumerate(entries):
            if entry[1] > journal.last_index or not journal.contains(entry):
                return entries[position:]
        return []

    def _take(self, leader: str, append: Append, new: list[Entry]) -> bool:
        """Put new entries into the log; returns False if that would replace committed ones."""
        state = self._state
        first = new[0][1]
        if first <= state.engine.commit:
            self._diverge(leader, append.term, first)
            return False
        is_reconfigured = False
        if first <= state.journal.last_index:
            state.journal.truncate_from(first)
            is_reconfigured = state.configurations.truncate_from(first)
        state.journal.append(new)
        if state.configurations.append(new) or is_reconfigured:
            state.reconfigured()
        return True

    def _refuse(self, leader: str, append: Append) -> None:
        """Reject an append, with a conflict hint for the leader (rule 4)."""
        state, at = self._state, append.prev_index
        if at <= state.engine.commit:
            self._diverge(leader, append.term, at)
            return
        # If this log is merely too short, the leader can go on from its end. Otherwise the entry at `at` differs, and
        # the hint skips all entries of its term.
        hint = end = state.journal.last_index
        if at <= end:
            hint = max(state.journal.first_index_of_term(at) - 1, state.engine.commit)
            end = at - 1
        state.outbox.promise(leader, AppendReply(state.engine.term, append.sequence, False, hint, end))

    def _diverge(self, leader: str, term: int, index: int) -> None:
        """Record that the leader's log contradicts the committed entry at `index` (rule 5), and tell the operator."""
        state = self._state
        name = state.configuration.name_of(leader)
        state.divergence.begin(
            leader,
            f"{name}, which leads term {term}, asks to replace committed entry {index}: this server's data directory, "
            "or that of others, was put back from an older copy. It answers no reads from its store: start it as a new "
            "server, with --peer and an empty --data-dir",
        )
        _log.critical("%s", state.divergence.why)


def _is_contiguous(append: Append) -> bool:
    """Whether the indexes are consecutive, and the terms neither decrease nor exceed the leader's."""
    expected = append.prev_index
    term = append.prev_term
    for _, index, entry_term in append.entries:
        expected += 1
        if index != expected or not term <= entry_term <= append.term:
            return False
        term = entry_term
    return append.prev_index >= 0
