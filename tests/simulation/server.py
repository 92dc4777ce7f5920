"""One simulated server below its gateway: the real Raft core, applier, sessions and store over a simulated disk.

It does what the raft actor does in one turn, in the same order (actors/raft/turn.py), and nothing else: when it has a
turn, and what becomes of its writes and messages, is its driver's (process.py; in stories,
tests/unit/actors/raft/core_harness.py).
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from attrs import define, field
from msgspec.structs import replace

from actors.config import RaftTiming
from actors.raft.apply.applier import Answer, Applier, Query
from actors.raft.apply.comparison import Comparison
from actors.raft.core.configuration import Configuration
from actors.raft.core.core import RaftCore
from actors.raft.core.entries import time_of
from actors.raft.core.lineage import label
from actors.raft.core.messages import SnapshotChunk
from actors.raft.proposals import Proposals
from actors.raft.store.log_clock import LogClock
from actors.raft.store.scheduler import BackgroundScheduler
from actors.raft.store.wall_clock import WallClock
from actors.raft.turn import Turn
from storage.digests import compared_state_of
from storage.disk.log_table import Entry
from storage.disk.raft_messages import RaftLoaded, RaftWrite, SnapshotSave
from storage.kv.messages.protocol import Changed, encode
from storage.kv.state.leases import LeaseState
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from storage.sessions import SessionLimits, SessionMachine
from storage.state_machine import StateMachine, snapshot_of
from tests.simulation.conduct import Conduct
from tests.simulation.disk import SimDisk
from tests.simulation.invariants import Invariant, violated
from tests.simulation.judge import Judge, Seen
from tests.simulation.ledger import ENDED, Effect


class WatchedStore(KeyValueStore):
    """The key-value store, which notes the commands that reach it and their results, and the leases that end."""

    def __init__(self, effects: list[Effect]) -> None:
        super().__init__()
        self._effects = effects

    def apply(self, command: bytes) -> bytes:
        """The result of a command, encoded."""
        result = super().apply(command)
        self._effects.append((command, result))
        return result

    def _end(self, lease: LeaseState, most: int) -> int:
        cost = super()._end(lease, most)
        self._effects.append((encode([ENDED, lease.id]), encode(Changed(self.revision))))
        return cost


def sessions_of(limits: SessionLimits) -> Callable[[list[Effect]], StateMachine]:
    """Makes the state machine of a product's server, with other limits."""
    return lambda effects: SessionMachine(WatchedStore(effects), limits)


@define
class FrozenState:
    """A snapshot in the making."""

    index: int
    term: int | None
    configuration: bytes
    chunks: Iterable[bytes]
    compared: Iterable[bytes]
    """Without the history, of which each server keeps its own amount."""


