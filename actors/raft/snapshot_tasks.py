"""The Raft actor's work that takes longer than a turn, and so runs in tasks while the server goes on.

- `SnapshotRestorer` loads a snapshot from the disk into a new state machine, at a start or when the leader sends one.
- `Preloader` loads a backup that a restore has uploaded, for a program's own state machine.
- `Packer` does the indexing and compressing that a large change has left for later.
- `SnapshotMaker` decides when a snapshot is due. It freezes the state, has the chunks stored a few at a time, and then
  tells the core, which drops the log that the snapshot replaces.
- `ChunkSender` reads the chunks of a snapshot from the disk for a peer that needs them (core/snapshots.py).

The persistence actor does all reading and writing. A snapshot's chunks are first staged, and one last write then puts
the snapshot in force. `Headroom` (memory/headroom.py) tells the margin, and whether the server is short of memory.

Two words have a second meaning here. `SnapshotRestorer` restores a snapshot, but elsewhere a restore is that of a
backup, which is uploaded through the log in parts. Until its last entry, those parts are called staged too
(`staged_bytes`). A `RestorableStore` is the key-value store that can take such a restore, a `RestorableMachine` is the
same for a program's own state machine, and both are a `StagingMachine`.
"""

import asyncio
import gc
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from sys import maxsize
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from actors.config import RaftTiming
from actors.raft.apply.applier import Applier
from actors.raft.core.core import RaftCore
from actors.raft.core.journal import ENTRY_OVERHEAD_BYTES
from actors.raft.core.lineage import label
from actors.raft.core.messages import (
    SnapshotChunk,
    Tick,
)
from actors.raft.memory.headroom import Headroom
from actors.raft.memory.snapshot_fit import SnapshotTooLargeError, while_they_fit
from actors.raft.replay_cost import ReplayCost
from actors.runtime.actor import AskError, Context, Sender
from storage.backup.restorable_machine import RestorableMachine, StagingMachine
from storage.backup.restorable_store import RestorableStore
from storage.disk.raft_messages import (
    SnapshotHold,
    SnapshotPiece,
    SnapshotRead,
    SnapshotSave,
    SnapshotStage,
    SnapshotStaged,
)
from storage.kv.state.keyspace import Keyspace
from storage.kv.store import KeyValueStore, unlink
from storage.state_machine import StateMachine, machine_error_text, snapshot_of
from transport.system.freeing import free_in_steps
from transport.system.memory import memory_limit, trim_heap
from transport.telemetry.logs import logger
from transport.wire import Json

READ_TIMEOUT_S = 60.0
STAGE_TIMEOUT_S = 60.0
CHUNK_TIMEOUT_S = 10.0

SPEED_FACTOR = 2
"""A snapshot is written at least this many times as fast as the log grows: only its end frees the log's memory."""
TIGHT_SPEED_FACTOR = 4
"""This replaces SPEED_FACTOR while the margin is smaller than the last snapshot. New entries then take twice their size
in memory, because the snapshot in progress keeps the old pages that they replace."""
STEP_CHUNKS_MAX = 64
"""The most chunks in one write."""
CHUNKING_S = 0.005
"""How long chunks are made before a pause for the event loop. Entries are applied in each such pause, and the write
then needs more chunks to keep ahead of the log. So pauses should be rare."""
PACKING_DELAY_S = 0.05
"""Packing begins this long after a large change, so that the requests which have waited for the change go first."""
PACKING_PAUSE_S = 0.001
"""The pause between two pieces of packing. Without it, a request would wait for a piece at each actor on its way."""
DAY_S = 24 * 3600.0
"""How old the last snapshot may get."""
PAUSE_AFTER_FAILURE_S = 30.0
"""The pause after a failed snapshot: a full disk would still be full at the next entry."""
LOOK_PERIOD_S = 30.0
"""How often a server looks whether a snapshot would free much of its disk."""
FREED_BYTES_MIN = 8 * 1024 * 1024
"""Less data than this is not worth a snapshot or a garbage collection to free it."""
_START_S = max(0.1, time.process_time() / 2)
"""A low estimate of how long a start without data takes here: half the processor time used up to this import."""
_LOAD_SHARE = 0.25
"""Only this share of a load's duration counts as work, because a load also waits for the disk and the event loop."""
_STAGED_BYTES_MAX = 1 << 30
"""The size up to which the log of a restore may put a snapshot off. A memory limit lowers it to an eighth of that
limit."""
_UNCONFIRMED = (
    "no leader answered, so the snapshot contains only what this server has applied, and may be missing later writes"
)
_OVERTAKEN = "a newer snapshot arrived from the leader in the meantime"

