"""The errors of a server's files.  Each message says how to recover.

A command that fails raises none of these, but has its error as its result (storage/kv/store.py). An exception while a
committed command is applied would hit every server at once.
"""

from pathlib import Path

from transport.errors import QuorateError


class StorageError(QuorateError):
    """A file of the server cannot be read or written."""


class DataDirError(StorageError):
    """The data directory cannot be used: not writable, not a directory, or in use by another server."""


class InUseError(DataDirError):
    """Another process has locked the data directory."""


class OtherAppError(DataDirError):
    """The data directory holds what another state machine has made."""

    exit_code = 2


class CorruptFile(StorageError):  # noqa: N818 - the name says what the user has
    """A file does not hold what was written to it. It is never repaired or replaced silently."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(
            f"{path} is corrupt: {what}. Restore this server from another one: stop it, "
            f"move the directory {path.parent} away, and start it again with --peer HOST:PORT of a running server"
        )
        self.path = path
        self.what = what


class FileGone(StorageError):  # noqa: N818 - as above
    """A file was removed or replaced while it was open: only the memory still has its content."""

    # The supervisor does not restart an actor that has failed with this error, because it would fail again.
    is_final = True


class WriteError(StorageError):
    """Nothing of the transaction was kept (disk full, quota); the database is as before and can be used."""


class SyncError(StorageError):
    """It is unknown whether the transaction is on the disk. Close, reopen and reload before saying anything."""


class FullAtSync(SyncError):  # noqa: N818 - the name says what the user has
    """A SyncError because the disk is full: some disks say so only at the sync."""


class InvalidWriteError(StorageError):
    """A program error: a write that would break the journal (a gap in the log, a second vote in a term)."""


class BadSnapshotError(StorageError):
    """The bytes given to a state machine are not a snapshot it made."""


class DamagedPageError(StorageError):
    """A compressed page of the store has changed in memory. Other servers do not have this fault."""

    def __init__(self) -> None:
        super().__init__("a page of the store does not match its checksum")
