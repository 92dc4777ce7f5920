"""Defines the steps of a turn, which the Raft actor and the simulator's servers take after each batch of messages.

`Turn`, at the end, has those steps. The rest of the file is further logic that the actor and the simulator share:
`LogClock` keeps the log's time, `Suspensions` notices when the machine has slept, `expect_forwarded` lets a follower
answer the writes that it has forwarded, and `answer_local` decides which reads a server can answer alone. There are
four kinds of read:

- A *linearizable* read needs an index from the leader (core/reads.py).
- An *attested* read is as safe, but the client confirms the leader itself, by asking a majority for their terms.
- A *local* read comes from a replicated call, whose commit later checks that it was current.
- A *stale* read takes whatever this server has.

The *applier* (apply/applier.py) owns the state machine, and collects each answer under the *key* by which the gateway
knows the request.

There are four reasons to doubt a server's copy of the state:

- It *differs* if a comparison of the replicas has found it unlike the others.
- It is in *quarantine* once a majority has outvoted it, or if it is damaged.
- In a *dispute*, the copies differ and no majority can say which is right.
- In a *divergence*, the leader's log contradicts what is committed here, as when a data directory was put back.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Final

from attrs import define

from actors.raft.apply.applier import Applier, Query
from actors.raft.core.core import RaftCore
from actors.raft.core.entries import encode_commands, time_of
from actors.raft.core.journal import FRESH_ANCHOR_INDEX
from actors.raft.core.messages import ExpectForwarded, Read, SnapshotChunk
from actors.raft.wall_clock import WallClock
from storage.disk.raft_messages import RaftWrite
from transport.protocol import ATTESTED, LINEARIZABLE, LOCAL, Attestation, encode_attestation

NEWS_S: Final = 2.0
"""How long after a read or watch a server counts as having readers, so that the leader sends it new entries soon. Open
watches renew this before it runs out."""
NOT_LOCAL: Final = b"this server's copy is behind or in doubt, and serves no local read: ask the leader"


def answer_local(read: Read, core: RaftCore, applier: Applier, *, differs: bool = False) -> list[Query]:
    """Answer the queries that this server can answer alone, and return the linearizable queries, which need an index.

    `differs` says whether a comparison has found that this server's state differs from that of the other servers.
    """
    linearizable: list[Query] = []
    for key, query, consistency in read.batch:
        if consistency == ATTESTED:
            _attest((key, query), core, applier)
            continue  # A follower only tells its term, so this client does not count as one of its readers.
        # This server has readers, so the leader should not delay its entries for long.
        core.state.news_wanted_until = core.state.now + NEWS_S
        if core.state.quarantine.why:
            applier.refuse([key], "diverged", core.state.quarantine.why.encode())
        elif consistency == LINEARIZABLE:
            # This copy may be the wrong one. The refusal makes the gateway send the read to the leader.
            if (differs or core.state.dispute) and not core.state.engine.is_leader:
                applier.refuse([key], "no_leader")
            else:
                linearizable.append((key, query))
        elif consistency == LOCAL:
            if differs or not core.reads.may_be_local:
                applier.refuse([key], "diverged", NOT_LOCAL)
            else:
                # Local reads want the very latest state, so the leader is also asked to announce each commit at once.
                core.follower.want_commits(core.state.now + NEWS_S)
                applier.read_at(core.state.engine.commit, (key, query))
        elif core.state.divergence.why:  # Only stale reads get this far.
            applier.refuse([key], "diverged", core.state.divergence.why.encode())
        else:
            applier.read_now((key, query))
    return linearizable


def expect_forwarded(expect: ExpectForwarded, core: RaftCore, applier: Applier, *, differs: bool = False) -> None:
    """Have a follower answer the commands that its gateway has forwarded, as soon as it applies them.

    That may be sooner than the leader's answer arrives. A follower whose copy is behind or in doubt leaves it to the
    leader.
    """
    if not differs and core.reads.may_be_local:
        core.follower.want_commits(core.state.now + NEWS_S)
        applier.expect_forwarded(expect)


def _attest(query: Query, core: RaftCore, applier: Applier) -> None:
    """Answer an attested read with this server's term. A leader adds its voters and the result of the query."""
    # A leader answers only if it has committed an entry of its term, and if the cluster may serve.
    if core.leader.is_established and not core.state.is_closed:
        # `floor` is the highest index that any server may have committed, so it covers every acknowledged write. The
        # client confirms the leader, so the read needs no round of heartbeats.
        core.reads.without_round(core.leader.announcements.floor(), partial(_attest_at, query, core, applier))
    else:
        _attest_at(query, core, applier, -1)


