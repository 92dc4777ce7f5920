"""The Raft actor puts all writes in the same order on every server, and applies them to the state machine.

The servers elect a leader, which appends each write to a log and sends it to the other servers. An entry of the log is
committed when a majority of the voters has it on disk. Every server applies the committed entries in order, so all
servers reach the same state.

The Raft core (actors/raft/core/core.py) makes the decisions, and this actor carries them out. The actor passes incoming
messages to the core. After each batch of messages it takes a *turn*, in which it sends messages, writes to the log,
applies entries and answers requests, in the order that turn.py defines. If the server is idle, a proposed write is
therefore appended immediately. If the server is busy, the messages that arrive during one turn form the next batch.

Snapshots take longer than a turn, so they are handled separately in snapshot_tasks.py. The actor also receives requests
about backups and about starting a new cluster, but only passes them on to backup_source.py, bootstrap.py and
restoring.py.
"""

import gc
import os
import time
from collections.abc import Callable, Iterable
from math import inf
from typing import Any

from msgspec.structs import replace

from actors.config import NodeConfig
from actors.gateway.admission.calls import ClientCalls
from actors.gossip.messages import Adopt, FoundCluster, MemberChanged
from actors.identity import Identity
from actors.progress import Tracker, Work
from actors.raft.apply.applier import Applier, Query
from actors.raft.apply.changes import CutRequest, PreviewRequest
from actors.raft.apply.comparison import Comparison
from actors.raft.apply.differences import CompareReplicas, CompareWanted, Digests, Keep, ResyncWanted, Verdict, Verify
from actors.raft.apply.loading import Loading
from actors.raft.apply.own_machine import WAY_OUT, EntryMark, OwnMachines
from actors.raft.apply.replays import Replays, StateLostError
from actors.raft.backup_source import BackupSource
from actors.raft.bootstrap import adopt_cluster, bootstrap, bootstrap_alone
from actors.raft.core.core import RaftCore
from actors.raft.core.journal import FRESH_ANCHOR_INDEX
from actors.raft.core.messages import (
    Append,
    AppendReply,
    AppliedUpTo,
    AwaitChange,
    BackupRequest,
    Configure,
    Continue,
    EndRestore,
    Expect,
    Follow,
    FoundingStep,
    Heartbeat,
    HeartbeatReply,
    KeepLinks,
    LeaderChanged,
    LevelAppend,
    LevelChunk,
    PeerGone,
    ProbeDisks,
    Propose,
    RaftStatusRequest,
    RaftView,
    Read,
    ReadIndex,
    ReadIndexReply,
    Results,
    RetryDisk,
    SetSeal,
    SnapshotChunk,
    SnapshotReply,
    StoreRequest,
    Synced,
    TakeSnapshot,
    Tick,
    TimeoutNow,
    TransferLeadership,
    ViewRequest,
    VoteReply,
    VoteRequest,
    WhoLeads,
)
from actors.raft.disk import RETRY_S, Disk
from actors.raft.local_reads import LocalReads
from actors.raft.memory.budget import MemoryReport
from actors.raft.memory.guard import MemoryGuard
from actors.raft.memory.headroom import Headroom
from actors.raft.memory.intake import must_pause
from actors.raft.proposals import Proposals
from actors.raft.restoring import NOT_RESTORED, Restoring
from actors.raft.scheduler import Scheduler
from actors.raft.snapshot_tasks import FREED_BYTES_MIN, ChunkSender, Packer, Preloader, SnapshotMaker, SnapshotRestorer
from actors.raft.status import RaftStatus, index_builds, raft_status, raft_view, with_comparison, with_store
from actors.raft.turn import NEWS_S, LogClock, Sleeps, Turn, answer_local, expect_forwarded
from actors.raft.wall_clock import WallClock
from actors.runtime.actor import Actor, Context, Ref, Sender, StartAnew, Timer, handles
from actors.verdict import OwnershipVerdict
from storage.disk.log_table import Entry
from storage.disk.raft_messages import (
    DiskErrorReport,
    QuarantineStore,
    RaftLoad,
    RaftLoaded,
    RaftWritten,
)
from storage.kv.state.history import Retention
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.pages import this_thread
from storage.kv.store import KeyValueStore
from storage.quota import Quota, with_quota, without_additions
from storage.sessions import SessionMachine
from storage.state_machine import StateMachine
from transport.protocol import AGE_UNKNOWN_MS, LOCAL, LimitedRequest, Request
from transport.telemetry.logs import logger
from transport.wire import Json

LOAD_TIMEOUT_S = 120.0

APPLY_ENTRIES_PER_TURN = 64
APPLY_TURN_S = 0.02
"""After this long, further entries wait until the event loop has served its sockets and timers."""
SLOW_ENTRY_S = 0.25
TIMER_SLACK_S = 0.01
PEERS_MAX = 1024
ID_CHARS_SHOWN = 8

