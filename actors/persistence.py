"""The persistence actor writes the files in the data directory on behalf of the other actors.

These files are raft.db (Raft's log, vote and snapshot), serf.db (what gossip remembers), the keyring, and the files of
a quarantine. A store is put in quarantine when it differs from the other replicas. Other actors send their writes to
this actor as messages, and rely on its answer to know that the data will survive a crash.

There are some exceptions. The Raft actor writes the file `applying` itself, because that file is only a hint and is
never synced (actors/raft/apply/own_machine.py). The backups' actors write the hint `watched`, and temporary files. And
the node opens the directory before the actors start, and changes it for a recovery, but only while they are stopped.

Most handlers only queue a job, which is a generator that runs on the event loop. Each function that it yields runs in
the disk's thread, and the job goes on once that returns. If the function raises, so does the `yield`. An exception that
leaves a job crashes the actor, and `StartAnew` is the exception that asks for a restart on purpose.

The actor follows these rules:

1. A write is answered only after it is on the disk.
2. Requests are carried out in order, one job at a time (actors/runtime/jobs.py). A commit waits for the disk in a
   thread, except during a steady stream of writes to a fast disk (storage/disk/disk_thread.py). The SQL statements
   before a commit run on the event loop, because in the thread each statement would have to wait for the interpreter's
   lock.
3. If a full disk refuses a write, the actor answers with the error. It gives the same answer to all later writes until
   the refused write is sent again, because a later write would otherwise leave a gap. The files remain usable.
4. If a sync fails with an I/O error, nobody knows what is on the disk. Syncing again does not help, because the second
   sync may succeed without the pages that the kernel has dropped. So the actor closes the files and crashes. Its next
   incarnation reads what is really on the disk. The actors that depend on it are restarted too, so that they never
   report something that exists only in memory.
5. If that sync failed because the disk is full, a restart would only fail again. So the actor refuses all writes until
   there is free space, and is restarted then. Syncs can fail in this way on btrfs, NFS and thin volumes.
6. Only the incarnation of the Raft actor that most recently loaded its state may write. Writes from earlier
   incarnations are dropped.
7. If something else changes the files, the actor notices at the next write or within a second. This matters because
   everything that was acknowledged must stay on the disk.
8. A store in quarantine is copied as evidence. The files must be closed during the copy, so the actor is restarted to
   make it.
9. A stop finishes all jobs, whereas a crash drops them. In both cases the files stay open until the thread has
   finished.
10. A file whose checkpoint has failed refuses writes (storage/disk/sqlite_file.py). The actor retries that checkpoint,
    and any refused write to serf.db, every second. Until they succeed, the Raft actor reports the failure.

Raft numbers its writes by `sequence` within each of its incarnations. Folding concerns SQLite's write-ahead log, and
not Raft's log. The actor also shrinks the files, by giving their free pages back to the disk in small steps.

The disk's errors are all `StorageError`s. A `WriteError` means that nothing of the write was kept (rule 3), and
`FullAtSync` is the case of rule 5. Any other one falls under rule 4 or 7.
"""

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, NoReturn

from attrs import define, field
from msgspec import Struct
from msgspec.structs import replace
from tenacity import AsyncRetrying, retry_if_exception_type, wait_fixed

