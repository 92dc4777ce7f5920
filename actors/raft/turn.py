"""Defines the steps of a turn, which the Raft actor and the simulator's servers take after each batch of messages.

`Turn`, at the end, has those steps. The rest of the file is further logic that the actor and the simulator share:
`Suspensions` notices when the machine has slept, `expect_forwarded` lets a follower answer the writes that it has
forwarded, and `answer_local` decides which reads a server can answer alone. There are four kinds of read:

- A linearizable read needs an index from the leader (core/reads.py).
- An attested read needs none, because the client confirms the leader itself.
- A local read needs none either, because the call's commit checks it.
- A stale read takes whatever this server has.

A server doubts its copy of the state if a comparison has found it unlike the others, if it is in quarantine or in a
dispute, or if it has a divergence (core/state.py).
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from attrs import define

from actors.raft.apply.applier import Applier, Query
from actors.raft.core.core import RaftCore
from actors.raft.core.messages import ExpectForwarded, Read, SnapshotChunk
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