def _attest_at(query: Query, core: RaftCore, applier: Applier, index: int) -> None:
    """Answer an attested read at this index. With -1, the answer has only this server's id and term."""
    state = core.state
    if index >= 0:
        attestation = Attestation(state.self_id, state.engine.term, sorted(state.configuration.voters))
        applier.read_at(index, query, encode_attestation(attestation))
    else:
        applier.say(query[0], encode_attestation(Attestation(state.self_id, state.engine.term, [])))


NOTICED_S: Final = 0.01
"""A smaller difference between the two clocks does not count as a sleep."""


class Suspensions:
    """Records when this machine was suspended, because the core's clock stood still while other servers kept writing.

    A message that was sent before a sleep may be read after it, and would make an outdated server look up to date. So a
    sleep adds to the age of the state until the server is found up to date at least ``doubt_s`` after it woke up. The
    clock ``now`` stops during a sleep, while ``boot_now`` keeps running.
    """

    def __init__(self, now: Callable[[], float], boot_now: Callable[[], float], doubt_s: float) -> None:
        self._now = now
        self._boot_now = boot_now
        self._doubt_s = doubt_s
        self._slept_s = boot_now() - now()
        """How long the machine had slept in total at the last look, which is the difference between the two clocks."""
        self._sleeps: list[tuple[float, float]] = []
        """When each sleep ended, and how long it lasted."""

    def look(self) -> None:
        """Check whether the machine has slept. Call this more often than every ``doubt_s``."""
        # `boot_now` is read first, so that a delay between the two readings cannot look like a sleep.
        slept_s = self._boot_now() - self._now()
        if slept_s > self._slept_s + NOTICED_S:
            self._sleeps.append((self._now(), slept_s - self._slept_s))
            self._slept_s = slept_s

    def since(self, fresh_at: float) -> float:
        """How long this machine has slept since this server was up to date, at ``fresh_at``."""
        if not self._sleeps:
            return 0.0
        return sum([slept_s for woke_at, slept_s in self._sleeps if fresh_at < woke_at + self._doubt_s])


STAMP_S: Final = 1.0
"""While a deadline is pending, the leader logs the time at least this often, because a restart forgets later time."""
STALLED_S: Final = 0.25
"""A leader that has waited this long for a commit counts as unable to commit. This is less than the shortest lease has
left when it is renewed, and more than a commit takes on a sound disk and across an ocean."""


