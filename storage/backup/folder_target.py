"""A folder as the target of backups, shared by processes of one host or of several.

A file is written under a hidden name, synced and renamed. A `put` is conditional: it replaces a file only if that still
has the expected SHA-256, which serves as its version. A put cannot use an exclusive lock for that, because a frozen
writer would hold the lock for ever. Instead it takes these steps:

1. It writes its draft.
2. It removes all other drafts for the same name.
3. It compares the version.
4. It renames its draft. If another writer has removed the draft, it begins again.

Of two puts that overlap, at least one finds the other's draft in step 2. That draft has then either been renamed, which
step 3 shows, or can never be renamed. So they cannot both replace the same version.

The target's own folder is never created, and a missing one never counts as empty, because it may be on a volume that is
not mounted. A folder below it is created by its first write.

Methods such as `_read` and `_put` implement `Target`. They block, and run in its threads. `call.check()` raises if the
caller has stopped waiting. `call.step()` does so too, and also reports progress, which keeps the caller waiting.
"""

import os
import random
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO, Final

from storage.backup.target import SMALL_BYTES_MAX, Entry, LostRaceError, Stored, Target, TargetCall
from transport.system.disk import full_sync, sync

_DRAFT: Final = ".quorate-target.{}.part"
_PAUSE_S: Final = 0.005
_LEFT_OVER_S: Final = 3600.0
"""A draft that was not written to for so long is that of a killed process."""
_SYNC_BYTES: Final = 16 << 20
"""Syncing as it goes keeps the last sync short, and with it those of a Raft log on the same disk."""


class FolderTarget(Target):
    """The files of one folder.

    top: the target's own folder, if this one lies below it.
    """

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
            # The extra byte shows whether the file is too large.
            data = file.read(min(bytes_max, os.fstat(file.fileno()).st_size) + 1)
        if len(data) > bytes_max:
            raise OSError("it is too large to be a file of Quorate")
        return Stored(data, _version(data))

    def _open(self, name: str, retries: int = 3) -> BinaryIO | None:
        """Open a file for reading, or return None if the folder does not list it. A dangling link is an error."""
        # `_is_made` opens the folder, which also makes NFS check again whether a name that it cached as absent exists.
        if not self._is_made():
            return None
        try:
            return (self._folder / name).open("rb")
        except FileNotFoundError:
            if name not in os.listdir(self._folder):
                return None
            if not retries:
                raise
        # The name is listed but could not be opened. Another process may have written it just now, or it is a link.
        return self._open(name, retries - 1)

    def _put(self, call: TargetCall, name: str, data: bytes, replaces: str | None) -> str:
        pause_s = _PAUSE_S
        while not self._try_put(call, name, data, replaces):
            # Two writers may have removed each other's drafts, and must not begin again in step.
            time.sleep(random.uniform(0, pause_s))
            pause_s = min(2 * pause_s, 1.0)
        return _version(data)

    def _try_put(self, call: TargetCall, name: str, data: bytes, replaces: str | None) -> bool:
        """Take steps 1 to 4 once. Returns False if another writer has removed the draft. Raises LostRaceError."""
        # The file names of all drafts for `name` contain this label, a hash of `name`, by which rivals find each other.
        label = f"put-{_version(name.encode())[:16]}"
        with self._draft([data], label) as draft:
            rivals = [
                file_name
                for file_name in os.listdir(self._folder)
                if file_name.startswith(".") and label in file_name and file_name != draft.name
            ]
            if rivals:
                # If this put has lost already, it raises here, and need not make its rivals begin again.
                self._check_version(name, replaces)
                self._delete(rivals)
            self._check_version(name, replaces)
            call.check()  # The caller may have given up, and a late write should not take effect then.
            try:
                draft.replace(self._folder / name)
            except FileNotFoundError:
                return False
            sync(self._folder)
        return True

    def _check_version(self, name: str, version: str | None) -> None:
        """Raise LostRaceError unless the file has this version. None means that the file must be absent."""
        if version is None:
            is_same = name not in os.listdir(self._folder)
        else:
            found = self._read(name, SMALL_BYTES_MAX)
            is_same = found is not None and found.version == version
        if not is_same:
            raise LostRaceError(f"another process has written {name} at {self}")

    def _upload(self, call: TargetCall, name: str, file: BinaryIO) -> None:
        with self._draft(call.pieces(file), "upload") as draft:
            call.step()
            now = draft.stat().st_mtime  # A file server dates the drafts by its own clock, so we compare with that.
            draft.replace(self._folder / name)
        sync(self._folder)
        # An upload also clears away the drafts that killed processes have left.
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
        for path in sorted((path for path in self._folder.iterdir() if path.name > after), key=lambda one: one.name):
            if path.name.startswith(".") or path.is_dir():
                continue
            try:
                found = path.stat()
            except FileNotFoundError:
                if not path.is_symlink():
                    continue  # it was pruned just now
                found = path.lstat()  # A dangling link is listed, so that a backup behind it does not seem absent.
            yield Entry(path.name, found.st_size, found.st_mtime)

    def _delete(self, names: Sequence[str]) -> None:
        for name in names:
            (self._folder / name).unlink(missing_ok=True)

    def _is_made(self) -> bool:
        """Whether the folder is there. Raises OSError if the target's own folder is missing."""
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
    def _draft(self, pieces: Iterable[bytes], label: str) -> Iterator[Path]:
        """Write these bytes into a hidden file, and sync it. It is removed after the `with` block unless it was
        renamed."""
        if not self._is_made():
            self._folder.mkdir(exist_ok=True)
            sync(self._folder.parent)
        draft = self._folder / _DRAFT.format(f"{label}.{secrets.token_hex(8)}")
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


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _version(data: bytes) -> str:
    return sha256(data).hexdigest()
