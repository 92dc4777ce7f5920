"""The persistence actor: the only one that uses the disk.

1. A write is answered after it is on the disk, never before.
2. Commits run on the event loop: a thread would cost a lone write more than the disk does.
3. A write that a full disk has refused is answered with the error, and so are all later ones until it is sent again: no
   write may leave a gap before it.  The files stay usable.
4. After an I/O error of a sync it is unknown what is on the disk, and a second sync may succeed without the pages that
   the kernel has dropped.  So the files are closed and the actor crashes.  The next incarnation reads what is there,
   and the actors that depend on it are restarted, too: nothing is told that is only in memory.
5. If that sync failed for lack of room, a restart would only fail again.  So all writes are refused until there is
   room, and the actor is restarted then.
6. Only the incarnation of the raft actor that loaded last may write.  Writes of earlier ones are dropped.
7. Changes to the files by others are found at the next write, or within a second: what was acknowledged must stay on
   the disk.
8. A store in quarantine is copied as evidence while the files are closed, so the actor is restarted for that.

Syncs fail for lack of room on btrfs, NFS and thin volumes.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, ParamSpec

from attrs import define, field
from msgspec import Struct
from msgspec.structs import replace
from tenacity import AsyncRetrying, retry_if_exception_type, wait_fixed

from actors.runtime.actor import Actor, Context, Sender, StartAnew, handles
from storage.disk.keyring_file import KeyringWrite, KeyringWritten, write_keyring
from storage.disk.quarantine import begin_quarantine, end_quarantine, keep_evidence
from storage.disk.raft_messages import (
    QuarantineStore,
    RaftLoad,
    RaftLoaded,
    RaftWrite,
    RaftWritten,
    SnapshotHold,
    SnapshotPiece,
    SnapshotRead,
    SnapshotStage,
    SnapshotStaged,
)
from storage.disk.serf_db import SerfLoad, SerfLoaded, SerfWrite, SerfWritten, merged
from storage.disk.sqlite_file import why_no_room
from storage.errors import FullAtSync, StorageError, WriteError
from transport.telemetry.logs import logger
from transport.wire import Json, message

if TYPE_CHECKING:
    from storage.disk.data_dir import DataDir
    from storage.disk.raft_db import RaftDb
    from storage.disk.serf_db import SerfDb

# --- how long commits take --------------------------------------------------------------------------------------------

LIMITS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
"""The bucket bounds for commit times, from a battery-backed cache to a failing disk."""


@message("persistence.status")
class PersistenceStatusRequest(Struct, frozen=True):
    """Asks for commit times and file sizes (answer: Json):

    {"commits": {file: {"buckets": [[limit, commits within it], …], "count", "sum_s"}}, "bytes": {file: size}}.
    """


@define
class CommitTimes:
    """The commits of one file."""

    sum_s: float = 0.0
    _counts: list[int] = field(factory=lambda: [0] * (len(LIMITS_S) + 1))

    def add(self, elapsed_s: float) -> None:
        """Count a commit."""
        self.sum_s += elapsed_s
        self._counts[bisect_left(LIMITS_S, elapsed_s)] += 1

    def report(self) -> dict[str, Any]:
        """Plain data. Each count is that of all commits within its limit."""
        totals = list(accumulate(self._counts))
        buckets = [list(pair) for pair in zip(LIMITS_S, totals, strict=False)]
        return {"buckets": buckets, "count": totals[-1], "sum_s": self.sum_s}


# --- the actor --------------------------------------------------------------------------------------------------------

P = ParamSpec("P")

SLOW_COMMIT_S = 0.1
ROOM_PERIOD_S = 1.0
"""How often a full disk is tried again: that writes a few megabytes."""
CHECK_PERIOD_S = 1.0
"""How often the files are checked for changes by others."""
SHRINK_PAUSE_S = 0.05
SHRINK_SHARE = 0.1
"""Steps that shrink raft.db take about this share of the time at most, so that writes go on even on a slow disk."""
LAST_ANSWERS_S = 0.5
"""The delay before a restart for quarantine closes the links, so that the answer to `verify` can leave."""
_FOR_EVIDENCE = "the store is in quarantine, and its files are copied as evidence"

_log = logger("quorate.persistence")


class CheckFiles(Struct, frozen=True):
    """The timer's message: check the files for changes by others."""


class Shrink(Struct, frozen=True):
    """The timer's message: take the next step that shrinks raft.db."""


