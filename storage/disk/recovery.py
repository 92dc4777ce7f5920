"""Writes a recovery into a data directory that no actor is using, or undoes a recovery.

The caller works out the new cluster's id, its term and the log entry with its configuration. `Stopped` writes them, and
`Recovered` undoes that.

Both databases are copied first. Then raft.db is changed in one transaction, followed by serf.db. After a crash in
between, the files belong to different clusters, so no server starts with them. The copy is complete by then, so you can
undo the recovery and repeat it. An undo replaces one file after the other and removes the copy last, so it can be
repeated too.

The copies are folders in the data directory. `back_up` makes such a copy, and has nothing to do with --backup-to.

    before-recovery-TIME             the files from before an operator's recovery
    before-recovery-TIME.auto        the files that --auto-recover gave up, whose writes are at the backup target
    before-recovery-TIME.unshipped   the same, if the target may lack some of their writes
    before-undo-TIME                 the files that an undo has replaced
    any of these with .new           a copy that is not complete yet

The module also moves a server that has no log to another cluster (`move_empty_server`).
"""

import os
import shutil
import time
from calendar import timegm
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from attrs import frozen
from msgspec.structs import replace

from storage.disk.data_check import check_files
from storage.disk.data_dir import locked
from storage.disk.quarantine import QUARANTINE_FILE, read_quarantine
from storage.disk.raft_db import FILE_NAME as RAFT_DB
from storage.disk.raft_db import RaftDb
from storage.disk.raft_messages import RaftLoaded
from storage.disk.serf_db import FILE_NAME as SERF_DB
from storage.disk.serf_db import KnownMember, SerfDb, SerfState, SerfWrite
from storage.disk.sqlite_file import companions
from storage.errors import DataDirError, StorageError
from transport.system.disk import sync

BACKUP_PREFIX = "before-recovery-"
UNDO_PREFIX = "before-undo-"
AUTO_SUFFIX = ".auto"
UNSHIPPED_SUFFIX = ".unshipped"
"""Earlier releases delete every copy whose suffix begins with ".auto", so a copy that must stay has this suffix."""
_SHIPPED_FILE = "shipped"
"""Marks a copy whose writes are all at the backup target. The copies of earlier releases never have this file."""
_FILES = (RAFT_DB, SERF_DB)


class UnsoundError(StorageError):
    """The data to recover is damaged."""


@frozen
class Stopped:
    """The data directory of a stopped server, locked, and what it holds."""

    path: Path
    raft: RaftLoaded
    serf: SerfState

    def back_up(self) -> Path:
        """Copy both files into a folder beside them; returns it. Raises StorageError."""
        return _copy_files(self.path, _next_copy(self.path, BACKUP_PREFIX))

    def back_up_once(self, *, is_shipped: bool) -> Path:
        """Like `back_up`, for --auto-recover. No operator cleans up then, so this deletes needless earlier copies.

        is_shipped: the backup target has every acknowledged write of these files, so the next call may delete the copy.
        """
        suffix = AUTO_SUFFIX if is_shipped else UNSHIPPED_SUFFIX
        copy = _copy_files(self.path, _next_copy(self.path, BACKUP_PREFIX).with_suffix(suffix))
        shipped = [flag.parent for flag in self.path.glob(f"{BACKUP_PREFIX}*{AUTO_SUFFIX}/{_SHIPPED_FILE}")]
        for earlier in (*shipped, *self.path.glob(f"{BACKUP_PREFIX}*.new")):
            shutil.rmtree(earlier, ignore_errors=True)
        # The new copy is marked only now, so that the loop above has not deleted it.
        if is_shipped:
            with suppress(OSError):  # Without that file, the copy is only kept for longer than necessary.
                (copy / _SHIPPED_FILE).touch()
        return copy

    def write(self, cluster_id: str, term: int, entry: bytes, others: list[KnownMember]) -> None:
        """Write the recovery, by which this server joins the new cluster `cluster_id` in a new term.

        entry: the entry with that cluster's configuration, which is appended to the log.
        others: the servers that stay, beside this one. All further members are forgotten.
        """
        # A member that this server knew keeps its row, and only takes the address from `others`.
        known = {member.id: member for member in self.serf.members}
        kept = [replace(known[one.id], address=one.address) if one.id in known else one for one in others]
        gone = known.keys() - {one.id for one in others}
        with closing(RaftDb(self.path / RAFT_DB)) as raft:
            raft.recover(cluster_id, term, entry)
        with closing(SerfDb(self.path / SERF_DB)) as serf:
            serf.write(SerfWrite(cluster_id=cluster_id, left=False, upsert=kept, remove=sorted(gone)))

    def write_or_undo(self, cluster_id: str, term: int, entry: bytes) -> Path:
        """Copy the files, and write a recovery with no other server. Returns the copy. A failed write is undone."""
        copy = self.back_up()
        try:
            self.write(cluster_id, term, entry, [])
        except StorageError:
            Recovered(self.path, copy, self.raft).put_back()
            raise
        return copy


@frozen
class Recovered:
    """The locked data directory of a stopped server that was recovered.

    copy: the folder with the files from before the last recovery. before: what the raft.db in that folder holds.
    """

    path: Path
    copy: Path
    before: RaftLoaded

    def undo(self) -> Path:
        """Put the copy back; returns a folder with the files that it replaces. Raises StorageError."""
        kept = _copy_files(self.path, _next_copy(self.path, UNDO_PREFIX))
        self.put_back()
        return kept

    def put_back(self) -> None:
        """Replace the databases by those of the copy, and remove the copy. Raises StorageError."""
        try:
            for name in _FILES:
                draft = self.path / "copy.new"
                shutil.copy2(self.copy / name, draft)
                sync(draft)
                draft.replace(self.path / name)
                # The companions are the replaced file's write-ahead log and the like. If they went first, a crash could
                # leave that file without its latest writes. As it is, a crash leaves the copy beside a log that does
                # not belong to it, which a server notices and refuses.
                for companion in companions(self.path / name):
                    companion.unlink()
            sync(self.path)
            shutil.rmtree(self.copy)
        except OSError as error:
            raise StorageError(
                f"cannot put back the files in {self.copy}: {error.strerror or error}; run the command again when "
                "that is fixed"
            ) from error


