"""Locks a server's data directory for one process, and checks that its two databases belong together.

raft.db has Raft's vote, log and snapshot, and serf.db has the server's identity and the members that it knew. Both
contain the server's id. raft.db is created first, and each file gets its name only when it is complete. So a start can
tell an interrupted creation from a lost file:

- If neither file exists, the server is new.
- If only an empty raft.db exists, the creation was interrupted. It is finished with the same id.
- If only a raft.db with content exists, the server refuses to start, because it has lost the identity under which it
  voted.
- If only serf.db exists, the server refuses to start if it has ever belonged to a cluster. A server that has forgotten
  its votes and entries could make the cluster lose acknowledged writes.
- If the file `begin-anew` exists, the server was interrupted while it replaced both databases with those of a new
  server. It repeats that replacement.

An open `DataDir` also owns both databases and the thread that commits to them, so they outlast a restart of the
persistence actor. `locked` only holds the lock, for commands that work on the files of a stopped server.
"""

import os
import secrets
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from errno import EDQUOT, ENOSPC, EROFS
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from storage.disk.disk_thread import DiskThread
from storage.disk.quarantine import evidence_in, read_quarantine
from storage.disk.raft_db import FILE_NAME as RAFT_DB
from storage.disk.raft_db import RaftDb
from storage.disk.serf_db import FILE_NAME as SERF_DB
from storage.disk.serf_db import SerfDb, SerfState
from storage.disk.sqlite_file import can_give_back, companions, has_deleted_data, rewrite
from storage.errors import CorruptFile, DataDirError, InUseError, OtherAppError, StorageError
from transport.system.disk import lock_file, sync, unlock_file
from transport.system.forks import cover, tell_forks
from transport.system.processes import is_another_users, lock_holders
from transport.telemetry.logs import logger

# --- the lock ---------------------------------------------------------------------------------------------------------

LOCK_FILE: Final = "lock"

_log = logger("quorate.storage")


class DirLock:
    """This process's lock on a directory. It is a `flock` on the file `lock`, which also holds the owner's process id.

    Such a lock lasts until the last copy of its descriptor is closed, and a forked child has a copy. So a child gives
    up its copy right after the fork, and the parent unlocks explicitly, which ends the lock for all copies.
    """

    def __init__(self, folder: Path) -> None:
        """Lock a directory for this process. Raises DataDirError or OSError."""
        self._folder = folder
        self._descriptor = _lock(folder)
        self._is_parents = False
        """Whether this process is a forked child, which must not unlock what belongs to its parent."""
        tell_forks(self)  # This has `forked` called in each child process.

    def retake(self) -> None:
        """Take the lock again if its file was removed or replaced, because a second server could lock a new file."""
        path = self._folder / LOCK_FILE
        with suppress(OSError):
            if os.path.samestat(os.fstat(self._descriptor), path.stat()):
                return
        try:
            descriptor = _lock(self._folder)
        except (OSError, DataDirError) as error:
            # Another process may have the lock now. It cannot open the databases while we have them open, so it will
            # give the lock back, and a later call will get it.
            _log.warning("%s was removed or replaced, and cannot be locked again yet: %s", path, error)
            return
        os.close(self._descriptor)
        self._descriptor = descriptor
        _log.warning("%s was removed or replaced while the server used it, and the server has locked it again", path)

    def give_back(self) -> None:
        """Unlock the directory, even if forked children have copies of the descriptor."""
        descriptor, self._descriptor = self._descriptor, -1
        if not self._is_parents:
            unlock_file(descriptor)
        os.close(descriptor)

    def forked(self) -> None:
        """In a child: the lock is the parent's alone."""
        if self._descriptor >= 0:
            self._is_parents = True
            # This points the descriptor at /dev/null, which gives up the child's copy of the lock.
            cover([self._descriptor])