from actors.runtime.actor import Actor, Context, Sender, StartAnew, handles
from actors.runtime.jobs import BlockingJobs, Job
from storage.disk.disk_thread import STALL_S, CommitLatency
from storage.disk.keyring_file import KeyringWrite, KeyringWritten, write_keyring
from storage.disk.quarantine import begin_quarantine, end_quarantine, keep_evidence
from storage.disk.raft_messages import (
    DiskErrorReport,
    QuarantineStore,
    RaftLoad,
    RaftWrite,
    RaftWritten,
    SnapshotHold,
    SnapshotPiece,
    SnapshotRead,
    SnapshotStage,
    SnapshotStaged,
)
from storage.disk.serf_db import SerfLoad, SerfLoaded, SerfWrite, SerfWritten, merged
from storage.disk.sqlite_file import Commit, why_no_room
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

    {"commits": {file: {"buckets": [[limit, commits within it], …], "count", "sum_s"}}, "bytes": {file: size},
    "errors": how often the disk has refused something}.
    """


@define
class CommitStats:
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
        # The last total has no limit, and is the count of all commits.
        buckets = [list(pair) for pair in zip(LIMITS_S, totals, strict=False)]
        return {"buckets": buckets, "count": totals[-1], "sum_s": self.sum_s}


# --- the actor --------------------------------------------------------------------------------------------------------

LARGE_WRITE_BYTES = 1 << 20
"""SQLite writes parts of a larger transaction before its commit, and may sync then. So if such a write goes to the
thread, its statements run there too."""
STUCK_S = 2.0
"""A call that is in the thread for this long is logged before it ends."""
ROOM_PERIOD_S = 1.0
"""How often a full disk is tested for room. Each test writes a few megabytes, so it must not be frequent."""
CHECK_PERIOD_S = 1.0
"""How often the files are checked for changes by others."""
SHRINK_PAUSE_S = 0.05
SHRINK_SHARE = 0.1
"""Steps that shrink a file take about this share of the time at most, so that writes go on even on a slow disk."""
LAST_ANSWERS_S = 0.5
"""The delay before the restart for a quarantine. That restart also closes the links, and an operator's `verify`, which
may have found the difference, should get its answer first."""
_FOR_EVIDENCE = "the store is in quarantine, and its files are being copied as evidence"

_log = logger("quorate.persistence")


class CheckFiles(Struct, frozen=True):
    """The timer's message: check the files for changes by others."""


class Shrink(Struct, frozen=True):
    """The timer's message: take the next step that shrinks a file."""