class LogClock:
    """Keeps the log's time, by which leases and claims end.

    An entry's time is the log's time when its leader took over, plus the monotonic time that has passed since. So the
    log's time never goes back, no two clocks are ever compared, and every server that applies an entry reads the
    same time. The time stands still while no lease can be renewed, which can only make a lease last longer:

    1. While nobody leads.
    2. From ``STALLED_S`` after the leader began to wait for a commit, until the next commit.
    3. From ``STALLED_S`` after the leader has missed a heartbeat until its next turn, as when a disk blocks the loop.

    In a quiet cluster, the last entry is older than the change of leader. So a follower counts how long it has heard
    from a leader since its last entry arrived, and adds that time if it takes over. No lease ends early, because that
    time has really passed since the entry was made. The follower stops counting when that entry's commit or the next
    entry is overdue, because the leader may then be unable to commit.

    In this class, a *deadline* is the end of a lease or a claim. Each entry also carries the time of day, which comes
    from `wall_clock` and has no bearing on the log's time.
    """

    def __init__(self, core: RaftCore, applier: Applier, wall_clock: WallClock | None = None) -> None:
        self._core = core
        self._applier = applier
        self._wall_clock = wall_clock
        self._term = -1
        """The term in which this server last led. In a new term, `_now_ms` starts the count afresh."""
        self._base_ms = 0
        self._since = 0.0
        """When the log's time was ``_base_ms``, plus the length of the pauses since then."""
        self._looked_at = 0.0
        """When `_leave_out_pauses` last ran."""
        self._commit = 0
        """The commit index at ``_looked_at``."""
        self._stalls_at = inf
        """When the time stops unless something is committed; infinity while no entry waits."""
        self._turn_due_at = inf
        """When the time stops unless the leader has a turn. This is infinity while no deadline is pending."""
        self._stamped_at = -inf
        """When this leader last wrote the time into an entry."""
        self._tail = 0, 0
        """The index and term of a follower's last entry."""
        self._led_s = 0.0
        """For how long this follower has heard from a leader since that entry came."""
        self._counted_to = 0.0
        """The moment up to which `_led_s` has been counted."""

    @property
    def is_known(self) -> bool:
        """Whether the log's time is known. It is unknown while the snapshot that holds it is being restored."""
        # The anchor is the index that the log's entries follow. Unless the log is new, a snapshot holds all before it.
        anchor = self._core.state.journal.anchor_index
        return anchor == FRESH_ANCHOR_INDEX or self._applier.applied >= anchor

    def awaits_clocks(self) -> bool:
        """Whether a leader's commands have to wait until it is sure of the wall time."""
        return self._wall_clock is not None and not self._wall_clock.is_sure()

    def entry(self, now: float, commands: Sequence[bytes]) -> bytes:
        """An entry with these commands, for a leader that appends it now."""
        now_ms = self._now_ms(now)
        self._stamped_at = now
        if self._stalls_at == inf:
            self._stalls_at = now + STALLED_S
        wall_ms = 0 if self._wall_clock is None else self._wall_clock.stamp(now)
        return encode_commands(commands, now_ms, wall_ms)

    def next_deadline(self, now: float, end_ms: float, not_before: float) -> float:
        """Return when a leader has to write the time into the log, or infinity while the time stands still.

        Call this in each turn while a deadline is pending at `end_ms` of the log's time. The entry that ends it waits
        until `not_before`. But an entry that only records the time is due every `STAMP_S` in any case.
        """
        # `_now_ms` updates `_stalls_at`, so it has to be called before the check below.
        end_at = max(now + (end_ms - self._now_ms(now)) / 1000, not_before)
        if now >= self._stalls_at:
            return inf
        stamp_at = max(now, self._stamped_at + STAMP_S)
        return min(end_at, stamp_at)

    def follow(self, now: float) -> None:
        """Count how long a follower has heard from its leader. Call this in each turn while a deadline is pending."""
        state = self._core.state
        tail = state.journal.last_index, state.journal.last_term
        if tail != self._tail:
            self._tail, self._led_s, self._counted_to = tail, 0.0, now
        elif state.leader_heard_at > self._counted_to:
            gap_s = state.leader_heard_at - self._counted_to
            # In a longer silence there may have been no leader.
            if gap_s < state.timing.election_min_s:
                is_committed = state.engine.commit >= state.journal.last_index
                # A working leader commits an entry within STALLED_S, and appends the next one within STAMP_S.
                self._led_s = min(self._led_s + gap_s, STAMP_S if is_committed else STALLED_S)
            self._counted_to = state.leader_heard_at

    def _led_ms(self) -> int:
        """Return the time that this leader counted as a follower after the last entry of the earlier leaders."""
        state, (index, term) = self._core.state, self._tail
        # The count is valid only if the entry from which it began is directly followed by this leader's first entry.
        is_last = state.journal.term_at(index) == term and state.journal.term_at(index + 1) == state.engine.term
        return int(self._led_s * 1000) if is_last else 0

    def _now_ms(self, now: float) -> int:
        """The log's time at the leader."""
        term = self._core.state.engine.term
        if term != self._term:  # This leader has just taken over.
            self._term = term
            self._base_ms = self._last_ms() + self._led_ms()
            self._since = self._looked_at = now
            self._stamped_at = -inf
            self._stalls_at = self._turn_due_at = inf
        self._leave_out_pauses(now)
        now_ms = self._base_ms + int((now - self._since) * 1000)
        if now_ms < self._applier.time_ms:  # A restored backup has brought a later time along.
            now_ms = self._applier.time_ms
            self._base_ms, self._since = now_ms, now
        return now_ms

    def _leave_out_pauses(self, now: float) -> None:
        """Subtract the time since the last call during which this leader could not commit (rules 2 and 3)."""
        core, state = self._core, self._core.state
        commit, is_timed = state.engine.commit, self._applier.next_end_ms is not None
        has_committed, self._commit = commit != self._commit, commit
        if is_timed and now > self._turn_due_at:  # rule 3
            self._pause(min(self._turn_due_at, self._stalls_at), now)
        elif now > self._stalls_at:  # rule 2
            self._pause(self._stalls_at, core.committed_at if has_committed else now)
        # The wait for a commit ends when all is committed. It begins anew at each commit, or when entries begin to
        # wait.
        if commit >= state.journal.last_index:
            self._stalls_at = inf
        elif has_committed or self._stalls_at == inf:
            self._stalls_at = now + STALLED_S
        self._looked_at = now
        self._turn_due_at = now + state.timing.heartbeat_s + STALLED_S if is_timed else inf

    def _pause(self, began: float, ended: float) -> None:
        """Take a stretch of time out of the log's time, except for what an earlier call has taken out already."""
        self._since += max(0.0, ended - max(began, self._looked_at))

    def _last_ms(self) -> int:
        """The time of the last entry that has one."""
        journal = self._core.state.journal
        for data, _, _ in reversed(journal.entries(journal.anchor_index + 1, journal.last_index)):
            time_ms = time_of(data)
            if time_ms is not None:
                return max(time_ms, self._applier.time_ms)
        return self._applier.time_ms