_log = logger("quorate.raft")


class _Replaced(Exception):  # noqa: N818 - no error: it ends one restore because another is due
    """A newer snapshot is in force, and the chunks of the one that is being restored are gone."""


class _Aborted(Exception):  # noqa: N818 - the same
    """The actor has ended, and its thread is to end too."""


class SnapshotRestorer:
    """Sets a new state machine to a snapshot, in a thread, while this server goes on. One restore at a time.

    The thread has the state machine to itself and shares nothing else: the event loop fetches every chunk for it.
    ``done(machine, index)`` is called when all is restored; ``replaced()`` when a newer snapshot has arrived meanwhile,
    which is to be restored instead. is_guarded: whether a snapshot that does not fit into memory is refused.
    """

    def __init__(
        self,
        context: Context,
        machine: Callable[[], StateMachine],
        done: Callable[[StateMachine, int], None],
        replaced: Callable[[], None],
        *,
        is_guarded: bool = False,
    ) -> None:
        self._is_guarded = is_guarded
        self._context = context
        self._machine = machine
        self._done = done
        self._replaced = replaced
        self._has_ended = False
        """Tells the thread that the task has ended, so that it stops at the next chunk."""
        self._dropped: list[object] = []
        """The old state machine, which `_restore` frees in steps before it loads the new one."""
        self.is_under_way = False
        self.took_s = 0.0
        """How long the last restore took."""
        self.bytes_left = 0
        """How much of the snapshot has yet to be read."""

    def drop_store(self, applier: Applier) -> None:
        """Take the applier's store away, to be freed before the next restore: there may be no memory for two."""
        if applier.store is not None and applier.store.revision:  # At revision 0 there is nothing to free.
            store = applier.store
            self._dropped.append(applier.machine)
            # An empty machine stands in, and reads wait until the restore is done. `unlink` cuts the old store's
            # cycles, so that it can be freed without the garbage collector.
            applier.replace(self._machine(), applier.applied)
            applier.holds_reads = True
            unlink(store)

    def begin(self, snapshot: SnapshotSave) -> None:
        """Start. A failure ends the actor, and its successor loads what is on disk then."""
        self.is_under_way, self.bytes_left = True, snapshot.size
        self._context.spawn(self._restore(snapshot), name="restore")

    async def _restore(self, snapshot: SnapshotSave) -> None:
        if self._dropped:
            await free_in_steps(self._dropped)
        machine = self._machine()
        loop = asyncio.get_running_loop()
        began = self._context.now()
        try:
            if snapshot.total:
                await loop.run_in_executor(None, self._load, machine, snapshot, loop)
        except _Replaced:
            self.is_under_way = False
            _log.info("a newer snapshot arrived while the snapshot at index %d was being restored", snapshot.index)
            self._replaced()
            return
        except BaseException:
            # The thread outlives a task that is cancelled, and must not go on to the end of a large snapshot.
            self._has_ended = True
            raise
        self.is_under_way, self.took_s = False, self._context.now() - began
        _log.info("restored the snapshot at index %d in %.2f s", snapshot.index, self.took_s)
        self._done(machine, snapshot.index)

    def _load(self, machine: StateMachine, snapshot: SnapshotSave, loop: asyncio.AbstractEventLoop) -> None:
        chunks = self._chunks(snapshot, loop)
        try:
            machine.restore(while_they_fit(chunks, snapshot.size) if self._is_guarded else chunks)
        except SnapshotTooLargeError as error:
            refusal = str(error)
        else:
            return
        # The traceback of the caught error holds all that was loaded, and the server needs some memory to stop. So only
        # its text is kept, and a new error is raised once that memory is free.
        gc.collect()
        trim_heap()
        raise SnapshotTooLargeError(refusal)

    def _chunks(self, snapshot: SnapshotSave, loop: asyncio.AbstractEventLoop) -> Iterator[bytes]:
        """The chunks for the thread, each fetched when it is wanted."""
        for number in range(snapshot.total):
            if self._has_ended:
                raise _Aborted
            piece = asyncio.run_coroutine_threadsafe(self._read(SnapshotRead(snapshot.index, number)), loop).result()
            if piece is None:
                raise _Replaced
            yield piece

    async def _read(self, wanted: SnapshotRead) -> bytes | None:
        piece: SnapshotPiece = await self._context.ref("persistence").ask(wanted, timeout_s=READ_TIMEOUT_S)
        self.bytes_left -= len(piece.data or b"")
        return piece.data