class PersistenceActor(Actor):
    """Writes raft.db and serf.db of one data directory."""

    def __init__(self, context: Context, data_dir: DataDir) -> None:
        super().__init__(context)
        self._data_dir = data_dir
        self._raft: RaftDb
        self._serf: SerfDb
        self._raft_incarnation = 0
        self._written = 0
        """The last of its writes that is on the disk."""
        self._refused: int | None = None
        """The first of its writes that was refused, until it is sent again."""
        self._serf_write: SerfWrite | None = None
        """The writes of this turn to serf.db, and those of earlier turns that were refused, merged into one."""
        self._serf_writers: list[Sender] = []
        self._full: FullAtSync | None = None
        """The sync that has failed for lack of room; nothing is written until there is some."""
        self._is_evidence_due = False
        self._is_shrink_due = False
        self._commits: defaultdict[str, CommitTimes] = defaultdict(CommitTimes)

    async def on_start(self) -> None:
        """Open both files.  That needs some room on the disk, and waits for it."""
        if self._data_dir.quarantine():
            self._data_dir.close_files()
            await asyncio.to_thread(keep_evidence, self._data_dir.path)
        full = retry_if_exception_type((WriteError, FullAtSync))
        await AsyncRetrying(retry=full, wait=wait_fixed(ROOM_PERIOD_S))(self._open)
        self.context.every(CHECK_PERIOD_S, CheckFiles())

    async def _open(self) -> None:
        self._raft = self._data_dir.open_raft()
        self._serf = self._data_dir.open_serf()

    async def on_stop(self) -> None:
        """Close both files, so that the next start has nothing to recover."""
        self._data_dir.close_files()

    # --- raft.db ---

    @handles(RaftLoad)
    def load_raft(self, msg: RaftLoad, sender: Sender) -> RaftLoaded:
        """Read raft.db.  From now on only this incarnation of the raft actor may write."""
        loaded = self._raft.load()
        self._raft.hold(())
        self._raft_incarnation, self._written, self._refused = msg.incarnation, 0, None
        # A raft actor that loads a quarantine asks for a refill at once, so the evidence comes first.
        if self._is_evidence_due:
            raise StartAnew(_FOR_EVIDENCE)
        return replace(loaded, quarantine=self._data_dir.quarantine(), evidence=self._data_dir.evidence())

    @handles(RaftWrite)
    def write_raft(self, msg: RaftWrite, sender: Sender) -> None:
        """Write one transaction to raft.db, and answer the raft actor."""
        if msg.incarnation != self._raft_incarnation:
            _log.info("dropped a write of raft@%d: raft@%d has loaded", msg.incarnation, self._raft_incarnation)
            return
        refusal = ""
        if self._refused is not None and msg.sequence > self._refused:
            refusal = f"write {self._refused} before it was refused"
        elif msg.sequence > self._written:
            try:
                self._commit("raft.db", self._raft.write, msg)
                self._written, self._refused = msg.sequence, None
                if msg.snapshot is not None and msg.snapshot.received and self._data_dir.quarantine():
                    end_quarantine(self._data_dir.path)
            except WriteError as error:
                self._refused, refusal = msg.sequence, str(error)
        self.context.ref("raft").tell(RaftWritten(msg.incarnation, msg.sequence, refusal))

    @handles(SnapshotStage)
    def stage_chunk(self, msg: SnapshotStage, sender: Sender) -> SnapshotStaged:
        """Store a chunk of a snapshot that is being made or received."""
        if msg.incarnation != self._raft_incarnation:
            return SnapshotStaged(f"raft@{self._raft_incarnation} has loaded since")
        try:
            self._commit("raft.db", self._raft.stage, msg.number, msg.chunk)
        except WriteError as error:
            return SnapshotStaged(str(error))
        return SnapshotStaged()

    @handles(SnapshotRead)
    def read_chunk(self, msg: SnapshotRead, sender: Sender) -> SnapshotPiece:
        """Read a chunk of a snapshot, and check it."""
        return SnapshotPiece(self._raft.chunk(msg.index, msg.number))

    @handles(SnapshotHold)
    def hold_snapshots(self, msg: SnapshotHold, sender: Sender) -> None:
        """Keep the snapshots that are being sent to other servers."""
        if msg.incarnation == self._raft_incarnation:
            self._raft.hold(msg.indexes)

    @handles(QuarantineStore)
    def quarantine_store(self, msg: QuarantineStore, sender: Sender) -> None:
        """Mark the store, and start anew.  The raft actor asks until that has happened."""
        if self._is_evidence_due:
            return
        try:
            begin_quarantine(self._data_dir.path, msg.why)
        except WriteError as error:
            _log.error("%s", error)
            return
        self._is_evidence_due = True
        self.context.spawn(self._restart_for_evidence(), name="quarantine")

    async def _restart_for_evidence(self) -> None:
        await asyncio.sleep(LAST_ANSWERS_S)
        raise StartAnew(_FOR_EVIDENCE)

    # --- serf.db ---

    @handles(SerfLoad)
    def load_serf(self, msg: SerfLoad, sender: Sender) -> SerfLoaded:
        """Read serf.db, after the writes that came before."""
        self._flush_serf()
        return SerfLoaded(self._serf.load())

    @handles(SerfWrite)
    def write_serf(self, msg: SerfWrite, sender: Sender) -> None:
        """Write to serf.db at the end of the turn, so that all writes of a turn share one commit."""
        self._serf_write = msg if self._serf_write is None else merged(self._serf_write, msg)
        self._serf_writers.append(sender)

    # --- keyring ---

    @handles(KeyringWrite)
    def write_ring(self, msg: KeyringWrite, sender: Sender) -> KeyringWritten:
        """Replace the keyring file; if that fails, the old one stays."""
        try:
            write_keyring(self._data_dir.path, msg.ring)
        except WriteError as error:
            _log.error("%s", error)
            return KeyringWritten(str(error))
        return KeyringWritten()

    # --- figures ---

    @handles(PersistenceStatusRequest)
    def status(self, msg: PersistenceStatusRequest, sender: Sender) -> Json:
        """The commit times of this incarnation, and the sizes of the files."""
        commits = {file: times.report() for file, times in self._commits.items()}
        return Json({"commits": commits, "bytes": self._data_dir.sizes()})

    def on_turn_end(self) -> None:
        """Commit the turn's writes to serf.db."""
        if self._serf_writers:
            self._flush_serf()

    def _flush_serf(self) -> None:
        if self._serf_write is None:
            return
        try:
            self._commit("serf.db", self._serf.write, self._serf_write)
        except WriteError as error:
            _log.error("%s", error)
            answer = SerfWritten(str(error))
        else:
            self._serf_write, answer = None, SerfWritten()
        writers, self._serf_writers = self._serf_writers, []
        for sender in writers:
            self.context.reply(sender, answer)

    # --- the disk ---

    @handles(CheckFiles)
    def check_files(self, msg: CheckFiles, sender: Sender) -> None:
        """Find files that were removed, replaced or overwritten."""
        if self._full is None:
            try:
                self._guarded(self._data_dir.look)
            except WriteError as error:
                _log.error("%s", error)
            else:
                self._shrink_after(SHRINK_PAUSE_S)

    @handles(Shrink)
    def shrink(self, msg: Shrink, sender: Sender) -> None:
        """Take a step, and plan the next.  If the disk refuses it, the next check of the files tries again."""
        self._is_shrink_due = False
        if self._full is None:
            self.context.excuse()
            began = self.context.now()
            with suppress(WriteError):
                self._guarded(self._raft.shrink)
                self._shrink_after(max(SHRINK_PAUSE_S, (self.context.now() - began) / SHRINK_SHARE))

    def _shrink_after(self, pause_s: float) -> None:
        if self._raft.can_shrink and not self._is_shrink_due:
            self._is_shrink_due = True
            self.context.after(pause_s, Shrink())

    def _commit(self, file: str, write: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Write through `_guarded`, and record the time."""
        if self._full is not None:
            raise WriteError(str(self._full))
        self.context.excuse()
        began = self.context.now()
        self._guarded(write, *args, **kwargs)
        elapsed_s = self.context.now() - began
        self._commits[file].add(elapsed_s)
        if elapsed_s > SLOW_COMMIT_S:
            _log.warning("a commit of %s took %.0f ms: the disk is slow or busy", file, elapsed_s * 1000)

    def _guarded(self, use: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Use the files.  WriteError: nothing of the write was kept.  After any other error the files are closed."""
        try:
            use(*args, **kwargs)
        except WriteError:
            raise
        except FullAtSync as error:
            self._full = error
            self.context.spawn(self._await_room(), name="room")
            raise WriteError(str(error)) from error
        except StorageError:
            self._data_dir.close_files()
            raise

    async def _await_room(self) -> None:
        """Restart this actor once the disk has room."""
        has_room = False
        while not has_room:
            await asyncio.sleep(ROOM_PERIOD_S)
            # In a thread, since a nearly full disk may answer slowly.
            has_room = not await asyncio.to_thread(why_no_room, self._data_dir.path)
        self._data_dir.close_files()
        raise StartAnew("the disk has room again, and what a failed sync has left there is read")