@define
class Turn:
    """The steps that a server takes after each batch of messages. Only ``propose`` and ``answer`` run in every turn.

    ``propose`` appends the commands of clients to the log, and ``write`` stores the log. ``send`` and ``chunks`` send
    messages and chunks of snapshots, each paired with a server id. ``hold`` keeps the snapshots on disk while they are
    being sent. ``apply`` applies some of the committed entries, and ``answer`` answers the clients.

    Writes to the disk are numbered. The journal's ``issued_sequence`` is the last write that was handed to the disk,
    and ``written_sequence`` is the last that has finished. A message that promises something, such as a vote, waits in
    the outbox for its write, and ``outbox.waits_for`` is the earliest write that a message waits for.
    """

    core: RaftCore
    propose: Callable[[], None]
    send: Callable[[list[tuple[str, object]]], None]
    hold: Callable[[], None]
    write: Callable[[RaftWrite], None]
    chunks: Callable[[list[tuple[str, SnapshotChunk]]], None]
    apply: Callable[[], None]
    answer: Callable[[], None]
    holds: bool = True
    """Whether ``hold`` must run even without a transfer, to release the snapshots of transfers that have ended."""
    applies_later: bool = False
    """Whether the last turn has put off applying entries."""

    def take(self) -> None:
        """Take a turn."""
        core, state = self.core, self.core.state
        self.propose()
        if state.engine.is_leader or core.reads.are_waiting:
            core.flush()  # This queues the leader's appends, and the requests that confirm the waiting reads.
        # These messages wait for no write any more, so they leave before this turn's write.
        if state.outbox.waits_for <= state.journal.written_sequence:
            self.send(core.take_messages())
        # The write may replace a snapshot that is being sent, so that snapshot is held before the write. The write may
        # also save the snapshot that is sent next, so chunks are read after it.
        sends_snapshots = self.holds or bool(core.sender.outgoing)
        if sends_snapshots:
            self.hold()
        write = self._next_write() if state.journal.is_write_due else None
        if write is not None:
            self.write(write)
        if sends_snapshots:
            self.holds = bool(core.sender.outgoing)
            self.chunks(core.take_chunks())
        # A follower that has begun a write applies in the next turn, because applying now would delay the write for
        # which its leader is waiting. But it never puts applying off twice in a row.
        self.applies_later = write is not None and not state.engine.is_leader and not self.applies_later
        has_entries = core.applied_index < state.engine.commit and not state.quarantine.why
        # `core.restore` is a snapshot that has to be loaded first, which `apply` begins too.
        if not self.applies_later and (has_entries or core.restore is not None):
            self.apply()
            # Reads were waiting for these entries, so they get their index now, and followers are told in this turn.
            if core.reads.is_held:
                core.reads.flush()
                if state.outbox.waits_for <= state.journal.written_sequence:
                    self.send(core.take_messages())
        self.answer()

    def _next_write(self) -> RaftWrite | None:
        """Return the next write, or None while one is in progress. Each write costs a sync, so changes share the next.

        Only a write with a snapshot or its chunks cannot wait, because later requests to the disk rely on it.
        """
        core, journal = self.core, self.core.state.journal
        if journal.issued_sequence == journal.written_sequence:
            # The disk is idle, so the time after which it counts as stuck begins with this write.
            core.stuck_disk.moved_at = core.state.now
        elif journal.can_wait:
            return None
        return core.take_write()
