"""Checks the data directory of a stopped server, and reports what is wrong with it.

The check covers the file of the cluster keys, every row of raft.db and serf.db, and whether these two databases belong
to the same server and cluster. Unlike a starting server, it goes on to the other files after an error, and lists all
damaged rows of raft.db. In serf.db, it stops at the first damaged row.

The check can change the files, because it opens them as a server does. If a crash has left an intact write-ahead log,
that log is merged into its database. A database whose write-ahead log is damaged stays unchanged.
"""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from msgspec import Struct, field

from storage.disk.data_dir import close_db, locked, why_not_together
from storage.disk.keyring_file import FILE_NAME as KEYRING
from storage.disk.keyring_file import read_keyring
from storage.disk.raft_db import FILE_NAME as RAFT_DB
from storage.disk.raft_db import RaftDb
from storage.disk.serf_db import FILE_NAME as SERF_DB
from storage.disk.serf_db import SerfDb
from storage.errors import CorruptFile, DataDirError, StorageError


class FileProblem(Struct, frozen=True):
    """Something that is wrong with a file."""

    file: str
    what: str


class DataCheck(Struct, frozen=True):
    """The result of a check. `frozen` only forbids assignments, and the check fills the list and the dict in place."""

    findings: list[FileProblem] = field(default_factory=list)
    server: dict[str, object] = field(default_factory=dict)
    """The server's identity, and what the files hold, as far as they can be read."""


def check_data_dir(path: Path) -> DataCheck:
    """Check every row in a data directory, and that its files belong together.

    Raises DataDirError if the directory is in use or is not a data directory. Raises StorageError if a file cannot be
    opened for a reason other than damage, such as a later release's format, a missing permission or a full disk.
    """
    present = [name for name in (RAFT_DB, SERF_DB) if (path / name).exists()]
    if not present:
        raise DataDirError(f"{path} is not the data directory of a server: it holds neither {RAFT_DB} nor {SERF_DB}")
    with locked(path):
        return check_files(path)


def check_files(path: Path) -> DataCheck:
    """Like `check_data_dir`, for a caller that has locked the directory."""
    result = DataCheck()
    try:
        read_keyring(path)
    except StorageError as error:
        result.findings.append(FileProblem(KEYRING, str(error)))
    with ExitStack() as opened:
        raft = _checked(path / RAFT_DB, RaftDb, _check_raft, result, opened)
        serf = _checked(path / SERF_DB, SerfDb, _check_serf, result, opened)
        if raft is not None and serf is not None:
            result.findings.extend(FileProblem(RAFT_DB, reason) for reason in why_not_together(raft, serf))
    return result


def _checked[Db: (RaftDb, SerfDb)](
    path: Path, kind: Callable[[Path], Db], check: Callable[[DataCheck, Db], None], result: DataCheck, opened: ExitStack
) -> Db | None:
    """Open and check one database, and note its damage in `result`. Returns None if it cannot be opened.

    The database stays open until `opened` ends, so that the caller can compare it with the other one.
    """
    db = None
    try:
        if not path.exists():
            raise CorruptFile(path, "it is missing")
        db = kind(path)
        opened.callback(close_db, db)
        check(result, db)
    except CorruptFile as error:
        result.findings.append(FileProblem(error.path.name, error.what))
    return db


def _check_raft(result: DataCheck, raft: RaftDb) -> None:
    errors = list(raft.errors())
    result.findings.extend(FileProblem(RAFT_DB, error) for error in errors)
    result.server.update(id=raft.server_id, cluster_id=raft.cluster_id)
    if errors:
        return  # `load` may raise for the same damage, which would then be reported twice.
    loaded = raft.load()
    result.server.update(
        term=loaded.hard_state.term,
        log_entries=len(loaded.entries),
        last_index=loaded.anchor_index + len(loaded.entries),  # The anchor is the index before the first kept entry.
        snapshot_index=loaded.snapshot.index if loaded.snapshot else 0,
        snapshot_bytes=loaded.snapshot.size if loaded.snapshot else 0,
    )


def _check_serf(result: DataCheck, serf: SerfDb) -> None:
    """Read all of serf.db, which raises CorruptFile at the first damaged row."""
    state = serf.load()
    result.server.update(name=state.name, members=len(state.members))