class PersistenceActor(Actor):
    """Writes raft.db and serf.db of one data directory."""

    def __init__(self, context: Context, data_dir: DataDir) -> None:
        super().__init__(context)
        self._data_dir = data_dir
        self._raft: RaftDb
        self._serf: SerfDb
        self._jobs = BlockingJobs(context, data_dir.thread)
        self._latency = CommitLatency()
        """Tracks the disk's speed, and decides whether a commit of the log goes to the thread (rule 2)."""
        self._tell_raft = context.ref("raft").tell
        self._raft_incarnation = 0
        """The incarnation of the Raft actor that may write (rule 6)."""
        self._written = 0
        """The sequence number of that incarnation's last write that is on the disk."""
        self._refused: int | None = None
        """The sequence number of its first write that was refused, until that write is sent again (rule 3)."""
        self._serf_write: SerfWrite | None = None
        """The writes to serf.db that wait, and those that were refused, merged into one."""
        self._serf_writers: list[Sender] = []
        """The senders of those writes, who are answered after the commit."""
        self._is_serf_write_due = False
        """Whether a job for those writes is already waiting."""
        self._full: FullAtSync | None = None
        """The sync that has failed for lack of room; nothing is written until there is some."""
        self._is_quarantine_begun = self._is_evidence_due = False
        """Whether the job that writes the quarantine flag was added, and whether it has succeeded, so that a restart is
        due."""
        self._is_shrink_due = self._is_check_due = False
        """Whether a step of shrinking or a check is already planned, so that they do not pile up behind a slow disk."""
        self._reported_call: float | None = None
        """When the call began that was last logged as stuck."""
        self._errors = 0
        """How often the disk has refused something, for the metrics."""
        self._serf_error = self._shrink_error = self._told_error = ""
        """The last errors of serf.db and of shrinking, and the last error that Raft was told of. Each is "" if all is
        well."""
        self._commits: defaultdict[str, CommitStats] = defaultdict(CommitStats)

    async def on_start(self) -> None:
        """Open both files.  That needs some room on the disk, and waits for it."""
        await self._jobs.finish()  # the last incarnation may have left a commit in the thread
        # This is rule 8. `quarantine()` gives the reason from the flag file, or "" if there is no such file.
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
        await self._jobs.finish()
        self._data_dir.close_files()

    # --- raft.db ---

    @handles(RaftLoad)
    def load_raft(self, msg: RaftLoad, sender: Sender) -> None:
        """Read raft.db.  From then on only this incarnation of the raft actor may write."""
        self._jobs.add(_on_loop(self._load_raft, msg, sender))

    def _load_raft(self, msg: RaftLoad, sender: Sender) -> None:
        loaded = self._raft.load()
        # The new incarnation is not sending any snapshots, so none has to be kept for that.
        self._raft.hold(())
        self._raft_incarnation, self._written, self._refused = msg.incarnation, 0, None
        # The quarantine flag is written, but the restart that copies the files is still to come. A Raft actor that
        # learned of the flag now would ask for the leader's snapshot, which would overwrite the evidence.
        if self._is_evidence_due:
            raise StartAnew(_FOR_EVIDENCE)
        loaded = replace(loaded, quarantine=self._data_dir.quarantine(), evidence=self._data_dir.evidence())
        self.context.reply(sender, loaded)

    @handles(RaftWrite)
    def write_raft(self, msg: RaftWrite, sender: Sender) -> None:
        """Write one transaction to raft.db, and answer the raft actor."""
        self._jobs.add(self._write_raft(msg))

    def _write_raft(self, msg: RaftWrite) -> Job:
        if msg.incarnation != self._raft_incarnation:
            _log.info(
                "dropped a write from raft@%d, because raft@%d has since loaded the log",
                msg.incarnation,
                self._raft_incarnation,
            )
            return
        if self._refused is not None and msg.sequence > self._refused:
            self._tell_raft(
                RaftWritten(msg.incarnation, msg.sequence, f"an earlier write ({self._refused}) was refused")
            )
            return
        if msg.sequence <= self._written:  # It was sent again, although it is on the disk already.
            self._tell_raft(RaftWritten(msg.incarnation, msg.sequence))
            return
        try:
            # On a full disk the write goes to `_commit` too, because that refuses it at once (rule 5).
            if self._full is not None or self._latency.needs_thread(self.context.now()):
                yield from self._commit("raft.db", partial(self._prepare_write, msg), is_of_log=True)
            else:
                self._write_on_loop(msg)
        except WriteError as error:
            self._refused = msg.sequence
            self._tell_raft(RaftWritten(msg.incarnation, msg.sequence, str(error)))
            return
        self._written, self._refused = msg.sequence, None
        # This write has installed a snapshot from the leader, which replaces the store that differed.
        if msg.snapshot is not None and msg.snapshot.received and self._data_dir.quarantine():
            yield partial(end_quarantine, self._data_dir.path)
        self._tell_raft(RaftWritten(msg.incarnation, msg.sequence))
        if self._raft.has_long_log():
            yield from self._fold_log()

    def _prepare_write(self, write: RaftWrite) -> Commit:
        """Run a write's statements, and return its commit. A large write goes to the thread as a whole instead."""
        # `append` has the new entries, and `stage` the chunks of a leader's snapshot that have arrived.
        size = sum(len(data) for data, _, _ in write.append) + sum(len(chunk) for _, chunk in write.stage)
        return partial(self._raft.write, write) if size > LARGE_WRITE_BYTES else self._raft.prepare_write(write)

    def _write_on_loop(self, write: RaftWrite) -> None:
        """Commit a write without the thread (rule 2)."""
        # `_took` logs a slow commit, so the runtime is told not to warn of a slow handler as well.
        self.context.excuse()
        began = self.context.now()
        try:
            commit = self._raft.prepare_write(write)
            prepared = self.context.now()
            commit()
        except StorageError as error:
            self._fail(error)
        ended = self.context.now()
        self._latency.note(ended, ended - prepared)
        self._took("raft.db", began, ended)

    @handles(SnapshotStage)
    def stage_chunks(self, msg: SnapshotStage, sender: Sender) -> None:
        """Store chunks of a snapshot that this server is making. They have no effect until a `RaftWrite` names it."""
        self._jobs.add(self._stage_chunks(msg, sender))

    def _stage_chunks(self, msg: SnapshotStage, sender: Sender) -> Job:
        if msg.incarnation != self._raft_incarnation:
            self.context.reply(sender, SnapshotStaged(f"raft@{self._raft_incarnation} has since loaded the log"))
            return
        try:
            yield from self._commit("raft.db", partial(self._prepare_stage, msg))
        except WriteError as error:
            self.context.reply(sender, SnapshotStaged(str(error)))
            return
        self.context.reply(sender, SnapshotStaged())
        if self._raft.has_long_log():
            yield from self._fold_log()

    def _prepare_stage(self, msg: SnapshotStage) -> Commit:
        if sum(map(len, msg.chunks)) > LARGE_WRITE_BYTES:
            return partial(self._raft.stage, msg.number, *msg.chunks)
        return self._raft.prepare_stage(msg.number, *msg.chunks)

    @handles(SnapshotRead)
    def read_chunk(self, msg: SnapshotRead, sender: Sender) -> None:
        """Read a chunk of a snapshot, and check it."""
        self._jobs.add(self._read_chunk(msg, sender))

    def _read_chunk(self, msg: SnapshotRead, sender: Sender) -> Job:
        # A `yield` does not return the function's result, so the thread leaves it in this list.
        found: list[bytes | None] = []
        yield lambda: found.append(self._raft.chunk(msg.index, msg.number))
        self.context.reply(sender, SnapshotPiece(found[0]))

    @handles(SnapshotHold)
    def hold_snapshots(self, msg: SnapshotHold, sender: Sender) -> None:
        """Keep the snapshots that are being sent to other servers, even after a newer one has replaced them."""
        self._jobs.add(_on_loop(self._hold_snapshots, msg))

    def _hold_snapshots(self, msg: SnapshotHold) -> None:
        if msg.incarnation == self._raft_incarnation:
            self._raft.hold(msg.indexes)

    @handles(QuarantineStore)
    def quarantine_store(self, msg: QuarantineStore, sender: Sender) -> None:
        """Write the quarantine flag, and restart (rule 8).  The raft actor asks until that has happened."""
        if not self._is_quarantine_begun:
            self._is_quarantine_begun = True
            self._jobs.add(self._quarantine_store(msg.why))

    def _quarantine_store(self, why: str) -> Job:
        try:
            yield partial(begin_quarantine, self._data_dir.path, why)
        except WriteError as error:
            _log.error("%s", error)
            self._errors += 1
            self._is_quarantine_begun = False
            return
        self._is_evidence_due = True
        self.context.spawn(self._restart_for_evidence(), name="quarantine")

    async def _restart_for_evidence(self) -> None:
        await asyncio.sleep(LAST_ANSWERS_S)
        raise StartAnew(_FOR_EVIDENCE)

    # --- serf.db ---

    @handles(SerfLoad)
    def load_serf(self, msg: SerfLoad, sender: Sender) -> None:
        """Read serf.db, after the writes that came before."""
        self._jobs.add(self._load_serf(sender))

    def _load_serf(self, sender: Sender) -> Job:
        yield from self._flush_serf()
        self.context.reply(sender, SerfLoaded(self._serf.load()))

    @handles(SerfWrite)
    def write_serf(self, msg: SerfWrite, sender: Sender) -> None:
        """Write to serf.db after the turn, so that all writes that wait by then share one commit."""
        self._serf_write = msg if self._serf_write is None else merged(self._serf_write, msg)
        self._serf_writers.append(sender)

    def on_turn_end(self) -> None:
        """Have the turn's writes to serf.db committed."""
        if self._serf_writers and not self._is_serf_write_due:
            self._is_serf_write_due = True
            self._jobs.add(self._flush_serf())

    def _flush_serf(self) -> Job:
        """Commit all waiting writes to serf.db as one, and answer their senders."""
        write, writers = self._serf_write, self._serf_writers
        self._serf_write, self._serf_writers, self._is_serf_write_due = None, [], False
        if write is None:
            return
        try:
            yield from self._commit("serf.db", partial(self._serf.prepare_write, write))
        except WriteError as error:
            if str(error) != self._serf_error:
                _log.error("%s", error)
            self._serf_error = str(error)
            self._serf_write = merged(*filter(None, (write, self._serf_write)))
        else:
            if self._serf_error:
                _log.info("serf.db accepts writes again")
            self._serf_error = ""
        for sender in writers:
            self.context.reply(sender, SerfWritten(self._serf_error))

    # --- keyring ---

    @handles(KeyringWrite)
    def write_ring(self, msg: KeyringWrite, sender: Sender) -> None:
        """Replace the keyring file; if that fails, the old one stays."""
        self._jobs.add(self._write_ring(msg, sender))

    def _write_ring(self, msg: KeyringWrite, sender: Sender) -> Job:
        answer = KeyringWritten()
        try:
            yield partial(write_keyring, self._data_dir.path, msg.ring)
        except WriteError as error:
            _log.error("%s", error)
            self._errors += 1
            answer = KeyringWritten(str(error))
        self.context.reply(sender, answer)

    # --- figures ---

    @handles(PersistenceStatusRequest)
    def status(self, msg: PersistenceStatusRequest, sender: Sender) -> Json:
        """The commit times of this incarnation, and the sizes of the files."""
        commits = {file: times.report() for file, times in self._commits.items()}
        return Json({"commits": commits, "bytes": self._data_dir.sizes(), "errors": self._errors})

    # --- the disk ---

    @handles(CheckFiles)
    def check_files(self, msg: CheckFiles, sender: Sender) -> None:
        """Find files that were removed, replaced or overwritten, and a disk that does not answer."""
        # A stuck disk is noticed here and not in the job, because the job would wait behind the stuck call.
        since = self._jobs.waits_since if self._data_dir.thread.is_busy else None
        if since is not None and since != self._reported_call and self.context.now() - since >= STUCK_S:
            waited_s = self.context.now() - since
            if not self.context.was_starved(waited_s):
                self._reported_call = since
                _log.warning(
                    "a write to %s has not finished after %.0f s. The disk is slow, busy or stuck; check the kernel's "
                    "log",
                    self._data_dir.path,
                    waited_s,
                )
        if not self._is_check_due:
            self._is_check_due = True
            self._jobs.add(self._check_files())

    def _check_files(self) -> Job:
        """Check the files, retry what the disk has refused, and tell Raft of the errors that remain (rule 10)."""
        if self._full is None:
            self._check_intact()
            yield from self._try_again()
        self._is_check_due = False
        error = str(self._full or "") or self._raft.fold_error or self._serf.fold_error or self._serf_error
        # An error is reported at every check, because Raft may have restarted and forgotten it. Its end is reported
        # once, as "". `_tell_raft` returns False if the mailbox refuses the report, and the next check then repeats it.
        if (error or self._told_error) and self._tell_raft(DiskErrorReport(error)):
            self._told_error = error

    def _check_intact(self) -> None:
        """Crash if something else has changed the files (rule 7), and otherwise plan to shrink them.

        The check may have to write. The inner `try` passes its error to `_fail`, which always raises. If that is a
        WriteError, as on a full disk, the outer `try` only logs it.
        """
        try:
            try:
                self._data_dir.check_intact()
            except StorageError as error:
                self._fail(error)
        except WriteError as error:
            _log.error("%s", error)
        else:
            self._shrink_after(SHRINK_PAUSE_S)

    def _try_again(self) -> Job:
        """Retry the failed checkpoints and the refused write to serf.db. Raft resends its own writes by itself."""
        for db in (self._raft, self._serf):
            if db.fold_error:
                self._errors += 1
                yield db.fold_log
        if self._serf_error:
            yield from self._flush_serf()

    @handles(Shrink)
    def shrink(self, msg: Shrink, sender: Sender) -> None:
        """Take a step, and plan the next.  If the disk refuses it, the next check of the files tries again."""
        self._jobs.add(self._shrink())

    def _shrink(self) -> Job:
        began = self.context.now()
        self._is_shrink_due = False
        try:
            for db in (self._raft, self._serf):
                if db.can_shrink:
                    yield from self._commit("", db.prepare_shrink)
        except WriteError as error:
            if str(error) != self._shrink_error:
                _log.warning("cannot shrink the files right now: %s", error)
            self._shrink_error = str(error)
        else:
            self._shrink_error = ""
            self._shrink_after(max(SHRINK_PAUSE_S, (self.context.now() - began) / SHRINK_SHARE))

    def _shrink_after(self, pause_s: float) -> None:
        if (self._raft.can_shrink or self._serf.can_shrink) and not self._is_shrink_due:
            self._is_shrink_due = True
            self.context.after(pause_s, Shrink())

    def _fold_log(self) -> Job:
        """Make raft.db's checkpoint in the thread. Callers answer their write first, so that it does not wait for this.

        There are no statements to prepare, so the lambda only returns the checkpoint in place of a commit.
        """
        return self._commit("", lambda: self._raft.fold_log)

    def _commit(self, file: str, prepare: Callable[[], Commit], *, is_of_log: bool = False) -> Job:
        """Prepare a transaction on the event loop, and commit it in the thread. Raises what `_fail` raises.

        prepare: runs the statements, and returns the function that commits them.
        file: the file in whose statistics the time counts; "" for housekeeping.
        is_of_log: the commit is a write of Raft, whose time decides whether later ones need the thread.
        """
        if self._full is not None:
            raise WriteError(str(self._full))
        now = self.context.now
        began = taken_up = ended = now()

        def timed() -> None:
            nonlocal taken_up, ended
            taken_up = now()
            commit()
            ended = now()  # The thread reads the clock, because a busy event loop would hear of the end late.

        try:
            commit = prepare()
            yield timed
        except StorageError as error:
            self._fail(error)
        if is_of_log:
            # Only the commit itself counts. With the wait for the thread, a fast disk would look slow, and its writes
            # would never return to the event loop.
            self._latency.note(ended, ended - taken_up)
        self._took(file, began, ended)

    def _took(self, file: str, began: float, ended: float) -> None:
        """Count a commit's time. A stall is logged, and sends Raft's writes to the thread for a while."""
        elapsed_s = ended - began
        if file:
            self._commits[file].add(elapsed_s)
        if elapsed_s >= STALL_S:
            self._latency.stalled(ended)
            what = f"a commit of {file}" if file else "tidying the files"
            if not self.context.was_starved(elapsed_s):
                _log.warning("%s took %.0f ms: the disk is slow or busy", what, elapsed_s * 1000)

    def _fail(self, error: StorageError) -> NoReturn:
        """Handle an error of the disk, and raise.

        A WriteError passes unchanged (rule 3). A FullAtSync becomes a WriteError, and begins the wait for room
        (rule 5). Any other error closes the files, and crashes the actor because no caller catches it (rule 4).
        """
        self._errors += 1
        if isinstance(error, FullAtSync):
            self._full = error
            self.context.spawn(self._await_room(), name="room")
            raise WriteError(str(error)) from error
        if not isinstance(error, WriteError):
            self._data_dir.close_files()
        raise error

    async def _await_room(self) -> None:
        has_room = False
        while not has_room:
            await asyncio.sleep(ROOM_PERIOD_S)
            # In a thread, since a nearly full disk may answer slowly.
            has_room = not await asyncio.to_thread(why_no_room, self._data_dir.path)
        raise StartAnew(
            "the disk has free space again, so the files are reloaded to see what the failed sync left in them"
        )


def _on_loop(work: Callable[..., None], *arguments: object) -> Job:
    """A job that needs no thread, only its position in the queue."""
    work(*arguments)
    yield from ()  # This makes the function a generator, so that `work` runs only when the job has come up.