@define(eq=False)
class SimServer:
    """A server, running or not."""

    id: str
    disk: SimDisk
    judge: Judge
    timing: RaftTiming
    make_machine: Callable[[list[Effect]], StateMachine]
    offset_s: float = 0.0
    rate: float = 1.0
    """Its clock shows ``offset_s + rate * time``."""
    founds: Configuration | None = None
    """What a cluster begins with that this server founds when its disk is empty."""
    running: RaftCore | None = None
    incarnation: int = 0
    known_level: int = LEVEL
    """Of its release, from its next start on."""
    seen: Seen = field(factory=Seen)
    effects: list[Effect] = field(factory=list)
    """What the state machine did since the last look."""
    applier: Applier = field(init=False)
    log_clock: LogClock = field(init=False)
    scheduler: BackgroundScheduler = field(init=False)
    wall_clock: WallClock = field(init=False)
    wall_offset_ms: int = field(init=False, default=1_800_000_000_000)
    """What its wall clock shows when its own clock shows 0. A test makes it jump."""
    conduct: Conduct = field(init=False)
    """Watches over the single steps of the core that is running, for who drives it through this."""
    submit: Callable[[RaftWrite], None] = field(init=False)
    """Takes a write on its way to the disk."""
    fetch: Callable[[str, SnapshotChunk], None] = field(init=False)
    """Has a chunk for a peer read and sent."""
    restore: Callable[[SnapshotSave], None] = field(init=False)
    """Has a snapshot restored, by ``finish_restore``, now or later."""
    proposing: Proposals = field(init=False)
    """What is to be proposed in the next turn waits there."""
    queries: dict[int, Sequence[Query]] = field(factory=dict)
    """By token: what waits for its index."""
    floors: dict[int, int] = field(factory=dict)
    """By key of a linearizable query: what was known when it arrived."""
    follower_commits: dict[int, int] = field(factory=dict)
    """By token: what followers had committed by themselves when it arrived."""
    comparison: Comparison | None = None
    """Set by a driver that compares replicas (comparing.py)."""
    is_restoring: bool = False
    holds_snapshots: bool = True
    """Whether its disk may hold snapshots that are not sent any more."""
    applies_later: bool = False
    """Whether it put applying off in its last turn."""
    apply_s: Callable[[Entry], float] | None = None
    """How long an entry takes to apply. Without this function, applying takes no time."""
    busy_s: float = 0.0
    """How long the last turn's last entry takes. The driver lets that time pass."""
    last_token: int = 0
    _proposes_at: float = 0.0
    """By its own clock."""

    def __attrs_post_init__(self) -> None:
        self.applier = Applier(self.make_machine(self.effects))
        self.submit = self.disk.submit
        self.fetch = self._keep_back
        self.restore = self.finish_restore

    # --- what the judge sees --------------------------------------------------------------------------------------

    @property
    def core(self) -> RaftCore:
        """The core of a server that runs."""
        assert self.running is not None
        return self.running

    @property
    def term(self) -> int:
        """Its current term."""
        return self.core.state.engine.term

    @property
    def commit(self) -> int:
        """Its commit index."""
        return self.core.state.engine.commit

    @property
    def applied(self) -> int:
        """What the state machine has applied, or was restored to."""
        return self.applier.applied

    @property
    def leads(self) -> bool:
        """Whether it runs and believes that it leads."""
        return self.running is not None and self.running.state.engine.is_leader

    @property
    def log(self) -> list[Entry]:
        """A copy of the log, anchor first."""
        return self.core.state.journal[:]

    @property
    def configuration(self) -> Configuration:
        """The configuration in force."""
        return self.core.state.configuration

    @property
    def configuration_index(self) -> int:
        """The index of the configuration in force."""
        return self.core.state.configurations.latest_index

    @property
    def is_running(self) -> bool:
        """Whether its raft actor runs."""
        return self.running is not None

    @property
    def believed_leader(self) -> str | None:
        """Whom it follows."""
        return self.core.state.leader

    def state(self) -> bytes:
        """Its whole replicated state."""
        return b"".join(compared_state_of(self.applier.machine))

    # --- its life -------------------------------------------------------------------------------------------------

    def clock(self, now: float) -> float:
        """What its own clock shows."""
        return self.offset_s + self.rate * now

    def wall_ms(self) -> int:
        """What its wall clock showed at the last event."""
        return self.wall_offset_ms + int(1000 * self._event_at())

    def _event_at(self) -> float:
        return max(self.core.state.now, self._proposes_at)

    def start(self, now: float, seed: int, loaded: RaftLoaded | None = None, incarnation: int = 1) -> None:
        """Begin with what the disk holds and nothing else."""
        self.incarnation += 1
        self.effects.clear()
        self.applier = Applier(self.make_machine(self.effects))
        self.queries, self.floors = {}, {}
        self.is_restoring = self.applies_later = False
        self.holds_snapshots, self.busy_s = True, 0.0
        self.seen = Seen(term=self.disk.state.term)
        loaded = loaded or self.disk.load()
        clock = self.clock(now)
        self.running = RaftCore(self.id, loaded, self.timing, random.Random(seed), clock, self.known_level, incarnation)
        self.conduct = Conduct(self.running)
        self.wall_clock = WallClock(self.running, self.applier, self.wall_ms, self._event_at)
        self.log_clock = LogClock(self.running, self.applier, self.wall_clock)
        self.scheduler = BackgroundScheduler(self.running, self.applier, self.log_clock, self.wall_clock)
        self.proposing = Proposals(
            self.running,
            self.applier,
            self.log_clock,
            self.scheduler,
            lambda: self._proposes_at,
        )
        if self.founds is not None and loaded.snapshot is None and not loaded.entries:
            self.running.found(self.clock(now), self.founds)
            self.applier.enter(self.founds.level)

    def stop(self) -> None:
        """Everything in memory is gone."""
        self.running = None
        self.judge.crashed(self.id, self.disk.state.term)

    def written(self, now: float, sequence: int) -> None:
        """A write is on disk."""
        self.core.written(self.clock(now), sequence)

    # --- clients --------------------------------------------------------------------------------------------------

    def read(self, now: float, queries: Sequence[Query]) -> None:
        """Clients' linearizable queries, which share a token."""
        self.last_token += 1
        self.queries[self.last_token] = queries
        self.follower_commits[self.last_token] = self.judge.follower_commit
        for key, _ in queries:
            self.floors[key] = self.judge.ledger.floor
        self.core.read(self.clock(now), self.last_token)

    def take_answers(self) -> list[Answer]:
        """Answers to commands and queries by their keys."""
        return self.applier.take_answers()

    # --- snapshots ------------------------------------------------------------------------------------------------

    def freeze(self) -> FrozenState | None:
        """Begin a snapshot of what is applied, unless there is nothing new."""
        state, index = self.core.state, self.applier.applied
        last = state.snapshot
        if state.quarantine.why:
            return None
        if self.is_restoring or index != self.core.applied_index or (last is not None and last.index >= index):
            return None
        term, configuration = state.journal.term_at(index), label(state.configurations.at(index), state.lineage)
        machine = self.applier.machine
        return FrozenState(index, term, configuration, snapshot_of(machine), compared_state_of(machine))

    def save(self, now: float, view: FrozenState, chunks: list[bytes], tail: int) -> None:
        """Keep a snapshot and cut the log, but for a tail (actors/raft/snapshot_tasks.py)."""
        self.judge.ledger.snapshot(self.id, view.index, _checksum(view.compared))
        state = self.core.state
        newer = state.snapshot
        if view.term is None or (newer is not None and newer.index >= view.index):
            return
        keep_from = self.core.sender.keep_from(view.index, sum(map(len, chunks)), tail)
        keep_from_term = state.journal.term_at(keep_from)
        assert keep_from_term is not None
        made = SnapshotSave(
            view.index, view.term, view.configuration, chunks, keep_from, keep_from_term, discard_log=False
        )
        self.core.save_snapshot(self.clock(now), made)

    def snapshot(self, now: float, tail: int) -> None:
        """Make a snapshot in no time."""
        view = self.freeze()
        if view is not None:
            self.save(now, view, list(view.chunks), tail)

    def finish_restore(self, snapshot: SnapshotSave) -> None:
        """Go on with the state of a snapshot.  Raises LookupError when a newer one has replaced it meanwhile."""
        chunks = self.disk.chunks(snapshot.index)
        if len(chunks) != snapshot.total:
            raise LookupError(f"{self.id}'s snapshot at {snapshot.index} is no longer there")
        machine = self.make_machine(self.effects)
        if chunks:
            machine.restore(iter(chunks))
        self.applier.replace(machine, snapshot.index, Configuration.decode(snapshot.configuration).level)
        self.judge.ledger.restored(self.id, snapshot, _checksum(compared_state_of(machine)))
        self.core.restored(snapshot.index)
        if self.comparison is not None:
            self.comparison.restored()
        self.is_restoring = False

    # --- the turn -------------------------------------------------------------------------------------------------

    def next_deadline(self, now: float) -> float:
        """When it has to have a turn at the latest, by its own clock."""
        own = self.clock(now)
        return min(self.core.next_deadline(), self.scheduler.next_deadline(own))

    def turn(self, now: float, entries_max: int) -> list[tuple[str, object]]:
        """Draw the consequences of the events so far; returns the messages that leave."""
        core = self.core
        sent: list[tuple[str, object]] = []
        if core.follower_commit.count > self.seen.follower_commits:
            self.seen.follower_commits, state = core.follower_commit.count, core.state
            self.judge.committed_alone(self, state.journal.term_at(self.commit), state.configurations.at(self.commit))
        turn = Turn(
            core=core,
            propose=partial(self._propose, self.clock(now)),
            send=partial(self._send_due, sent),
            hold=lambda: self.disk.hold(core.sender.in_use),
            write=self.submit,
            chunks=self._send_chunks,
            apply=partial(self._apply, entries_max),
            answer=self._answer,
            holds=self.holds_snapshots,
            applies_later=self.applies_later,
        )
        turn.take()
        self.holds_snapshots, self.applies_later = turn.holds, turn.applies_later
        self.judge.turned(self)
        return sent

    def _send_due(self, sent: list[tuple[str, object]], messages: Iterable[tuple[str, object]]) -> None:
        # The engine's sets have no order; what goes to one peer has.
        for peer, message in sorted(messages, key=_target):
            self.judge.sent(self, peer, message)
            self.conduct.sends(peer, message)
            sent.append((peer, message))

    def _send_chunks(self, chunks: Iterable[tuple[str, SnapshotChunk]]) -> None:
        for peer, chunk in chunks:
            self.judge.sent(self, peer, chunk)
            self.fetch(peer, chunk)

    @property
    def has_more(self) -> bool:
        """Whether another turn is due although nothing happens."""
        return self.applier.has_due or (not self.is_restoring and bool(self.core.committed(1)))

    def _keep_back(self, peer: str, chunk: SnapshotChunk) -> None:
        """Without anybody who reads it, it is lost."""

    def _propose(self, local_now: float) -> None:
        journal = self.core.state.journal
        before, self._proposes_at = journal.last_index, local_now
        self.proposing.propose()
        if journal.last_index > before:
            self.conduct.proposed(local_now, journal.last_term, before + 1)

    def _apply(self, entries_max: int) -> None:
        if self.is_restoring:
            return
        core, ledger = self.core, self.judge.ledger
        snapshot = core.take_restore()
        if snapshot is not None:
            self.is_restoring = True
            self.restore(snapshot)
            if self.is_restoring:
                return
        for entry in core.committed(entries_max):
            if entry[1] != core.applied_index + 1:
                violated(Invariant.STATE_MACHINE_SAFETY, f"{self.id} is to apply {core.applied_index + 1} next")
            if (time_of(entry[0]) or self.applier.time_ms) < self.applier.time_ms:
                violated(Invariant.STATE_MACHINE_SAFETY, f"the log's clock goes back at {entry[1]}")
            heard = len(self.applier.answers)
            self.applier.apply((entry,))
            core.applied(self.applier.applied)
            if self.comparison is not None and entry[1] == self.comparison.digester.index:
                self.comparison.digester.reached()
            ledger.applied(self.id, entry, tuple(self.effects))
            self.effects.clear()
            if len(self.applier.answers) > heard:
                self._heard(heard)
            if self.apply_s is not None and (busy_s := self.apply_s(entry)):
                self.busy_s = busy_s
                break

    def _answer(self) -> None:
        heard = len(self.applier.answers)
        for index, tokens in self.core.take_reads():
            for token in tokens:
                # The index is judged, since the state has mostly caught up by luck when the read is answered.
                if index < (known := self.follower_commits.pop(token)):
                    violated(Invariant.LINEARIZABLE, f"{self.id} may read at {index}; a follower had committed {known}")
                for query in self.queries.pop(token):
                    self.applier.read_at(index, query)
        self.applier.read_on()
        self._heard(heard)
        for token in self.core.take_failed_reads():
            keys = [key for key, _ in self.queries.pop(token)]
            for key in keys:
                del self.floors[key]
            self.applier.refuse(keys, "no_leader")

    def _heard(self, first: int) -> None:
        """Clients hear what is applied now, from these answers on: commands that were applied, and queries."""
        ledger, applied = self.judge.ledger, self.applier.applied
        for key, code, _ in self.applier.answers[first:]:
            floor = self.floors.pop(key, None)
            if code == "ok":
                ledger.answered(self.id, applied, applied if floor is None else floor)


def filled(chunk: SnapshotChunk, data: bytes) -> SnapshotChunk:
    """A chunk with its bytes (actors/raft/snapshot_tasks.py)."""
    return replace(chunk, data=data, crc=zlib.crc32(data))


def _target(item: tuple[str, object]) -> str:
    return item[0]


def _checksum(chunks: Iterable[bytes]) -> int:
    return zlib.crc32(b"".join(chunks))