_REPLICATION_MESSAGES = (Append, AppendReply)
"""The message types that replicate a write."""

_log = logger("quorate.raft")


def _free_dropped_state() -> None:
    """Make room for the replay. A store refers to itself, and may be among the objects that the collector skips."""
    was_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()
    gc.collect()
    if was_frozen:
        gc.freeze()


class RaftActor(Actor):
    """Raft for one server.

    found_cluster: with an empty data directory it starts a cluster of one, instead of waiting to be added to another.
    calls: admits the reads of the local socket.
    replays: what has failed in earlier incarnations. mark: only for a program's own state machine.
    """

    # Made by on_start, of what raft.db holds.
    _core: RaftCore
    _snapshots: SnapshotMaker
    _chunks: ChunkSender
    _turn: Turn
    _comparison: Comparison
    _wall_clock: WallClock
    _scheduler: Scheduler
    _guard: MemoryGuard
    _headroom: Headroom
    _proposals: Proposals
    _loading: Loading | None
    _restoring: Restoring
    _backups: BackupSource
    _progress: Tracker

    _is_on_break = False
    """Whether a turn has used up its time for applying, and the event loop has not served its sockets since."""

    def __init__(
        self,
        context: Context,
        *,
        identity: Identity,
        config: NodeConfig,
        machine: Callable[[], StateMachine],
        found_cluster: bool,
        calls: ClientCalls,
        replays: Replays | None = None,
        mark: EntryMark | None = None,
    ) -> None:
        super().__init__(context)
        self._identity = identity
        self._config, self._timing = config, config.raft_timing
        self._found_cluster = found_cluster
        self._has_target = bool(config.backup_to)
        self._verdict = OwnershipVerdict()
        self._replays = replays or Replays()
        self._applier = Applier(machine(), self._replays.failing)
        self._mark = mark
        self._is_machine_reused = isinstance(machine, OwnMachines) and machine.is_reused
        self._is_pausing = False
        """Whether the core is halted until an entry that keeps failing is tried again."""
        self._quota = Quota(config.quota)
        self._retention = Retention(round(config.history_age * 1000), config.history_bytes)
        self._set_retention()
        self._preloader, self._packer = Preloader(context, self._go_on), Packer(context)
        self._restorer = SnapshotRestorer(context, machine, self._restored, self._go_on, is_guarded=config.memory_guard)
        self._disk = Disk(context.incarnation, context.ref("persistence").tell)
        self._gateway, self._local_reads = context.ref("gateway"), LocalReads(context, calls)
        self._evidence: list[str] = []
        """The folders with the files of stores that differed, as of the start."""
        self._peers: dict[str, Ref] = {}
        """The raft actors of other servers, by server id, where they were heard of last."""
        self._names: dict[str, str] = {}
        """Of members, by id: a server without a configuration logs who leads by these."""
        self._reads: dict[int, list[Query]] = {}
        """Linearizable queries that wait for an index, by the token that the core knows them by."""
        self._snapshot_askers: dict[int, Sender] = {}
        """The same for requests of a snapshot, which has to cover what any server has acknowledged."""
        self._read_token = 0
        self._is_writing = False
        """Whether a message of this turn had to do with a write, of this server or another one."""
        self._is_turn_for_reads_due = False
        self._sleeps = Sleeps(context.now, context.boot_now, self._timing.election_max_s)
        self._timer: Timer | None = None
        self._armed_for = inf
        """When the timer is due."""
        self._reported: tuple[int, str | None, bool] = (-1, None, False)
        """Of the last LeaderChanged: term, leader, and whether it was this server and ready."""
        self._subscribers = ["gateway", "reconciler"]
        """The actors that get LeaderChanged.  Others subscribe with WhoLeads."""
        self._is_report_due = False
        self._linked_at = -1
        """The index of the configuration whose voters the links know."""
        self._handing_over: list[Sender] = []
        """The callers that wait for the outcome of a leadership transfer."""
        self._followed_from: int | None = None
        """The gateway wants to be told when more than this is applied."""
        self._awaiting: list[tuple[Sender, float, float]] = []
        """Watches of the node, each with the index that it has seen and its deadline."""

    async def on_start(self) -> None:
        """Load raft.db; from then on the persistence actor refuses an older incarnation's writes."""
        if self._mark is not None:
            self._mark.open()
        if self._replays.index:
            _free_dropped_state()
        loaded: RaftLoaded = await self.context.ref("persistence").ask(
            RaftLoad(self.context.incarnation), timeout_s=LOAD_TIMEOUT_S
        )
        is_large = loaded.snapshot is not None and loaded.snapshot.size >= FREED_BYTES_MIN
        if is_large and self.context.incarnation > 1 and not self._replays.index:
            _free_dropped_state()  # after a quarantine or a crash
        now = self.context.now()
        self._core = RaftCore(
            self._identity.id, loaded, self._timing, self.context.rng, now, incarnation=self.context.incarnation
        )
        self._core.state.max_level = self._config.max_level
        self._core.changes.wall_us = lambda: time.time_ns() // 1000
        if self._has_target:
            self._core.state.may_serve = self._may_serve
        self._headroom = Headroom(self._identity.memory if self._config.memory_guard else None)
        self._snapshots = SnapshotMaker(
            self.context, self._core, self._applier, self._timing, self._keyspace, self._headroom
        )
        self._chunks = ChunkSender(self.context, self._core, self._send)
        self._evidence = loaded.evidence
        self._damaged_pages = this_thread.damaged_pages
        self._comparison = Comparison(
            self._core,
            self._applier,
            heals=self._mark is None,
            now=self.context.now,
            send=lambda peer, message: self._send([(peer, message)]),
            make_snapshot=self._snapshots.make,
        )
        self._progress = Tracker(_log.info)
        self._loading = Loading(self._core, self._applier, now)
        self.context.after(self._loading.patience_s + TIMER_SLACK_S, Continue())
        self._restoring = Restoring(self._core, self._applier, self.context.reply, has_target=self._has_target)
        self._wall_clock = WallClock(self._core, self._applier, lambda: time.time_ns() // 1_000_000, self.context.now)
        self._identity.time_of_day = lambda: time.time() - self._wall_clock.error_s()
        self._backups = BackupSource(
            self.context,
            self._identity,
            self._core,
            self._applier,
            keyspace=self._keyspace,
            comparison=self._comparison,
            restoring=self._restoring,
            restorer=self._restorer,
        )
        log_clock = LogClock(self._core, self._applier, self._wall_clock)
        self._scheduler = Scheduler(self._core, self._applier, log_clock, self._wall_clock)
        self._guard = MemoryGuard(
            self._core,
            self._config,
            self._loaded_keyspace,
            self._send,
            self.context.now,
            machine=lambda: self._applier.machine,
            meter=self._identity.memory,
        )
        self._proposals = Proposals(
            self._core, self._applier, log_clock, self._scheduler, self.context.now, self._guard
        )
        self._turn = Turn(
            core=self._core,
            propose=self._proposals.propose,
            send=self._send,
            hold=self._chunks.hold,
            write=self._disk.write,
            chunks=self._chunks.send,
            apply=self._apply,
            answer=self._answer,
        )
        # An earlier incarnation may have taken gossip's Adopt, and ended before its first write.
        adopt_cluster(self._core, self._identity, loaded.cluster_id or self._identity.cluster_id)
        if self._found_cluster:
            bootstrap_alone(self._core, self._identity, self._applier, now, has_target=self._has_target)
        self.context.me.tell(Tick())

    def _may_serve(self) -> bool:
        """The clock is read for each batch: after a freeze, clients may be heard before any timer."""
        return self._verdict.may_serve(self.context.boot_now()) or self._core.state.configuration.restoring

    async def on_stop(self) -> None:
        """Take this incarnation out of the shared clock, so that its state can be freed.  Close the mark's file."""
        error_s = time.time() - self._identity.time_of_day()
        self._identity.time_of_day = lambda: time.time() - error_s
        if self._mark is not None:
            self._mark.close()

    def on_turn_end(self) -> None:
        """Do what follows from a batch of messages."""
        core = self._core
        if self._disk.error or core.is_halted:
            self._check_disk()
        self._turn.take()
        state = core.state
        if state.now >= self._headroom.look_at or core.follower.room_bytes < 0:
            self._check_memory()
        if self._identity.level != state.cluster_level:
            self._note_level(state.cluster_level)
        leadership = state.engine.term, state.leader, core.leader.is_established
        if self._awaiting:
            self._wake(everybody=leadership != self._reported)
        if self._is_report_due or leadership != self._reported:
            self._report(leadership)
        if state.configurations.latest_index != self._linked_at:
            self._identity.is_sealed = bool(state.configuration.seal)
            self._link_voters()
        deadline = core.next_deadline()
        if self._applier.next_end_ms is not None or self._applier.has_deadlines:
            deadline = min(deadline, self._scheduler.next_deadline(self.context.now()))
        if deadline < self._armed_for:
            self._arm(deadline)

    # --- from other servers ---------------------------------------------------------------------------------------

    @handles(
        VoteRequest, VoteReply, TimeoutNow, Append, AppendReply, Heartbeat, HeartbeatReply, ReadIndex, ReadIndexReply,
        SnapshotChunk, SnapshotReply, LevelAppend, LevelChunk, Synced,
    )  # fmt: skip
    def _on_peer(self, msg: Any, sender: Sender) -> None:
        server = sender.server
        if not server or server == self._identity.id:
            return
        peer = self._peers.get(server)
        is_news = len(self._peers) < PEERS_MAX if peer is None else peer.address != sender.address
        if is_news:
            self._found_at(server, sender.address)
        self._is_writing = self._is_writing or isinstance(msg, _REPLICATION_MESSAGES)
        self._core.receive(self.context.now(), server, msg)

    @handles(CompareReplicas, Digests, Verdict, CompareWanted, ResyncWanted)
    def _on_comparison(self, msg: Any, sender: Sender) -> None:
        self._comparison.receive(sender.server, msg)
        self._drive_comparison()

    @handles(MemoryReport)
    def _on_memory_report(self, msg: MemoryReport, sender: Sender) -> None:
        if sender.server:
            self._guard.receive(sender.server, msg)

    # --- from the actors of this server ---------------------------------------------------------------------------

    @handles(Propose)
    def _on_propose(self, msg: Propose, sender: Sender) -> None:
        if not self._restoring.is_over and self._restoring.refuses_clients():
            self._applier.refuse([key for key, _ in msg.batch], "no_leader")
            return
        self._is_writing = True
        if self._quota.limit:
            msg = Propose([(key, with_quota(envelope, self._quota.limit)) for key, envelope in msg.batch])
        if self._quota.is_full:
            msg = Propose([(key, without_additions(envelope)) for key, envelope in msg.batch])
        self._proposals.waiting.extend(msg.batch)

    @handles(Expect)
    def _on_expect(self, msg: Expect, sender: Sender) -> None:
        self._core.state.now = self.context.now()
        expect_forwarded(msg, self._core, self._applier, differs=self._identity.id in self._comparison.differences)

    @handles(Read)
    def _on_read(self, msg: Read, sender: Sender) -> None:
        linearizable = self._answer_local(self._loading.hold(msg) if self._loading else msg)
        if linearizable:
            self._read_token += 1
            self._reads[self._read_token] = linearizable
            self._core.read(self.context.now(), self._read_token)

    @handles(Request, LimitedRequest)
    def _on_local_read(self, msg: Request | LimitedRequest, sender: Sender) -> None:
        if sender.routing_id and (
            read := self._local_reads.take(msg, sender, is_leader=self._core.state.engine.is_leader)
        ):
            self._on_read(read, sender)

    def _answer_local(self, read: Read) -> list[Query]:
        if not self._restoring.is_over and self._restoring.refuses_clients():
            for key, _, consistency in read.batch:
                # The gateway keeps a read that finds no leader, and a local one must not wait.
                self._applier.refuse([key], "diverged" if consistency == LOCAL else "no_leader", NOT_RESTORED.encode())
            return []
        self._core.state.now = self.context.now()
        differs = self._identity.id in self._comparison.differences
        return answer_local(read, self._core, self._applier, differs=differs)

    @handles(FoundingStep, EndRestore)
    def _on_restore_step(self, msg: FoundingStep | EndRestore, sender: Sender) -> Json | None:
        return self._restoring.take_step(msg, sender, self._proposals.waiting.append)

    @handles(Follow)
    def _on_follow(self, msg: Follow, sender: Sender) -> None:
        self._followed_from = msg.applied
        self._core.state.news_wanted_until = self.context.now() + NEWS_S

    @handles(AwaitChange)
    def _on_await_change(self, msg: AwaitChange, sender: Sender) -> None:
        now = self.context.now()
        self._awaiting.append((sender, inf if msg.applied is None else msg.applied, now + msg.wait_s))
        if msg.applied is not None:
            self._core.state.news_wanted_until = now + NEWS_S

    @handles(RaftWritten)
    def _on_written(self, msg: RaftWritten, sender: Sender) -> None:
        self._is_writing = True
        sequence = self._disk.on_written(msg)
        if sequence is not None:
            self._core.written(self.context.now(), sequence)
            if self._snapshots.waits_for is not None and sequence >= self._snapshots.waits_for:
                self._snapshots.written()

    @handles(DiskErrorReport)
    def _on_disk_error_report(self, msg: DiskErrorReport, sender: Sender) -> None:
        self._disk.other_error = msg.error

    @handles(RetryDisk)
    def _on_retry_disk(self, msg: RetryDisk, sender: Sender) -> None:
        self._disk.retry()
        if self._disk.error:
            self.context.after(RETRY_S, RetryDisk())

    @handles(Tick)
    def _on_tick(self, msg: Tick, sender: Sender) -> None:
        self._armed_for = inf
        self._sleeps.look()
        self._wall_clock.look(self.context.now())
        if warning := self._wall_clock.warning_to_log(self.context.now()):
            _log.warning("%s", warning)
        self._core.tick(self.context.now())
        if not self._restorer.is_under_way:
            self._snapshots.tick()
        self._guard.look()
        self._comparison.tick()
        self._drive_comparison()
        self._backups.tick()
        if self._core.state.now >= self._progress.due_at:
            self._measure_progress()

    @handles(Continue)
    def _on_continue(self, msg: Continue, sender: Sender) -> None:
        """Have one more turn: it follows every message."""
        self._is_turn_for_reads_due = False
        if msg.ends_break:
            self._is_on_break = False
            # An overdue heartbeat has to leave before the next entry, and its own timer may come after this one.
            self._core.tick(self.context.now())

    @handles(MemberChanged)
    def _on_member(self, msg: MemberChanged, sender: Sender) -> None:
        self._found_at(msg.member.id, msg.member.address)
        self._names[msg.member.id] = msg.member.name

    @handles(PeerGone)
    def _on_peer_gone(self, msg: PeerGone, sender: Sender) -> None:
        state = self._core.state
        # A follower may hear a leader that its configuration does not have yet.
        known = state.peers if state.leader in (None, self._identity.id) else [state.leader]
        for peer in known:
            if self._address(peer) == msg.address:
                self._core.peer_gone(self.context.now(), peer)

    @handles(Configure)
    def _on_configure(self, msg: Configure, sender: Sender) -> Json:
        if msg.kind == "add_standby" and self._keeps_newcomers_out():
            return Json({"ok": False, "reason": "this cluster may have been replaced"})
        reason = self._core.configure(self.context.now(), msg)
        return Json({"ok": not reason, "reason": reason})

    def _keeps_newcomers_out(self) -> bool:
        """An empty server can go over to a successor.  One that has got the log cannot."""
        return self._has_target and not self._may_serve()

    @handles(OwnershipVerdict)
    def _on_ownership(self, msg: OwnershipVerdict, sender: Sender) -> None:
        if sender.is_local:
            self._verdict = msg

    @handles(SetSeal)
    def _on_set_seal(self, msg: SetSeal, sender: Sender) -> Json:
        return Json(self._core.seal(self.context.now(), msg.term, msg.seal))

    @handles(Adopt)
    def _on_adopt(self, msg: Adopt, sender: Sender) -> None:
        adopt_cluster(self._core, self._identity, msg.cluster_id)

    @handles(FoundCluster)
    def _on_found(self, msg: FoundCluster, sender: Sender) -> Json:
        return Json({"ok": bootstrap(self._core, self._identity, msg, self.context.now(), has_target=self._has_target)})

    @handles(WhoLeads)
    def _on_who_leads(self, msg: WhoLeads, sender: Sender) -> None:
        if msg.subscribe and sender.is_local and sender.actor not in self._subscribers:
            self._subscribers.append(sender.actor)
        self._is_report_due = True

    @handles(RaftStatusRequest)
    def _on_status(self, msg: RaftStatusRequest, sender: Sender) -> RaftStatus:
        self._measure_progress()
        evidence = [*filter(os.path.exists, self._evidence)]
        status = replace(
            with_comparison(raft_status(self._core, self._applier, self._disk), self._core, self._comparison),
            warnings=[
                *self._guard.warnings(),
                *self._snapshots.warnings(),
                *self._replays.warnings(self.context.now()),
                *self._wall_clock.warnings(),
                *(
                    f"a copy of the store that differed is kept in {one}: remove it when you have examined it"
                    for one in evidence
                ),
                *(() if self._comparison.needs_operator else self._comparison.lines()),
            ],
            clock_offset_s=self._wall_clock.offset_s(),
            progress=self._progress.shown,
            evidence=evidence,
            restoring=self._core.state.configuration.restoring,
            serves=not self._restoring.refuses_clients(),
            apply_error=self._replays.error(self._applier.applied),
            app=self._identity.app,
        )
        keys = self._keyspace()
        return status if keys is None else replace(with_store(status, keys, self._quota), **self._guard.status_fields())

    def _measure_progress(self) -> None:
        state, work = self._core.state, None
        applied = max(self._applier.applied, FRESH_ANCHOR_INDEX)  # An empty log begins with a committed anchor.
        if self._restorer.is_under_way and state.snapshot:
            work = Work("loading the snapshot", state.snapshot.size - self._restorer.bytes_left, state.snapshot.size)
        elif (self._loading or state.loads_until) and applied < state.engine.commit:
            first = min(applied, state.snapshot.index) if state.snapshot else 0
            work = Work("replaying the log", applied - first, state.engine.commit - first)
        elif (keys := self._keyspace()) and keys.indexes.building:
            work = index_builds(keys)
        self._progress.measure(self.context.now(), work)

    @handles(BackupRequest, CutRequest, StoreRequest)
    def _on_backup(self, msg: BackupRequest | CutRequest | StoreRequest, sender: Sender) -> Json:
        return self._backups.answer(msg, sender, is_loading=self._loading is not None)

    @handles(PreviewRequest)
    def _on_preview(self, msg: PreviewRequest, sender: Sender) -> None:
        self._backups.preview(msg, sender)

    def _keyspace(self) -> Keyspace | None:
        """The state of the key-value store; None for another state machine."""
        machine = self._applier.machine
        store = machine.inner if isinstance(machine, SessionMachine) else machine
        return store.keyspace if isinstance(store, KeyValueStore) else None

    def _loaded_keyspace(self) -> Keyspace | None:
        return None if self._loading or self._restorer.is_under_way else self._keyspace()

    @handles(ViewRequest)
    def _on_view(self, msg: ViewRequest, sender: Sender) -> RaftView:
        return raft_view(self._core)

    @handles(ProbeDisks)
    def _on_probe_disks(self, msg: ProbeDisks, sender: Sender) -> None:
        self._core.probe_disks(self.context.now())

    @handles(TransferLeadership)
    def _on_transfer(self, msg: TransferLeadership, sender: Sender) -> Json | None:
        target = ""
        if msg.target:
            server = self._core.state.configuration.named(msg.target)
            if server is None:
                return Json({"ok": False, "reason": f"there is no server named {msg.target} in the configuration"})
            target = server.id
        reason = self._core.transfer(self.context.now(), target, is_stopping=msg.is_stopping)
        if reason:
            return Json({"ok": False, "reason": reason})
        self._handing_over.append(sender)
        return None

    @handles(Verify)
    def _on_verify(self, msg: Verify, sender: Sender) -> None:
        self._comparison.verify(lambda report: self.context.reply(sender, Json(report)))
        self._drive_comparison()

    @handles(Keep)
    def _on_keep(self, msg: Keep, sender: Sender) -> None:
        self._comparison.keep(msg.name, lambda report: self.context.reply(sender, Json(report)))
        self._drive_comparison()

    @handles(TakeSnapshot)
    def _on_take_snapshot(self, msg: TakeSnapshot, sender: Sender) -> Json | None:
        machine = self._applier.machine
        if msg.only_if_used and isinstance(machine, SessionMachine) and not machine.is_used:
            return Json({"ok": False, "index": 0, "reason": "no command was applied"})
        if msg.only_if_used:  # a server that stops does not wait for a leader
            self._snapshots.make_for(sender, self._applier.applied)
        else:
            self._read_token += 1
            self._snapshot_askers[self._read_token] = sender
            self._core.read(self.context.now(), self._read_token)
        return None

    # --- the turn -------------------------------------------------------------------------------------------------

    def _drive_comparison(self) -> None:
        """Have a tick come for the next step of a digest, and a quarantine put on disk."""
        self._backups.compared()
        if self._comparison.digester.due_at < self._armed_for:
            self._arm(self._comparison.digester.due_at)
        if self._core.state.quarantine.is_evidence_due:
            self.context.ref("persistence").tell(QuarantineStore(self._core.state.quarantine.why))

    def _check_memory(self) -> None:
        """Decide what this server has the memory to take. Heartbeats bring further turns while it waits."""
        core, headroom = self._core, self._headroom
        loading_bytes = self._restorer.bytes_left if self._restorer.is_under_way else 0
        journal = core.state.journal
        headroom.log_bytes_max = self._guard.log_bytes_max
        headroom.look(self.context.now(), loading_bytes, journal.bytes_after(self._applier.applied))
        core.follower.is_paused = headroom.is_short and must_pause(
            core.state, headroom.allowance_bytes, self._snapshots.in_progress
        )
        core.follower.room_bytes = headroom.intake_bytes
        self._proposals.held_bytes_max = headroom.waiting_bytes
        self._proposals.holds_large = headroom.margin <= 0 and self._snapshots.in_progress is not None

    def _check_disk(self) -> None:
        """Have the core stop while the disk refuses writes: a server that cannot keep entries must not lead."""
        core = self._core
        # A halted core wants no ticks, which look for sleeps otherwise.
        self._sleeps.look()
        if self._is_pausing:
            if self.context.now() < self._replays.retry_at:
                return
            self._is_pausing = False
            core.resume(self.context.now())
        if self._disk.error and not core.is_halted:
            core.halt(self.context.now())
            self.context.after(RETRY_S, RetryDisk())
        elif core.is_halted and not self._disk.error:
            core.resume(self.context.now())

    def _send(self, messages: Iterable[tuple[str, object]]) -> None:
        for peer, msg in messages:
            ref = self._peers.get(peer)
            if ref is None and (address := self._address(peer)):
                ref = self.context.ref("raft", address)
            if ref is not None:
                ref.tell(msg)
        # ZeroMQ's thread has the messages now, and may wait for the processor that this thread occupies.
        os.sched_yield()

    def _found_at(self, server: str, address: str) -> None:
        """Record that another server was heard of at this address."""
        has_moved = self._address(server) != address
        self._peers[server] = self.context.ref("raft", address)
        self._is_report_due |= has_moved and server == self._core.state.leader
        if has_moved:
            self._linked_at = -1

    def _link_voters(self) -> None:
        """Keep links to the other voters: across an ocean one takes longer to make than an election."""
        state = self._core.state
        self._linked_at = state.configurations.latest_index
        others = state.configuration.voters - {self._identity.id} if state.is_voter else ()
        self.context.ref("links").tell(KeepLinks([address for peer in others if (address := self._address(peer))]))

    def _address(self, peer: str) -> str:
        """Where a server was heard of last, else its address in the configuration, else ""."""
        ref = self._peers.get(peer)
        if ref is None:
            server = self._core.state.configuration.get(peer)
            return server.address if server else ""
        return ref.address or ""

    def _name(self, leader: str) -> str:
        """A leader's name for the log, the beginning of its id if it has none, "nobody" for ""."""
        server = self._core.state.configuration.get(leader)
        return server.name if server else self._names.get(leader) or leader[:ID_CHARS_SHOWN] or "nobody"

    def _apply(self) -> None:
        core = self._core
        if self._is_on_break or self._restorer.is_under_way or self._preloader.is_under_way:
            return
        if core.restore is not None:
            self._begin_restore()
            return
        entries = core.committed(APPLY_ENTRIES_PER_TURN)
        began = now = self.context.now()
        applied_bytes = 0
        for entry in entries:
            if self._preloader.begin_if_due(self._applier.machine):
                break
            before = now
            if now < self._replays.retry_at and entry[1] == self._replays.index:
                self._pause(now)
                break
            self._apply_entry(entry)
            applied_bytes += len(entry[0])
            now = self.context.now()
            core.took(now, entry[1], now - before)
            if now - before >= SLOW_ENTRY_S:
                _log.warning(
                    "the state machine took %.0f ms for one entry, and all other requests had to wait; do less work "
                    "in each command",
                    (now - before) * 1000,
                )
            if entry[1] == self._comparison.digester.index:
                self._comparison.digester.reached()
                self._drive_comparison()
            if now - began >= APPLY_TURN_S:
                # Every message brings another turn. Only a timer comes after all the sockets that are waiting.
                self._is_on_break = True
                self.context.after(0.0, Continue(ends_break=True))
                break
        if 0 < core.state.loads_until <= self._applier.applied:
            self._go_on()  # The next turn tells the leader.
        core.applied(self._applier.applied)
        if self._quota.limit:
            self._check_quota()
        self._guard.look(applied_bytes)
        if self._proposals.awaits_apply or (core.applied_index < core.state.engine.commit and not self._is_pausing):
            self._proposals.awaits_apply = False
            self._go_on()
        self._snapshots.replay_cost.spent_s += now - began
        self._snapshots.make_if_due()
        self._packer.begin_if_due(self._applier.store, self._snapshots.replay_cost)

    def _begin_restore(self) -> None:
        if self._snapshots.in_progress is not None:
            return  # That snapshot holds the old store, and is given up after its next write.
        restore = self._core.take_restore()
        if restore is None:
            return
        if self._is_machine_reused:
            self._applier.holds_reads = True
        else:
            self._restorer.drop_store(self._applier)
        self._comparison.digester.drop()
        self._restorer.begin(restore)

    def _apply_entry(self, entry: Entry) -> None:
        if self._mark is not None:
            self._mark.set(entry[1])
        is_lost = False
        try:
            self._applier.apply([entry])
        except StateLostError as error:
            _log.error("%s", self._replays.failed(error, self.context.now()), exc_info=error.__cause__)
            is_lost = True
        except SystemExit:
            _log.critical("the process is exiting while the state machine applies entry %d. %s", entry[1], WAY_OUT)
            raise
        if self._mark is not None:
            self._mark.set(0)
        if is_lost:
            # Outside of the handler: the supervisor keeps this exception, and the cause's frames hold the whole state.
            raise StartAnew(f"its state was dropped at entry {entry[1]}")

    def _pause(self, now: float) -> None:
        """Halt until the failed entry is tried again: a server that cannot apply must not lead."""
        if not self._is_pausing:
            self._is_pausing = True
            self._core.halt(now)
            self.context.after(self._replays.retry_at - now + TIMER_SLACK_S, Continue())

    def _restored(self, machine: StateMachine, index: int) -> None:
        self._applier.replace(machine, index, self._core.state.configurations.at(index).level)
        self._core.restored(index)
        self._comparison.restored()
        self._set_retention()
        self._snapshots.restored(self._restorer.took_s)
        self._check_quota()
        self._go_on()

    def _set_retention(self) -> None:
        if keys := self._keyspace():
            keys.history.retention = self._retention

    def _check_quota(self) -> None:
        if keys := self._keyspace():
            self._quota.check(keys)

    def _go_on(self) -> None:
        self.context.me.tell(Continue())

    def _answer(self) -> None:
        core, applier = self._core, self._applier
        if self._loading and self._loading.is_over(self.context.now()):
            held, self._loading = self._loading.held, None
            self._guard.loaded()
            if self._proposals.waiting:
                self._go_on()
            if held.batch:
                self._answer_local(held)
        if core.reads.ready or core.reads.failed:
            self._answer_reads()
        applier.quiet_turns = 0 if self._is_writing else applier.quiet_turns + 1
        self._is_writing = False
        if applier.has_due:
            applier.read_on()
        if this_thread.damaged_pages != self._damaged_pages:
            # No answer of this turn leaves: the clients ask again.
            _log.error("%s", self._replays.found_damage(applier.applied, self.context.now()))
            raise StartAnew("its state was dropped because of a damaged page")
        if applier.answers:
            self._send_answers()
        if applier.has_due and not self._is_turn_for_reads_due:
            # By a timer: a message to oneself would overtake what sockets have brought meanwhile.
            self._is_turn_for_reads_due = True
            self.context.after(0.0, Continue())
        followed_from = self._followed_from
        if followed_from is not None and (applier.applied > followed_from or core.state.why_no_reads):
            self._followed_from = None
            self._gateway.tell(AppliedUpTo(applier.applied))
        if self._handing_over and not core.handover.is_under_way:
            self._answer_transfer()

    def _send_answers(self) -> None:
        applier = self._applier
        needs_age, answers = applier.needs_age, applier.take_answers()
        if self._local_reads.open:
            answers = self._local_reads.answer(answers, applier.applied)
        if self._restoring.askers:
            answers = self._restoring.answer(answers)
        if answers:
            self._gateway.tell(Results(answers, applier.applied, self._age_ms() if needs_age else AGE_UNKNOWN_MS))

    def _wake(self, *, everybody: bool) -> None:
        now, applied = self.context.now(), self._applier.applied
        awaiting, self._awaiting = self._awaiting, []
        for sender, seen, deadline in awaiting:
            if now >= deadline:
                continue
            if everybody or applied > seen:
                self.context.reply(sender, AppliedUpTo(applied))
            else:
                self._awaiting.append((sender, seen, deadline))

    def _answer_reads(self) -> None:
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

    def _answer_transfer(self) -> None:
        lost_it = not self._core.state.engine.is_leader
        why = "the other server did not take over within an election timeout, so this server remains the leader"
        answer = {"ok": True, "reason": ""} if lost_it else {"ok": False, "reason": why, "tried": True}
        for sender in self._handing_over:
            self.context.reply(sender, Json(answer))
        self._handing_over.clear()

    def _age_ms(self) -> int:
        self._sleeps.look()
        fresh_at = self._core.leader.fresh_at()
        # A successor may have served for any time.
        if fresh_at == -inf or self._core.state.configuration.seal or self._verdict.why_replaced:
            return AGE_UNKNOWN_MS
        return max(0, int((self.context.now() - fresh_at + self._sleeps.since(fresh_at)) * 1000))

    def _note_level(self, level: int) -> None:
        self._identity.level = level
        if 0 < self._config.max_level < level:
            _log.warning(
                "the cluster has already reached level %d, and --max-level %d cannot lower it. This server works at "
                "the cluster's level. To go back to an earlier release, restore a backup into a new cluster",
                level,
                self._config.max_level,
            )

    def _report(self, leadership: tuple[int, str | None, bool]) -> None:
        """Tell the subscribers that leadership has changed, or say it again to one that has begun anew."""
        term, leader, is_ready = leadership
        is_me = leader == self._identity.id
        address = self._identity.address if is_me else self._address(leader or "")
        changed = LeaderChanged(term, leader or "", address, is_me, is_ready)
        if leader != self._reported[1]:
            _log.info("term %d: %s leads", term, self._name(leader or ""))
        self._reported, self._is_report_due = leadership, False
        for actor in self._subscribers:
            self.context.ref(actor).tell(changed)

    def _arm(self, deadline: float) -> None:
        """Set the timer for the core's next deadline.  An early Tick does no harm."""
        self._armed_for = deadline
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.context.after(max(deadline - self.context.now(), 0.001), Tick())
