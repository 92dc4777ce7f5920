"""Syncs and locks of files, for servers and their commands.  Windows has the syncs, but not the locks.

A lock belongs to an *opening* of a file, which POSIX calls an open file description: the result of one `os.open`,
shared by all copies of its descriptor.  So two openings exclude each other even within one process.
"""

import errno
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

from transport.system import IS_WINDOWS

fcntl: Any = None
with suppress(ImportError):
    import fcntl

# --- syncs ------------------------------------------------------------------------------------------------------------

_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY)


def needs_full_sync() -> bool:
    """Whether a plain sync leaves the data in the drive's cache, as on macOS."""
    return hasattr(fcntl, "F_FULLFSYNC")


def full_sync(descriptor: int) -> None:
    """Put an open file or folder on the disk, so that it survives a power failure.  Raises OSError."""
    if needs_full_sync():
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # After any other error a second sync might succeed, although the data is lost.
            if error.errno not in _UNSUPPORTED:
                raise
            _warn_of_plain_syncs()
        else:
            return
    os.fsync(descriptor)


def sync(path: Path) -> None:
    """Put a file, or the names in a directory, on the disk.

    Some file systems, such as network shares, have no sync for directories. That is no error: nothing more can be done.
    """
    if IS_WINDOWS and path.is_dir():  # It cannot even open one.
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        full_sync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF) or not path.is_dir():
            raise
    finally:
        os.close(descriptor)


@contextmanager
def replacing(path: Path, draft: Path, mode: int = 0o600) -> Iterator[BinaryIO]:
    """A new file at `draft`, which takes the place of `path` once it is complete and on the disk.  Raises OSError.

    A draft that a killed process has left is removed first. The new name survives a power failure only after a `sync`
    of the directory, which is left to the caller, because the file has been replaced even if that fails.
    """
    try:
        draft.unlink(missing_ok=True)
        with open(draft, "x+b", opener=partial(os.open, mode=mode)) as file:
            yield file
            file.flush()
            full_sync(file.fileno())
        draft.replace(path)
    finally:
        with suppress(OSError):
            draft.unlink()


def temporary_file() -> BinaryIO:
    """An empty file that is gone once it is closed.  On Windows it is a wrapper with the same methods."""
    from tempfile import TemporaryFile

    return cast("BinaryIO", TemporaryFile())


@cache
def _warn_of_plain_syncs() -> None:
    import logging

    logging.getLogger("quorate.storage").warning(  # noqa: TID251 - telemetry imports this folder
        "this file system has no full sync, so a power failure may lose the last writes: use a local disk"
    )


def drop_cached(descriptor: int) -> None:
    """Have the next reads of a synced file come from the disk.  macOS may still answer from its cache."""
    if advise := getattr(os, "posix_fadvise", None):
        with suppress(OSError):
            advise(descriptor, 0, 0, vars(os)["POSIX_FADV_DONTNEED"])


# --- locks of whole files ---------------------------------------------------------------------------------------------


def lock_file(descriptor: int, *, waits: bool = False) -> None:
    """Lock a file by flock(2).  Raises BlockingIOError if another opening has the lock, or OSError."""
    if fcntl is None:
        raise OSError(errno.ENOSYS, "Windows has no flock")
    fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))


def unlock_file(descriptor: int) -> None:
    """Undo `lock_file`, also for the copies of the descriptor in forked children."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)


# --- locks of single bytes --------------------------------------------------------------------------------------------
#
# These are open file description locks (fcntl(2)).  macOS has them since 10.11, but many builds of Python lack their
# names there, and its `struct flock` has another order.

_LINUX_FLOCK: Final = struct.Struct("hhqqi4x")
"""Type, whence, start, length, pid."""
_DARWIN_FLOCK: Final = struct.Struct("qqihh")
"""Start, length, pid, type, whence."""
_DARWIN_SET, _DARWIN_GET = 90, 92


def lock_byte(descriptor: int, at: int, *, shared: bool = False) -> bool:
    """Lock one byte without waiting; returns whether that worked."""
    try:
        _control(descriptor, fcntl.F_RDLCK if shared else fcntl.F_WRLCK, at)
    except BlockingIOError:
        return False
    return True


def unlock_byte(descriptor: int, at: int) -> None:
    """Unlock a byte, if this opening has locked it."""
    _control(descriptor, fcntl.F_UNLCK, at)


def is_byte_locked(descriptor: int, at: int) -> bool:
    """Whether another opening has locked the byte."""
    return bool(_control(descriptor, fcntl.F_WRLCK, at, is_test=True) != fcntl.F_UNLCK)


def is_byte_shared(descriptor: int, at: int) -> bool:
    """Whether other openings have a shared lock on the byte."""
    return bool(_control(descriptor, fcntl.F_WRLCK, at, is_test=True) == fcntl.F_RDLCK)


def _control(descriptor: int, kind: int, at: int, *, is_test: bool = False) -> int:
    """Set or test a lock; a test returns the type of the lock that is in its way."""
    if hasattr(os, "uname") and os.uname().sysname == "Darwin":
        request = _DARWIN_FLOCK.pack(at, 1, 0, kind, os.SEEK_SET)
        answer = fcntl.fcntl(descriptor, _DARWIN_GET if is_test else _DARWIN_SET, request)
        return int(_DARWIN_FLOCK.unpack(answer)[3])
    request = _LINUX_FLOCK.pack(kind, os.SEEK_SET, at, 1, 0)
    answer = fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK if is_test else fcntl.F_OFD_SETLK, request)
    return int(_LINUX_FLOCK.unpack(answer)[0])


def reopen(descriptor: int, path: os.PathLike[str]) -> int:
    """Open the file behind `descriptor` again, so that the result has its own locks.  Raises OSError.

    On Linux this works even if the file has been removed. Elsewhere it must still be at `path`, because /dev/fd of
    macOS gives the same opening again.
    """
    with suppress(FileNotFoundError):
        return os.open(f"/proc/self/fd/{descriptor}", os.O_RDWR)
    again = os.open(path, os.O_RDWR)
    if not os.path.sameopenfile(descriptor, again):
        os.close(again)
        raise FileNotFoundError(errno.ENOENT, "the file was replaced while it was in use", os.fspath(path))
    return again
