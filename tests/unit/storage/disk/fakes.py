"""Disks that refuse: a connection that fails as SQLite does, at the statement one chooses."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Any

from storage.disk.disk_thread import Call, DiskThread, Done
from storage.disk.raft_db import RaftDb
from storage.disk.serf_db import SerfDb

FULL = sqlite3.SQLITE_FULL
WRITE_FAILED = sqlite3.SQLITE_IOERR_WRITE
SYNC_FAILED = sqlite3.SQLITE_IOERR_FSYNC


class HeldThread(DiskThread):
    """In place of the disk's thread in virtual time. A call ends at once, or while `is_held` when it is let go."""

    def __init__(self) -> None:
        super().__init__()
        self.is_held = False
        self.calls = 0
        self._held: tuple[Call, Done] | None = None

    def start(self, call: Call, done: Done) -> None:
        assert self._busy.acquire(blocking=False), "the thread is busy"
        self.calls += 1
        self._held = call, done
        if not self.is_held:
            self.end_call()

    def end_call(self) -> None:
        """The call under way takes effect, and ends."""
        work, self._held = self._held, None
        if work is not None:
            self._carry_out(*work)

    def let_go(self) -> None:
        """Hold no call any more."""
        self.is_held = False
        self.end_call()

    def wait(self, timeout_s: float = -1) -> None:
        assert not self.is_busy, "the event loop would wait for the disk"


class RefusingDisk:
    """Stands in front of a database's connection; statements pass until `refuse`."""

    def __init__(self, database: RaftDb | SerfDb) -> None:
        connection = database._file.connection
        self._connection = connection._connection if isinstance(connection, RefusingDisk) else connection
        self._code: int | None = None
        self.checkpoint_code: int | None = None
        """Checkpoints fail with this code of SQLite's."""
        self.commits = 0
        """How many there were."""
        self.on_commit: Callable[[], None] = lambda: None
        database._file.connection = self  # type: ignore[assignment]

    def refuse(self, code: int | None) -> None:
        """Fail every commit with this code of SQLite's from now on; None: work again."""
        self._code = code

    def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
        """Run a statement, or fail."""
        code = self._code if sql == "COMMIT" else self.checkpoint_code if "wal_checkpoint" in sql else None
        if code is not None:
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorcode = code
            raise error
        if sql == "COMMIT":
            self.commits += 1
            self.on_commit()
        return self._connection.execute(sql, *parameters)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)