class Preloader:
    """Loads an uploaded backup in a thread, ahead of the entry that puts it in place.

    All servers apply that entry at about the same time, so loading a large backup in the event loop would silence the
    whole cluster.
    """

    def __init__(self, context: Context, done: Callable[[], None]) -> None:
        self._context = context
        self._done = done
        self.is_under_way = False
        """Nothing may be applied meanwhile."""

    def begin_if_due(self, machine: StateMachine) -> bool:
        """Begin if all parts of a backup have arrived. Returns whether a load is under way."""
        if type(machine) is RestorableMachine:
            # This is an empty state machine to load the backup into. It is handed out once for each complete upload.
            instance = machine.take_preload()
            if instance is not None:
                self.is_under_way = True
                self._context.spawn(self._load(machine, instance), name="backup")
        return self.is_under_way

    async def _load(self, machine: RestorableMachine, instance: StateMachine) -> None:
        await asyncio.to_thread(machine.preload, instance)
        self.is_under_way = False
        self._done()


class Packer:
    """Updates the indexes and packs the pages that a large change has left for later, while the server continues."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._is_under_way = False

    def begin_if_due(self, store: KeyValueStore | None, cost: ReplayCost) -> None:
        """Call this after entries were applied. A replay would repeat the work, so it is added to the cost."""
        if store is None:
            return
        keys = store.keyspace
        if keys.has_postponed_work and not self._is_under_way:
            self._is_under_way = True
            self._context.spawn(self._pack(keys, cost), name="pack")

    async def _pack(self, keys: Keyspace, cost: ReplayCost) -> None:
        await asyncio.sleep(PACKING_DELAY_S)
        while keys.has_postponed_work:
            began = self._context.now()
            keys.do_postponed_work()
            cost.spent_s += self._context.now() - began
            await asyncio.sleep(PACKING_PAUSE_S)
        self._is_under_way = False


class _SnapshotWaiter(NamedTuple):
    """Who waits for a snapshot, the index that it has to cover, and a remark for the answer."""

    asker: Sender
    covers: int
    remark: str


class SnapshotMaker:
    """Makes snapshots of the state machine, one at a time and chunk by chunk, while this server goes on.

    keyspace: gives the state of the key-value store, or None for another state machine.

    A snapshot begins when the log has grown enough (`make_if_due`), when it would free much room or save a restart much
    work (`tick`), or on request (`make_for`). `in_progress` is set while its chunks are staged, and then `waits_for`
    until the write that puts it in force is on disk.
    """

    def __init__(
        self,
        context: Context,
        core: RaftCore,
        applier: Applier,
        timing: RaftTiming,
        keyspace: Callable[[], Keyspace | None] = lambda: None,
        headroom: Headroom | None = None,
    ) -> None:
        self._context = context
        self._core = core
        self._applier = applier
        self._timing = timing
        self._headroom = headroom or Headroom()
        self.in_progress: int | None = None
        """The index of the snapshot that is being made."""
        self._not_before = -inf
        """The end of the pause after a failed snapshot."""
        self._old_at = context.now() + DAY_S
        """When the last snapshot is too old. One from before this start counts as made at the start."""
        self._keyspace = keyspace
        self._staged_bytes_max = min(_STAGED_BYTES_MAX, (memory_limit() or maxsize) // 8)
        self._saved_bytes = 0
        """The uncompressed size of the store and its history in the last snapshot. It is 0 for another state
        machine."""
        self._look_at = context.now() + LOOK_PERIOD_S
        self._requests: list[_SnapshotWaiter] = []
        """The requests for a snapshot that have no answer yet."""
        self.waits_for: int | None = None
        """The sequence number of the write that puts the finished snapshot in force, until the actor calls
        `written`."""
        self._is_failing = False
        self.replay_cost = ReplayCost(context.now(), _START_S)
        self._chunking_s = 0.0
        """How long it took to make the chunks of the latest snapshot. Loading them takes longer."""

    def warnings(self) -> list[str]:
        """A line for `health` from a failed snapshot until one succeeds. Anybody may read it, so it quotes no error."""
        if self._is_failing:
            return ["snapshots are failing, so the Raft log keeps growing: run `raft snapshot` to see why"]
        return []

    def make_if_due(self) -> None:
        """Begin a snapshot if enough has been applied since the last one.

        How much is enough depends on the size of the state, so that a large state is not written anew for a few
        entries. A day after the last snapshot, any entry is enough, because the state may have shrunk while the old
        snapshot keeps its room on disk. A server that is short of memory makes its snapshots sooner.

        A server that is replaying its log makes none, because clients are waiting for it and the next snapshot would be
        due soon. A follower that pauses for lack of memory first applies what it has, because the snapshot would keep
        the pages that those entries replace.
        """
        if self._requests:
            self._serve()
        last, timing, headroom = self._core.state.snapshot, self._timing, self._headroom
        entries = self._applier.applied - (last.index if last else 0)
        size = self._applier.bytes_since_snapshot
        now = self._context.now()
        if now < self._old_at:
            # The log has to pass two thresholds. The first is fixed by the settings, in entries or in bytes, and the
            # second grows with the state.
            if entries < timing.snapshot_entries and size < self._log_bytes:
                return
            log_bytes = size + entries * ENTRY_OVERHEAD_BYTES
            due_bytes = self._log_bytes_due(last.size if last else 0)
            if headroom.is_short:
                due_bytes = min(due_bytes, headroom.log_bytes)
            if log_bytes < due_bytes:
                return
            if self._is_mostly_staged(log_bytes):
                return
        if not self._is_replaying():
            self.make()

    def _is_replaying(self) -> bool:
        """Whether so much of the log is still to be applied that a snapshot should wait."""
        state = self._core.state
        unapplied = state.engine.commit - self._applier.applied
        # While a server loads its state or pauses for lack of memory, it first applies all that it has.
        if unapplied > 0 and (state.loads_until or self._core.follower.is_paused):
            return True
        # Otherwise it waits only if the next snapshot would be due at once, and only if it has the memory to wait.
        return unapplied > self._timing.snapshot_entries and not self._headroom.is_short

    @property
    def _log_bytes(self) -> int:
        """The size of the log from which a snapshot is considered: the setting, or less if memory is tight."""
        return min(self._timing.snapshot_bytes, self._headroom.log_bytes_max)

    def _log_bytes_due(self, snapshot_bytes: int) -> int:
        """The size of the log at which a snapshot is due, given the size of the last snapshot on disk.

        That is half the uncompressed size of the state. But the log is in memory, where a key-value store is compressed
        and takes about as much as its snapshot. So a store's log may grow only to a quarter of the snapshot, or to
        `_log_bytes` if that is more. For example, a store of 4,000 MiB with a snapshot of 1,000 MiB is due at 250 MiB.
        """
        half = max(snapshot_bytes, self._saved_bytes) // 2
        return min(half, max(self._log_bytes, snapshot_bytes // 4)) if self._saved_bytes else half

    def _is_mostly_staged(self, log_bytes: int) -> bool:
        """Whether a snapshot would mostly copy the parts of a restore from the log, and so can wait for its end."""
        machine = self._applier.machine
        staged_bytes_max = min(self._staged_bytes_max, 4 * self._headroom.log_bytes_max)
        if isinstance(machine, RestorableStore) and log_bytes > staged_bytes_max:
            # The store has decoded the parts and keeps none of them, so a snapshot would free the log's copy.
            return False
        return isinstance(machine, StagingMachine) and machine.staged_bytes > log_bytes // 2

    def tick(self) -> None:
        """Begin a snapshot that is old, frees much room or follows much work, also while nothing is applied."""
        now, machine = self._context.now(), self._applier.machine
        # `leftovers` is the data that a large restore has just replaced. It is freed, and a snapshot becomes due,
        # because otherwise each start and each new server would repeat the restore from the log.
        if type(machine) is RestorableStore and machine.leftovers:
            leftovers, machine.leftovers = machine.leftovers, []
            self._context.spawn(free_in_steps(leftovers), name="free")
            self._old_at = self._look_at = now
        if now >= self._look_at:
            self._look_at = now + LOOK_PERIOD_S
            if not self._is_replaying() and (now >= self._old_at or self._would_free_much()):
                self.make()
        if now >= self.replay_cost.look_at and (keys := self._keyspace()):
            # `charged_bytes` is the uncompressed size of the store and its indexes.
            is_due = self.replay_cost.look(now, keys.charged_bytes, is_building=bool(keys.indexes.building))
            if is_due and not self._is_replaying() and not self._is_mostly_staged(self._applier.bytes_since_snapshot):
                self.make()

    def restored(self, took_s: float = 0.0) -> None:
        """Note that the state has been loaded from the last snapshot, which took `took_s` seconds."""
        self._cost_settler()(_LOAD_SHARE * took_s)
        self._saved_bytes = self._store_bytes()
        self._serve()

    def make(self) -> None:
        """Begin a snapshot, unless one is in the making or has just failed."""
        if self._context.now() >= self._not_before:
            self._begin()

    def make_for(self, asker: Sender, index: int | None) -> None:
        """Answer `asker` once a snapshot on disk covers this index, and all that is applied now.

        The index is None if no leader has confirmed one. The answer then warns that later writes may be missing.
        """
        covers = max(index or 0, self._applier.applied)
        self._requests.append(_SnapshotWaiter(asker, covers, _UNCONFIRMED if index is None else ""))
        self._serve("nothing new since the last snapshot")

    def written(self) -> None:
        """The snapshot is on disk: answer those who asked."""
        self.waits_for, self._is_failing = None, False
        self._serve()

    def give_up(self, index: int, reason: str, *, is_overtaken: bool = False) -> None:
        """Log a failed snapshot, and refuse those who asked for one.

        The next attempt has to wait a while. But if a newer snapshot from the leader has overtaken this one, nothing is
        wrong with this server, so there is neither a wait nor a warning in `health`.
        """
        if not is_overtaken:
            self._not_before = self._context.now() + PAUSE_AFTER_FAILURE_S
        self._is_failing = not is_overtaken
        _log.warning("gave up on the snapshot at index %d: %s", index, reason)
        self._refuse(index, reason)

    def _store_bytes(self) -> int:
        keys = self._keyspace()
        return 0 if keys is None else keys.snapshot_bytes

    def _cost_settler(self) -> Callable[[float], None]:
        """Note the present state for the `ReplayCost`, and return the function to call once its snapshot is in force.

        That function takes an estimate of how long loading the snapshot would take.
        """
        keys, cost = self._keyspace(), self.replay_cost
        size, is_building = (keys.charged_bytes, bool(keys.indexes.building)) if keys else (0, False)
        return partial(cost.saved, cost.spent_s, size, is_building=is_building)

    def _would_free_much(self) -> bool:
        """Whether half of the last snapshot and the log after it is data that the next one would not have."""
        keys, last, logged = self._keyspace(), self._core.state.snapshot, self._applier.bytes_since_snapshot
        if keys is None or last is None or self._is_mostly_staged(logged):
            return False
        # The disk holds the last snapshot's data and the log, and the next snapshot would hold only the present data.
        return self._saved_bytes + logged - keys.snapshot_bytes >= max(FREED_BYTES_MIN, (last.size + logged) // 2)

    def _serve(self, remark: str = "") -> None:
        """Answer the requests that the snapshot on disk covers, and begin another for those whose index is applied.

        `remark` goes into the answers that have no remark of their own.
        """
        # A store in quarantine is known to be wrong, so it must not be saved.
        if why := self._core.state.quarantine.why:
            self._refuse(self._applier.applied, why)
        if self.waits_for is not None:
            return  # The core already names the new snapshot, but it is not on disk yet. `written` calls this again.
        last = self._core.state.snapshot
        requests, self._requests = self._requests, []
        for waiter in requests:
            if last is not None and waiter.covers <= last.index:
                self._context.reply(
                    waiter.asker, Json({"ok": True, "index": last.index, "reason": waiter.remark or remark})
                )
            else:
                self._requests.append(waiter)
        if any(waiter.covers <= self._applier.applied for waiter in self._requests):
            self._begin()

    def _begin(self) -> None:
        if self.in_progress is not None or self._core.state.quarantine.why:
            return
        last = self._core.state.snapshot
        if last is not None and self._applier.applied <= last.index:
            return
        try:
            # This freezes the state as of now. Its chunks can then be made bit by bit, while further entries are
            # applied.
            view = iter(snapshot_of(self._applier.machine))
        except Exception as error:
            self.give_up(self._applier.applied, _log_machine_error(error))
            return
        self._old_at = self._context.now() + DAY_S
        state, index = self._core.state, self._applier.applied
        self.in_progress = index
        # The label also holds the lineage, which says where this copy of the state came from. Copies that descend from
        # one snapshot share its damage, so they must not outvote another copy together.
        configuration = label(state.configurations.at(index), state.lineage)
        making = self._make(index, configuration, view, self._store_bytes(), self._cost_settler())
        self._context.spawn(making, name="snapshot")

    async def _make(
        self, index: int, configuration: bytes, view: Iterator[bytes], store_bytes: int, settle: Callable[[float], None]
    ) -> None:
        """Stage the chunks of a frozen view, and then save them as the snapshot at this index.

        `store_bytes` and `settle` were taken when the view was frozen, and are used only if the snapshot succeeds.
        """
        self._chunking_s = 0.0
        # The bytes of the log are counted anew from here. If the snapshot fails, those it covers are added again.
        covered, self._applier.bytes_since_snapshot = self._applier.bytes_since_snapshot, 0
        term = self._core.state.journal.term_at(index)
        persistence = self._context.ref("persistence")
        count = size = 0
        error = ""
        while not self._is_overtaken(index):
            chunks, error = await self._next_step(view, size)
            if error or not chunks:
                break
            stage = SnapshotStage(self._context.incarnation, count, chunks)
            staged: SnapshotStaged = await persistence.ask(stage, timeout_s=STAGE_TIMEOUT_S)
            error = staged.error
            if error:
                break
            count += len(chunks)
            size += sum(map(len, chunks))
        self.in_progress = None
        if self._is_overtaken(index):
            error = ""  # The disk refuses further chunks once the newer snapshot is in force.
        # The term is None only if the log no longer has this index, because the leader's snapshot has replaced it.
        if error or term is None or self._is_overtaken(index):
            self._applier.bytes_since_snapshot += covered
            self.give_up(index, error or _OVERTAKEN, is_overtaken=not error)
            self._context.me.tell(Tick())  # A leader's snapshot may be waiting for a turn in which it is loaded.
            return
        self._saved_bytes = store_bytes
        settle(self._chunking_s)
        # The chunks are on disk already, so the list of chunks is empty. `_save` replaces the two zeros, which say from
        # where the log is kept.
        self._save(SnapshotSave(index, term, configuration, [], 0, 0, discard_log=False, staged=count, size=size))

    def _is_overtaken(self, index: int) -> bool:
        newer = self._core.state.snapshot
        return newer is not None and newer.index >= index

    async def _next_step(self, view: Iterator[bytes], size: int) -> tuple[list[bytes], str]:
        """The chunks of the next write, and an error, if any. `size` is how many bytes have been staged so far.

        A write has one chunk, or more if the snapshot has to keep ahead of the log. No chunks means that all are made.
        """
        chunks: list[bytes] = []
        pause_at = self._context.now() + CHUNKING_S
        full_at = size + self._headroom.step_bytes
        while True:
            began = self._context.now()
            chunk, error = _next_chunk(view)
            self._chunking_s += self._context.now() - began
            if chunk is None:
                return chunks, error
            chunks.append(chunk)
            size += len(chunk)
            if size >= min(full_at, self._bytes_wanted()) or len(chunks) == STEP_CHUNKS_MAX:
                return chunks, ""
            if self._context.now() >= pause_at:
                await asyncio.sleep(0)
                pause_at = self._context.now() + CHUNKING_S

    def _bytes_wanted(self) -> float:
        """How many bytes of the snapshot should be written by now, given the log's growth since it began."""
        headroom, last = self._headroom, self._core.state.snapshot
        if headroom.is_short:
            return inf
        is_tight = last is not None and headroom.margin < last.size
        return (TIGHT_SPEED_FACTOR if is_tight else SPEED_FACTOR) * self._applier.bytes_since_snapshot

    def _save(self, made: SnapshotSave) -> None:
        """Give the core the staged snapshot, and tell it how much of the log to keep for slow peers."""
        journal, headroom = self._core.state.journal, self._headroom
        # The log keeps entries of up to half of `size` for slow peers. Without a margin it keeps fewer, because sending
        # those peers a snapshot is better than being killed.
        size = made.size if headroom.margin > 0 else min(made.size, 2 * headroom.log_bytes)
        keep_from = self._core.sender.keep_from(made.index, size, self._timing.tail_entries, self._log_bytes)
        keep_from_term = journal.term_at(keep_from)
        if keep_from_term is None:
            raise AssertionError(f"the log has lost entry {keep_from}, which is applied and not compacted")
        snapshot = replace(made, keep_from=keep_from, keep_from_term=keep_from_term)
        self._core.save_snapshot(self._context.now(), snapshot)
        self.waits_for = journal.next_promise
        # This runs in a task, so a message has to bring the turn that writes the snapshot.
        self._context.me.tell(Tick())
        _log.info("snapshot at index %d, the log is kept from %d", made.index, keep_from + 1)

    def _refuse(self, index: int, reason: str) -> None:
        for waiter in self._requests:
            self._context.reply(waiter.asker, Json({"ok": False, "index": index, "reason": reason}))
        self._requests.clear()