def _next_copy(path: Path, prefix: str) -> Path:
    """The path for a new copy, named by the time.

    An undo takes the copy that sorts last. So the time is at least a second after that of every earlier copy, even if
    the clock was set back.
    """
    form, moment = f"{prefix}%Y%m%d-%H%M%S", time.time()
    for earlier in path.glob(f"{prefix}*"):
        with suppress(ValueError):
            moment = max(moment, timegm(time.strptime(earlier.stem, form)) + 1)
    return path / time.strftime(form, time.gmtime(moment))


@contextmanager
def recovered_server(path: Path) -> Iterator[Recovered]:
    """Lock the data directory of a server that does not run, and find what was there before its last recovery.

    Raises DataDirError when it is in use or was not recovered, UnsoundError when the copy is damaged, StorageError.
    """
    copies = _copies(path)
    if not copies:
        raise DataDirError(f"there is no recovery to undo in {path}: it holds no folder {BACKUP_PREFIX}TIME")
    copy = copies[-1]
    if not any((copy / name).exists() for name in _FILES):
        raise DataDirError(
            f"{copy} is empty. If you have moved its files back into {path} yourself, remove all -wal and -generation "
            "files there, because they belong to the files that you have replaced"
        )
    with locked(path):
        findings = check_files(copy).findings
        if findings:
            raise UnsoundError(
                f"{copy} is damaged ({findings[0].file}: {findings[0].what}), and nothing was changed. To undo the "
                "recovery before that one, move this folder away"
            )
        yield Recovered(path, copy, _read(copy).raft)


def _copy_files(path: Path, folder: Path) -> Path:
    """Copy the databases that exist, with their write-ahead logs, into a new folder that appears only when complete."""
    draft = path / f"{folder.name}.new"
    try:
        draft.mkdir(mode=0o700)
        for file in filter(Path.exists, (path / name for name in _FILES)):
            for part in (file, *companions(file)):
                sync(Path(shutil.copy2(part, draft)))
        sync(draft)
        draft.rename(folder)
        sync(path)
    except OSError as error:
        shutil.rmtree(draft, ignore_errors=True)
        raise StorageError(f"cannot make a copy in {folder}: {error.strerror or error}; nothing was changed") from error
    return folder


def unshipped_copies(path: Path) -> list[Path]:
    """The copies of --auto-recover that may hold writes which the successor lacks. Only a person deletes these."""
    automatic = (copy for copy in _copies(path) if copy.suffix in (AUTO_SUFFIX, UNSHIPPED_SUFFIX))
    return [copy for copy in automatic if not os.path.exists(copy / _SHIPPED_FILE)]


def _copies(path: Path) -> list[Path]:
    """The copies from before each recovery, the latest one last."""
    return sorted(copy for copy in path.glob(f"{BACKUP_PREFIX}*") if copy.suffix != ".new")


@contextmanager
def stopped_server(path: Path) -> Iterator[Stopped]:
    """Lock the data directory of a server that does not run, and read it.

    Raises DataDirError if it is in use or is not a data directory, UnsoundError if it is damaged, and StorageError.
    """
    missing = [name for name in _FILES if not (path / name).exists()]
    if missing:
        raise DataDirError(f"{path} is not the data directory of a server: it holds no {' and no '.join(missing)}")
    with locked(path):
        yield read_sound(path)


def read_sound(path: Path) -> Stopped:
    """Read a data directory that the caller has locked. Raises UnsoundError if it is damaged or in quarantine."""
    findings = check_files(path).findings
    if findings:
        undo = "; if a recovery was interrupted here, undo it first, with --undo" if _copies(path) else ""
        raise UnsoundError(
            f"{path} is damaged ({findings[0].file}: {findings[0].what}), so a cluster recovered from it would be "
            f"damaged too. Recover another server{undo}"
        )
    if read_quarantine(path):
        raise UnsoundError(
            f"the store in {path} differed from the majority's. Recover another server; if there is none, remove "
            f"{path / QUARANTINE_FILE} to accept this store"
        )
    return _read(path)


def move_empty_server(path: Path, cluster_id: str, member: KnownMember) -> None:
    """Move a server without a log to the cluster `cluster_id`, of which it will know only `member`.

    The caller has locked the directory. raft.db forgets its cluster first, and then fits a serf.db of any cluster. So
    the files belong together after a crash at any point. Raises StorageError.
    """
    with closing(RaftDb(path / RAFT_DB)) as raft:
        raft.forget_cluster()
    with closing(SerfDb(path / SERF_DB)) as serf:
        gone = sorted(one.id for one in serf.load().members if one.id != member.id)
        serf.write(SerfWrite(cluster_id=cluster_id, upsert=[member], remove=gone))


def _read(path: Path) -> Stopped:
    # Closing merges each write-ahead log into its database, so that `put_back` needs only the databases of a copy.
    with closing(RaftDb(path / RAFT_DB)) as raft, closing(SerfDb(path / SERF_DB)) as serf:
        return Stopped(path, raft.load(), serf.load())
