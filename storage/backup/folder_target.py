"""A folder as the target of backups, shared by processes of one host or of several.

A file is written under a hidden name, synced and renamed. A conditional put compares and renames under a lock on a
file, so it is right wherever `flock` is: on a local disk, and on NFS unless it is mounted with local locks.

The folder is never made, and a missing one never counts as empty: it may be on a volume that is not mounted. A folder
below it is made by its first write.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO, Final

from storage.backup.target import SMALL_BYTES_MAX, Entry, LostRaceError, Stored, Target, TargetCall
from transport.system.disk import full_sync, lock_file, sync, unlock_file

_LOCK: Final = ".quorate-target.lock"
_DRAFT: Final = ".quorate-target.{}.part"
_LEFT_OVER_S: Final = 3600.0
"""A draft that was not written to for so long is that of a killed process."""
_SYNC_BYTES: Final = 16 << 20
"""Syncing as it goes keeps the last sync short, and with it those of a Raft log on the same disk."""


class FolderTarget(Target):
    """The files of one folder."""

    def __init__(self, folder: Path, top: Path | None = None) -> None:
        self._folder = folder.absolute()
        self._top = top or self._folder
        super().__init__(str(self._folder))

    def below(self, folder: str) -> Target:
        """A folder in this one."""
        return FolderTarget(self._folder / folder, self._top)

    def _read(self, name: str, bytes_max: int) -> Stored | None:
        if (file := self._open(name)) is None:
            return None
        with file:
            data = file.read(min(bytes_max, os.fstat(file.fileno()).st_size) + 1)
        if len(data) > bytes_max:
            raise OSError("it is too large to be a file of Quorate")
        return Stored(data, _version(data))

    def _open(self, name: str, retries: int = 3) -> BinaryIO | None:
        """None only if the folder does not list the name: a dangling link is no missing file."""
        # Opening the folder also makes NFS check what it has cached of absent names.
        if not self._is_made():
            return None
        try:
            return (self._folder / name).open("rb")
        except FileNotFoundError:
            if name not in os.listdir(self._folder):
                return None
            if not retries:
                raise
        return self._open(name, retries - 1)  # another process may have written it just now

    def _put(self, call: TargetCall, name: str, data: bytes, replaces: str | None) -> str:
        with self._draft([data]) as draft, self._locked(call):
            if not self._has_version(name, replaces):
                raise LostRaceError(f"another process has written {name} at {self}")
            call.check()
            draft.replace(self._folder / name)
            sync(self._folder)
        return _version(data)

    def _has_version(self, name: str, version: str | None) -> bool:
        if version is None:
            return name not in os.listdir(self._folder)
        found = self._read(name, SMALL_BYTES_MAX)
        return found is not None and found.version == version

    def _upload(self, call: TargetCall, name: str, file: BinaryIO) -> None:
        with self._draft(call.pieces(file)) as draft:
            call.step()
            now = draft.stat().st_mtime  # by the clock that has dated the others
            draft.replace(self._folder / name)
        sync(self._folder)
        for other in (*self._folder.glob(_DRAFT.format("*")), *self._folder.glob(f"*/{_DRAFT.format('*')}")):
            with suppress(OSError):
                if other.stat().st_mtime < now - _LEFT_OVER_S:
                    other.unlink()

    def _download(self, call: TargetCall, name: str) -> Iterator[bytes]:
        with (self._folder / name).open("rb") as file:
            yield from call.pieces(file)

    def _entries(self, after: str) -> Iterator[Entry]:
        if not self._is_made():
            return
        for path in sorted((one for one in self._folder.iterdir() if one.name > after), key=lambda one: one.name):
            if path.name.startswith(".") or path.is_dir():
                continue
            try:
                found = path.stat()
            except FileNotFoundError:
                if not path.is_symlink():
                    continue  # it was pruned just now
                found = path.lstat()
            yield Entry(path.name, found.st_size, found.st_mtime)

    def _delete(self, names: Sequence[str]) -> None:
        for name in names:
            (self._folder / name).unlink(missing_ok=True)

    def _is_made(self) -> bool:
        """Whether the folder is there. Only one below the target may be missing."""
        try:
            if self._folder != self._top and self._folder.name not in os.listdir(self._folder.parent):
                return False
            os.scandir(self._folder).close()
        except FileNotFoundError:
            raise OSError(
                "there is no folder of that name: mount its volume, or create the folder if you want to start a new "
                "backup there"
            ) from None
        return True

    @contextmanager
    def _draft(self, pieces: Iterable[bytes]) -> Iterator[Path]:
        """A hidden file with these bytes on disk. It is removed unless it was renamed."""
        if not self._is_made():
            self._folder.mkdir(exist_ok=True)
            sync(self._folder.parent)
        draft = self._folder / _DRAFT.format(secrets.token_hex(8))
        try:
            with open(draft, "xb", opener=_private) as file:
                synced = 0
                for piece in pieces:
                    file.write(piece)
                    if file.tell() >= synced + _SYNC_BYTES:
                        full_sync(file.fileno())
                        synced = file.tell()
                file.flush()
                full_sync(file.fileno())
            yield draft
        finally:
            with suppress(OSError):
                draft.unlink()

    @contextmanager
    def _locked(self, call: TargetCall) -> Iterator[None]:
        with open(self._folder / _LOCK, "ab", opener=_private) as lock:
            while True:
                try:
                    lock_file(lock.fileno())
                    break
                except BlockingIOError:
                    call.check()
                    time.sleep(0.005)
                except OSError as error:
                    raise OSError(f"it has no file locks ({error.strerror}): use another folder or a bucket") from None
            try:
                yield
            finally:
                unlock_file(lock.fileno())  # closing is not enough if the process has forked meanwhile


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _version(data: bytes) -> str:
    return sha256(data).hexdigest()