def _next_chunk(view: Iterator[bytes]) -> tuple[bytes | None, str]:
    """The next chunk, or None at the end or after an error; and that error, if any."""
    try:
        return next(view, None), ""
    except Exception as error:
        return None, _log_machine_error(error)


def _log_machine_error(error: Exception) -> str:
    """Log a mistake in a program's own state machine. The server lives on, and its log grows until that is fixed."""
    _log.error("the state machine cannot make a snapshot", exc_info=error)
    return machine_error_text(error)


class ChunkSender:
    """Reads the chunks of snapshots from disk that peers need, and sends them as (peer, message)."""

    def __init__(self, context: Context, core: RaftCore, send: Callable[[Iterable[tuple[str, object]]], None]) -> None:
        self._context = context
        self._core = core
        self._send = send
        self._persistence = context.ref("persistence")
        self._held: set[int] = set()
        """The indexes of the snapshots that the persistence actor was last told to keep."""

    def hold(self) -> None:
        """Keep the snapshots on disk that are being sent. Call this before a write, which may replace one."""
        in_use = self._core.sender.in_use
        if in_use != self._held:
            self._held = in_use
            self._persistence.tell(SnapshotHold(self._context.incarnation, sorted(in_use)))

    def send(self, chunks: Iterable[tuple[str, SnapshotChunk]]) -> None:
        """Send these chunks to their peers, each when its bytes have come from the disk."""
        for peer, chunk in chunks:
            self._context.spawn(self._read_and_send(peer, chunk), name="chunk")

    async def _read_and_send(self, peer: str, chunk: SnapshotChunk) -> None:
        # The core asks again for a chunk that cannot be read now.
        with suppress(AskError):
            # The offset counts chunks, not bytes.
            wanted = SnapshotRead(chunk.index, chunk.offset)
            piece: SnapshotPiece = await self._persistence.ask(wanted, timeout_s=CHUNK_TIMEOUT_S)
            if piece.data is not None:
                self._send([(peer, replace(chunk, data=piece.data, crc=crc32(piece.data)))])
