"""One simulated process of the product: the raft actor's turns, its disk, the gateway and the reconciler around it.

What lives here: when the real parts of a server hear something, and what becomes of their effects, in virtual time.
What does not: the raft actor's turn (server.py), the order of writes (persistence.py), what goes wrong (faults.py).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from actors.edge.gateway.admission.calls import PROPOSE, READ
from actors.edge.gateway.data.messages import Forward, Forwarded
from actors.raft.apply.replays import StateLostError
from actors.raft.core.messages import (
    Configure,
    ExpectForwarded,
    LeaderChanged,
    Propose,
    RaftResults,
    Read,
    SnapshotChunk,
)
from actors.raft.disk import RETRY_S, Disk
from actors.raft.status import RaftStatus, raft_status
from actors.raft.turn import NEWS_S, answer_local, expect_forwarded
from actors.runtime.actor import Sender
from storage.disk.raft_messages import RaftLoad, RaftLoaded, RaftWrite, RaftWritten, SnapshotRead, SnapshotSave
from storage.kv.messages.protocol import get, put
from tests.simulation.comparing import Comparing
from tests.simulation.gateway import SimGateway
from tests.simulation.invariants import Invariant, violated
from tests.simulation.persistence import ChunkRead, SimPersistence
from tests.simulation.reconciling import Reconciling
from tests.simulation.server import FrozenState, SimServer, filled
from transport.protocol import LINEARIZABLE, LOCAL, STALE, Request, encode_payload

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

PROBE_TIMEOUT_MS: Final = 5_500
GLANCE_TIMEOUT_MS: Final = 300
NOBODY: Final = Sender("", "", "", 0)
"""Who waits for no answer."""
_GLANCE: Final = encode_payload([[get("k0")], LINEARIZABLE])
_TICK_SLACK_S: Final = 1e-6
_WITH_CALLERS: Final = 0.75
"""The share of the processes that have a program beside them, and so commit by themselves where they may."""
_CHASED: Final = 0.3
"""The share of those commits that reads follow at once."""


class Process:
    """A process of one server.  What is meant for one of its lives never reaches the next."""

    PROBES = 2
    """How many answers ``probe`` leads to."""

    def __init__(self, simulation: Simulation, server: SimServer) -> None:
        self.simulation = simulation
        self.id = server.id
        self.life = 0
        self.died_at = -inf
        self.is_alive = False
        self.is_paused = False
        self._backlog: list[Callable[[], None]] = []
        self._doom: Callable[[], None] | None = None
        self.server = server
        """It outlives the process."""
        self._rng: random.Random = simulation.rng
        self._raft_incarnation = 0
        self._callers = random.Random(f"{simulation.seed}/callers/{server.id}")
        self.has_callers = self._callers.random() < _WITH_CALLERS
        self._turn_due = False
        self._tick_at = inf
        self._is_freezing = False
        self._snapshot_due = 0
        self._stored_cluster = ""
        """What raft.db names once the writes on their way are done."""
        self._reported: LeaderChanged | None = None
        self._persistence: SimPersistence
        self._disk: Disk
        self._gateway: SimGateway
        self.reconciling: Reconciling
        server.restore, server.fetch = self._begin_restore, self._fetch

    # --- its life -------------------------------------------------------------------------------------------------

    @property
    def is_up(self) -> bool:
        """Whether its raft actor runs and is not paused."""
        return self.server.running is not None and not self.is_paused

    @property
    def leads(self) -> bool:
        """Whether it believes that it leads."""
        return self.server.leads

    def local_now(self) -> float:
        """What its own clock shows."""
        return self.server.clock(self.simulation.clock.now)

    def start(self) -> None:
        """Begin with what the disk holds."""
        self.life += 1
        self.is_alive, self.is_paused = True, False
        self.simulation.gossip.begin(self.id)
        self._persistence = SimPersistence(
            self.server.disk,
            lambda: self.simulation.clock.now,
            soon=partial(self.later, 0.0),
            wait=self._sync,
            is_slow=lambda: self.simulation.disk_s > 0 or self.simulation.clock.now < self.server.disk.stuck_until,
            written=self._hear_disk,
            loaded=self._loaded,
            failed=self._persistence_ended,
            count=self.simulation.count,
        )
        self._gateway = SimGateway(self)
        self.reconciling = Reconciling(self)
        self._start_raft()

    def crash(self, kept: int, *, is_torn: bool) -> None:
        """Die; of the writes on their way the first ``kept`` are on disk, and the next may be there in part."""
        if not self.is_alive:
            return
        lost = self._persistence.crash(kept)
        if lost:
            self.simulation.count("crash: writes lost")
        if lost and is_torn:
            # SQLite finds no commit at the end of what is there of it, and takes nothing (see disk.py).
            self.simulation.count("crash: torn write")
        self._stop_raft()
        self.life += 1
        self.is_alive = self.is_paused = False
        self._backlog.clear()
        self.died_at = self.simulation.clock.now
        self.simulation.gossip.end(self.id)

    def doom(self, action: Callable[[], None], within_s: float) -> None:
        """Have something happen to it in the middle of its next write, or after so long at the latest."""
        self._doom = action
        self.simulation.clock.later(within_s, partial(self._meet, action))

    def writing(self, sync_s: float) -> None:
        """A write begins, and takes so long."""
        if self._doom is not None:
            self.simulation.clock.later(self.simulation.rng.uniform(0.0, sync_s), partial(self._meet, self._doom))

    def _meet(self, action: Callable[[], None]) -> None:
        if self._doom is action:
            self._doom = None
            action()

    def pause(self) -> None:
        """Stand still."""
        self.is_paused = True
        self.simulation.gossip.pause(self.id)

    def resume(self) -> None:
        """Go on, and find what came meanwhile."""
        if not (self.is_alive and self.is_paused):
            return
        self.is_paused = False
        backlog, self._backlog = self._backlog, []
        if self.server.busy_s:
            self._finish_entry()
        else:
            self.resumed()
        life = self.life
        for action in backlog:
            if self.life == life:
                self.do(action)
        if self.life == life:
            self.simulation.gossip.resume(self.id)

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        """Do something in this life, and not while paused."""
        self.simulation.clock.later(delay_s, partial(self._in_life, self.life, action))

    def do(self, action: Callable[[], None]) -> None:
        """Let something happen to it, or to its backlog while it is paused."""
        if not self.is_alive:
            return
        if self.is_paused:
            self._backlog.append(action)
        else:
            action()

    def _in_life(self, life: int, action: Callable[[], None]) -> None:
        if self.life == life:
            self.do(action)

    def restart_raft(self, delay_s: float) -> None:
        """The raft actor alone ends, and is started again; its mailbox and the disk's go on."""
        if self.server.running is None:
            return
        self._stop_raft()
        self._gateway.raft_died()
        self.later(delay_s, partial(self._start_raft_after, self._raft_incarnation))

    def _start_raft_after(self, incarnation: int) -> None:
        """Unless it was started with the persistence actor meanwhile."""
        if self._raft_incarnation == incarnation:
            self._start_raft()

    def _stop_raft(self) -> None:
        if self.server.running is not None:
            self.server.stop()
        self._raft_incarnation += 1

    def _start_raft(self) -> None:
        self._raft_incarnation += 1
        self._tick_at = inf
        self._turn_due = self._is_freezing = False
        self._reported = None
        self._persistence.tell(RaftLoad(self._raft_incarnation))

    def _loaded(self, load: RaftLoad, loaded: RaftLoaded) -> None:
        if load.incarnation != self._raft_incarnation:
            return
        self.server.start(self.simulation.clock.now, self._rng.getrandbits(32), loaded, load.incarnation)
        self._disk = Disk(load.incarnation, self._persistence.tell)
        self.server.submit = self._submit
        self._stored_cluster = loaded.cluster_id
        self.adopt_cluster(self.simulation.gossip.cluster_of(self.id))
        Comparing(self)
        self._snapshot_due = 0
        self.wake()

    def adopt_cluster(self, cluster_id: str) -> None:
        """A Raft that does not run learns it at its start."""
        if self.server.running is not None:
            self.server.core.adopt_cluster(cluster_id)

    def resumed(self) -> None:
        """Before it hears what came meanwhile: a client may be first, long before it hears who leads now."""
        if self.is_up:
            self.glance(NOBODY)
            self._turn()
            if self.server.is_running and self._rng.random() < 0.5:
                self.server.conduct.tick(self.local_now())
            self.wake()

    def _finish_entry(self) -> None:
        """A long entry is applied. The timers act before the waiting messages are read, which is the worse order."""
        server = self.server
        server.conduct.took(self.local_now(), server.applied, server.busy_s * server.rate)
        server.conduct.tick(self.local_now())
        self._later_for_raft(0.0, self._end_break)

    def _end_break(self) -> None:
        self.server.busy_s = 0.0
        self.wake()

    def _resume_life(self, life: int) -> None:
        if self.life == life:
            self.resume()

    # --- the turn -------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Have a turn, at once or a little later, so that several events share one."""
        if not self._turn_due:
            self._turn_due = True
            delay = self._rng.uniform(0.0, self.simulation.weather.turn_s) if self._rng.random() < 0.5 else 0.0
            self._later_for_raft(delay, self._turn)

    def _turn(self) -> None:
        self._turn_due = False
        server, simulation = self.server, self.simulation
        if server.busy_s:
            return  # As in the raft actor, the waiting messages are read before the next entry is applied.
        now = simulation.clock.now
        self._mind_disk()
        if self.has_callers and simulation.is_stormy:
            server.core.follower.want_commits(self.local_now() + NEWS_S)
        follower_commit = server.judge.follower_commit
        try:
            sent = server.turn(now, simulation.weather.entries_max)
        except StateLostError as error:
            if not isinstance(error.__cause__, MemoryError):
                raise
            simulation.count("state dropped")
            server.judge.turned(server)
            self.restart_raft(0.0)
            return
        for peer, message in sent:
            simulation.post(self.id, peer, message)
        self._answer()
        self._gateway.applied(server.applier.applied)
        self._report()
        self._arm()
        if server.applier.applied >= self._snapshot_due:
            self._snapshot_due = server.applier.applied + simulation.weather.snapshot_every
            self.take_snapshot(simulation.weather.tail)
        if server.has_more:
            self.wake()
        if server.judge.follower_commit > follower_commit:
            self._chase_commit()
        if server.busy_s:
            self.pause()
            simulation.clock.later(server.busy_s, partial(self._resume_life, self.life))

    def _chase_commit(self) -> None:
        """Read everywhere at the worst moment: this follower has committed what its leader has not."""
        self.simulation.count("follower committed first")
        if self.simulation.is_stormy and self._callers.random() < _CHASED:
            for process in self.simulation.processes.values():
                if process.is_up:
                    process.do(partial(process.glance, NOBODY))

    def _mind_disk(self) -> None:
        core = self.server.core
        if self._disk.error and not core.is_halted:
            core.halt(self.local_now())
            self._later_for_raft(RETRY_S, self._retry_disk)
        elif core.is_halted and not self._disk.error:
            core.resume(self.local_now())

    def _answer(self) -> None:
        answers = self.server.take_answers()
        if answers:
            self._gateway.results(RaftResults(answers, self.server.applier.applied, 0))

    def _report(self) -> None:
        core, simulation = self.server.core, self.simulation
        leader = core.state.leader or ""
        is_me = leader == self.id
        address = simulation.address_of(leader) if leader else ""
        changed = LeaderChanged(core.state.engine.term, leader, address, is_me, is_me and core.leader.is_established)
        if changed != self._reported:
            self._reported = changed
            self._gateway.leader_changed(changed)
            if is_me and not changed.ready and simulation.weather.is_eager:
                self.change(self._rng.choice(("add_standby", "promote")), self._rng.choice(list(simulation.processes)))
            self.reconciling.leader_changed(changed)

    def _arm(self) -> None:
        server, now = self.server, self.simulation.clock.now
        at = max(now, (server.next_deadline(now) - server.offset_s) / server.rate) + _TICK_SLACK_S
        if at < self._tick_at:
            self._tick_at = at
            self._later_for_raft(at - now, partial(self._tick, at))

    def _tick(self, at: float) -> None:
        if self._tick_at == at:
            self._tick_at = inf
            led = self.server.leads
            self.server.conduct.tick(self.local_now())
            if led and not self.server.leads and self.server.core.leader.hears_quorum():
                self.simulation.count("stuck leader handed over")
            self.wake()

    def _later_for_raft(self, delay_s: float, action: Callable[[], None]) -> None:
        """Do something later, unless the raft actor has ended by then."""
        self.later(delay_s, partial(self._for_raft, self._raft_incarnation, action))

    def _for_raft(self, incarnation: int, action: Callable[[], None]) -> None:
        if self._raft_incarnation == incarnation and self.server.running is not None:
            action()

    # --- the disk -------------------------------------------------------------------------------------------------

    def _submit(self, write: RaftWrite) -> None:
        self._stored_cluster = write.cluster_id or self._stored_cluster
        joined = self.simulation.gossip.cluster_of(self.id)
        if self._stored_cluster != joined:
            violated(Invariant.PERSIST_THEN_SPEAK, f"{self.id} writes a log that does not name its cluster {joined}")
        self._disk.write(write)

    def _sync(self, done: Callable[[], None]) -> None:
        took_s = self.simulation.sync_s() + max(0.0, self.server.disk.stuck_until - self.simulation.clock.now)
        self.writing(took_s)
        self.later(took_s, done)

    def _hear_disk(self, answer: RaftWritten) -> None:
        if self.server.running is None or not self.is_alive:
            return
        sequence = self._disk.on_written(answer)
        if sequence is not None:
            self.server.written(self.simulation.clock.now, sequence)
        self.wake()

    def _retry_disk(self) -> None:
        self._disk.retry()
        if self._disk.error:
            self._later_for_raft(RETRY_S, self._retry_disk)
        self.wake()

    def kill_persistence(self) -> None:
        """The persistence actor crashes."""
        self.do(self._persistence.kill_actor)

    def _persistence_ended(self) -> None:
        """Every actor behind it is started again with it."""
        self._stop_raft()
        self._gateway.raft_died()
        self._start_raft()

    # --- snapshots ------------------------------------------------------------------------------------------------

    def take_snapshot(self, tail: int) -> None:
        """Begin a snapshot, unless one is in the making; what is applied meanwhile is not in it."""
        view = None if self._is_freezing else self.server.freeze()
        if view is not None:
            self._is_freezing = True
            delay_s = self._rng.choice((0.0, 0.0, 0.05, 0.3))
            self._later_for_raft(delay_s, partial(self._save_snapshot, view, tail))

    def _save_snapshot(self, view: FrozenState, tail: int) -> None:
        self._is_freezing = False
        self.server.save(self.simulation.clock.now, view, list(view.chunks), tail)
        self.simulation.count("snapshot taken")
        self.wake()

    def _fetch(self, peer: str, chunk: SnapshotChunk) -> None:
        sent = partial(self._for_raft, self._raft_incarnation)
        self._persistence.tell(
            ChunkRead(
                SnapshotRead(chunk.index, chunk.offset), lambda data: sent(partial(self._post, peer, chunk, data))
            )
        )

    def _post(self, peer: str, chunk: SnapshotChunk, data: bytes | None) -> None:
        if data is not None:
            self.simulation.post(self.id, peer, filled(chunk, data))

    def _begin_restore(self, snapshot: SnapshotSave) -> None:
        self._later_for_raft(self._rng.choice((0.0, 0.01, 0.2)), partial(self._finish_restore, snapshot))

    def _finish_restore(self, snapshot: SnapshotSave) -> None:
        try:
            self.server.finish_restore(snapshot)
        except LookupError:
            # The newer one is restored next (actors/raft/snapshot_tasks.py).
            self.simulation.count("restore overtaken")
            self.server.is_restoring = False
        else:
            self.simulation.count("snapshot restored" + (", a leader's" if snapshot.received else ""))
        self.wake()

    # --- from other servers ---------------------------------------------------------------------------------------

    def receive(self, source: str, message: object) -> None:
        """A message of another server arrives."""
        if isinstance(message, Forward | Forwarded):
            self._gateway.receive(source, message)
        elif self.server.running is not None:
            self.server.conduct.receive(self.local_now(), source, message)
            self.wake()

    def peer_gone(self, peer: str) -> None:
        """The port of a peer has refused a connection."""
        if self.is_up and self.server.core.state.leader == peer:
            self.server.conduct.peer_gone(self.local_now(), peer)
            self.simulation.count("refused connection heard of")
            self.wake()

    def link_broke(self, peer: str) -> None:
        """The kernel has ended a blocked connection for entries, unless the network was repaired before."""
        if self.is_up and (self.id, peer) in self.simulation.network.size_limits:
            self.server.conduct.link_broke(self.local_now(), peer)
            self.wake()

    def member_changed(self, address: str, *, is_gone: bool) -> None:
        """Gossip has news."""
        if self.is_alive:
            if is_gone:
                self._gateway.server_gone(address)
            self.reconciling.wake()

    # --- operators ------------------------------------------------------------------------------------------------

    def transfer(self, target: str) -> None:
        """Hand leadership over, if it leads."""
        if self.is_up:
            self.server.conduct.transfer(self.local_now(), target)
            self.wake()

    def probe_disks(self) -> None:
        """Append an empty entry, if it leads an idle cluster."""
        self.server.core.probe_disks(self.local_now())
        self.wake()

    def abdicate(self) -> None:
        """Lead no longer."""
        if self.is_up:
            self.server.core.abdicate(self.local_now())
            self.wake()

    def configure(self, change: Configure) -> str:
        """Change the configuration, if it leads and may; returns "" or why not."""
        if not self.is_up:
            return "it is not up"
        reason = self.server.core.configure(self.local_now(), change)
        if not reason:
            self.simulation.count(f"configuration: {change.kind.replace('_', ' ')}")
        self.wake()
        return reason

    def change(self, kind: str, id_: str) -> bool:
        """As an operator wants it."""
        if self.is_up:
            base = self.server.configuration_index
            self.configure(Configure(kind, base, id_, f"name-{id_}", self.simulation.address_of(id_)))
        return self.is_up

    def status(self) -> RaftStatus:
        """What its raft actor reports."""
        return raft_status(self.server.core, self.server.applier, self._disk)

    def members(self) -> dict[str, bool]:
        """The servers of its configuration, and whether they vote."""
        return {one.id: one.voter for one in self.server.configuration.servers} if self.is_up else {}

    def has_taken_out(self, id_: str) -> bool:
        """What a leaving server asks others for (actors/reconciler/leaving.py)."""
        server = self.server
        is_settled = self.is_up and server.core.leader.is_established and server.configuration_index <= server.commit
        return is_settled and server.configuration.get(id_) is None

    # --- clients --------------------------------------------------------------------------------------------------

    def request(self, sender: Sender, request: Request) -> None:
        """A client asks."""
        self._gateway.request(sender, request)

    def from_gateway(self, message: Propose | Read | ExpectForwarded) -> None:
        """The gateway hands on what clients ask."""
        if self.server.running is None:
            return  # the caller that waits for the answer hears that Raft has died
        if isinstance(message, Propose):
            for peer in message.forwarders:
                self.server.core.leader.note_call(peer)
            self.server.proposing.waiting.extend(message.batch)
        elif isinstance(message, ExpectForwarded):
            expect_forwarded(message, self.server.core, self.server.applier)
        else:
            linearizable = answer_local(self._with_local_reads(message), self.server.core, self.server.applier)
            if linearizable:
                self.server.read(self.simulation.clock.now, linearizable)
        self.wake()

    def _with_local_reads(self, read: Read) -> Read:
        """Make local reads of some stale ones, so that leaders tell this server of their commits for a while."""
        if not self.server.core.reads.may_be_local:
            return read
        return Read([(key, query, LOCAL if how == STALE and key % 4 == 0 else how) for key, query, how in read.batch])

    def glance(self, sender: Sender) -> None:
        """Somebody reads here."""
        self.request(sender, Request(3, READ, _GLANCE, GLANCE_TIMEOUT_MS))

    def probe(self, sender: Sender) -> None:
        """A write and a linearizable read."""
        command = put("probe", f"{self.id} {self.simulation.clock.count}".encode())
        self.request(sender, Request(1, PROPOSE, encode_payload([command]), PROBE_TIMEOUT_MS))
        self.request(sender, Request(2, READ, encode_payload([[get("probe")], LINEARIZABLE]), PROBE_TIMEOUT_MS))