def _lock(folder: Path) -> int:
    """Lock the folder's lock file, write our process id into it, and return its descriptor. Raises InUseError."""
    descriptor = os.open(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if not _has_locked(descriptor):
        holder = _holder_and_advice(descriptor)
        if not _has_locked(descriptor):  # the process that had it may have ended meanwhile
            os.close(descriptor)
            raise InUseError(f"data directory {folder} is in use by {holder}, or name another directory")
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
    return descriptor


def _has_locked(descriptor: int) -> bool:
    """Try to take the lock without waiting, and return whether that has worked."""
    try:
        lock_file(descriptor)
    except BlockingIOError:
        return False
    return True


def _holder_and_advice(lock: int) -> str:
    """Who has the lock, and what to do about it, for the error message."""
    # `taker` is the process that took the lock, as the file says. `holders` are those that have it now, as far as this
    # user can see them. If the taker is not among them, it has ended, and its children still have its descriptor.
    taker = os.pread(lock, 20, 0).decode(errors="replace").strip()
    holders = {str(pid): name for pid, name in lock_holders(os.fstat(lock)).items()}
    if holders and taker not in holders:
        named = ", ".join(f"pid {pid}, {name}" for pid, name in holders.items())
        return f"processes that an earlier server has left running ({named}): stop them first"
    # We cannot see the locks of another user's process, so it counts as the holder if it exists.
    if holders or (taker.isdecimal() and is_another_users(int(taker))):
        return f"another server (pid {taker}): stop it first"
    return "a server that cannot be seen from here, perhaps in another container or on another machine: stop it first"


# --- the directory ----------------------------------------------------------------------------------------------------

ID_BYTES = 8
"""The length of a server's id, which is random. It is short because most messages of gossip have several."""

_ANEW_FILE: Final = "begin-anew"

_WRITABLE_BY_NOBODY = frozenset({EROFS, ENOSPC, EDQUOT})
"""With these errors, the disk is read-only or full, so running as another user would not help."""


class DataDir:
    """A data directory that this process has locked. Opening a database again closes its earlier connection."""

    def __init__(self, path: Path, lock: DirLock) -> None:
        """Not called directly: see `open`."""
        self.path = path
        self.thread = DiskThread()
        """The thread for commits. It outlives the actor that uses it, because a commit cannot be cancelled, and its
        file must stay open."""
        self._lock = lock
        self._raft: RaftDb | None = None
        self._serf: SerfDb | None = None

    @staticmethod
    def open(path: Path) -> DataDir:
        """Make the directory if needed, lock it, and check everything in it.

        Raises DataDirError (in use, not a directory, not writable) or StorageError (corrupt, disk full).
        """
        path = path.absolute()
        try:
            make_folder(path)
            lock = DirLock(path)
        except OSError as error:
            raise unusable(path, error) from error
        data_dir = DataDir(path, lock)
        try:
            data_dir._make_files()
            data_dir._check_content()
            data_dir._renew_files()
        except OSError as error:
            data_dir.close()
            raise DataDirError(f"cannot write to data directory {path}: {error.strerror or error}") from error
        except BaseException:
            data_dir.close()
            raise
        return data_dir

    def identify(self, name: str, app: str = "") -> SerfState:
        """Count a start of the server under this name, and return its identity and its known members.

        app: the name of the state machine that the server runs. Raises OtherAppError if the server has belonged to a
        cluster with another state machine, whose commands this one could not apply.
        """
        serf = self._serf or self.open_serf()
        if serf.me.app not in ("", app) and self.cluster_id:
            raise OtherAppError(
                f"data directory {self.path} holds data of the app {serf.me.app}, but this server runs {app}: give "
                "the same --app as before, or another --data-dir"
            )
        serf.begin(name, app)
        return replace(serf.load(), cluster_id=self.cluster_id)

    @property
    def cluster_id(self) -> str:
        """The cluster that this server has belonged to, or "". It looks for that cluster, and founds no other."""
        # Joining writes the id to one file after the other, so after a crash only one of them may have it.
        raft, serf = self._raft or self.open_raft(), self._serf or self.open_serf()
        return serf.me.cluster_id or raft.cluster_id

    def quarantine(self) -> str:
        """Why the store must not be served, if it was found to differ from the other servers' stores; else ""."""
        return read_quarantine(self.path)

    def evidence(self) -> list[str]:
        """The folders with copies of the databases, which were kept when the store was put in quarantine."""
        return [*map(str, evidence_in(self.path))]

    def sizes(self) -> dict[str, int]:
        """The bytes that each file takes with its write-ahead log."""
        found = dict.fromkeys((RAFT_DB, SERF_DB), 0)
        for file in found:
            for part in (self.path / file, self.path / f"{file}-wal"):
                with suppress(OSError):
                    found[file] += part.stat().st_size
        return found

    def open_raft(self) -> RaftDb:
        """Open raft.db anew, so that all it reports is read from the disk and not remembered from a failed write."""
        self.thread.wait()  # closing a file during its commit crashes the process
        raft, self._raft = self._raft, None
        close_db(raft)
        self._raft = RaftDb(self.path / RAFT_DB)
        return self._raft

    def open_serf(self) -> SerfDb:
        """serf.db, freshly opened."""
        self.thread.wait()
        serf, self._serf = self._serf, None
        close_db(serf)
        self._serf = SerfDb(self.path / SERF_DB)
        return self._serf

    def check_intact(self) -> None:
        """Check that nobody has removed or replaced the open files, and take the lock again if its file is gone.

        Raises FileGone if a database is lost, and WriteError or SyncError if the disk fails.
        """
        for db in (self._raft, self._serf):
            if db is not None:
                db.check_intact()
        self._lock.retake()

    def check_log(self) -> None:
        """Read all of raft.db while it is in use, as a start would. Blocks. Raises CorruptFile at the first error."""
        self.thread.wait()
        self.check_intact()
        for error in (self._raft or self.open_raft()).errors():
            raise CorruptFile(self.path / RAFT_DB, error)

    def begin_change(self, change: Callable[[Path], None]) -> Future[None]:
        """Close the files, and call `change` with the directory's path in the disk's thread.

        The future has the outcome. It cannot be cancelled, because the thread cannot, and `close` waits for the change.
        """
        self.close_files()
        ended: Future[None] = Future()
        ended.set_running_or_notify_cancel()
        self.thread.start(
            partial(change, self.path), lambda error: ended.set_exception(error) if error else ended.set_result(None)
        )
        return ended

    def close_files(self) -> None:
        """Close both files, once the thread has ended its call."""
        self.thread.wait()
        dbs = self._raft, self._serf
        self._raft = self._serf = None
        for db in dbs:
            close_db(db)

    def close(self) -> None:
        """Close the files and let go of the directory."""
        self.close_files()
        self.thread.stop()
        self._lock.give_back()

    def _make_files(self) -> None:
        """Create the databases that are missing, by the rules at the top of this module."""
        raft, serf = self.path / RAFT_DB, self.path / SERF_DB
        # `Path.exists` would take any error for absence, and we would then replace a file that the disk still has.
        present = {path.name for path in self.path.iterdir()}
        if _ANEW_FILE in present:
            begin_anew(self.path)
        elif SERF_DB not in present:
            if RAFT_DB not in present:
                RaftDb.create(raft, secrets.token_hex(ID_BYTES))
            opened = self.open_raft()
            if not opened.is_fresh:
                raise CorruptFile(serf, "it is missing, and raft.db shows that this server has been part of a cluster")
            SerfDb.create(serf, opened.server_id)
        elif RAFT_DB not in present:
            me = self.open_serf().me
            if me.cluster_id:
                raise CorruptFile(
                    raft, f"it is missing, and serf.db says this server belongs to cluster {me.cluster_id}"
                )
            RaftDb.create(raft, me.id)

    def _check_content(self) -> None:
        """Read both databases completely, and raise CorruptFile at the first error."""
        for error in self.open_raft().errors():
            raise CorruptFile(self.path / RAFT_DB, error)
        self.open_serf().load()
        for error in why_not_together(self._raft or self.open_raft(), self._serf or self.open_serf()):
            raise CorruptFile(self.path / RAFT_DB, error)

    def _renew_files(self) -> None:
        """Rewrite each file of an earlier release that cannot shrink, or has deleted data in its free pages."""
        for path in (self.path / RAFT_DB, self.path / SERF_DB):
            if not can_give_back(path) or has_deleted_data(path):
                self.close_files()
                rewrite(path)


def begin_anew(path: Path) -> None:
    """Replace the closed databases by those of a new server. Raises StorageError.

    The server gets a new id, because it forgets its votes, and under the old id it could vote twice in one term.
    """
    try:
        (path / _ANEW_FILE).touch()
        sync(path)
        for file in (path / RAFT_DB, path / SERF_DB):
            for part in (file, *companions(file)):
                part.unlink(missing_ok=True)
        server_id = secrets.token_hex(ID_BYTES)
        RaftDb.create(path / RAFT_DB, server_id)
        SerfDb.create(path / SERF_DB, server_id)
        (path / _ANEW_FILE).unlink()
        sync(path)
    except OSError as error:
        raise DataDirError(f"cannot write to data directory {path}: {error.strerror or error}") from error


def close_db(db: RaftDb | SerfDb | None) -> None:
    """Close a file. A failure is no loss: what was acknowledged is on the disk already."""
    if db is not None:
        try:
            db.close()
        except StorageError as error:
            _log.error(
                "the checkpoint at closing has failed: %s. Nothing is lost, as long as you keep the file together "
                "with its -wal file",
                error,
            )


def why_not_together(raft: RaftDb, serf: SerfDb) -> Iterator[str]:
    """Yield each reason why the two files cannot be one server's. In these texts, "it" is raft.db."""
    me = serf.me
    if raft.server_id != me.id:
        yield f"it belongs to server {raft.server_id} and serf.db to server {me.id}"
    if raft.cluster_id and me.cluster_id and raft.cluster_id != me.cluster_id:
        yield (
            f"it belongs to cluster {raft.cluster_id} and serf.db to {me.cluster_id} (if a recovery was interrupted, "
            "`recover --undo` restores the earlier files)"
        )


def unusable(path: Path, error: OSError) -> DataDirError:
    """The error for a data directory that cannot be written to.

    It advises another directory only if this one has no data, because the server would start with an empty store there.
    """
    # A directory that we may not enter could have data that we cannot see.
    may_have_data = os.path.exists(path / RAFT_DB) or (os.path.isdir(path) and not os.access(path, os.X_OK))
    advice = (
        "repair the disk or the directory's permissions, or move all its files to a writable disk and point "
        "--data-dir at them"
        if may_have_data
        else "choose another directory with --data-dir"
    )
    return DataDirError(f"cannot use data directory {path}: {error.strerror or error}; {advice}")


def make_folder(path: Path) -> None:
    """Make a data directory, or a folder in one, durably and for this user alone. Raises DataDirError or OSError."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    for folder in reversed(missing):
        folder.mkdir(mode=0o700, exist_ok=True)
        try:
            sync(folder.parent)
        except OSError:
            with suppress(OSError):
                folder.rmdir()  # The next start would otherwise find the folder, and never sync its name.
            raise
    if not path.is_dir():
        raise DataDirError(f"cannot use data directory {path}: it is a file; choose another directory with --data-dir")


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold the directory of a server that does not run. Raises DataDirError when it runs, or cannot be written to."""
    try:
        lock = DirLock(path)
    except OSError as error:
        elsewhere = "copy the directory to a writable disk with free space, and run this command on the copy"
        advice = elsewhere if error.errno in _WRITABLE_BY_NOBODY else "run this command as the server's user"
        raise DataDirError(f"cannot lock {path}: {error.strerror}; {advice}") from error
    try:
        yield
    finally:
        lock.give_back()
