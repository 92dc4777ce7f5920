"""Writing a file completely or not at all."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from quorate.settings.option_types import STDIO
from transport.errors import QuorateError
from transport.system.disk import replacing, sync


@contextmanager
def whole_file(name: str) -> Iterator[BinaryIO]:
    """A file to write to, which gets its name only when it is complete and on disk.  Only its owner can read it.

    The name "-" stands for stdout.  Raises QuorateError.
    """
    if name == STDIO:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    path = Path(name)
    try:
        with replacing(path, draft_of(path)) as file:
            yield file
        sync_name(path)
    except OSError as error:
        raise QuorateError(f"cannot write {path}: {error.strerror or error}") from None


def draft_of(path: Path) -> Path:
    """The hidden file to which `whole_file` writes. It lies beside `path`, so that the rename is atomic."""
    return path.with_name(f".{path.name}.{os.getpid()}.part")


def sync_name(file: str | Path) -> None:
    """Sync the directory of a new file, so that the file's name survives a power failure.  Raises QuorateError."""
    try:
        with suppress(PermissionError):  # a directory that cannot be read cannot be synced
            sync(Path(file).parent)
    except OSError as error:
        raise QuorateError(
            f"{file} was written, but a power failure could lose it, because its directory cannot be synced "
            f"({error.strerror or error}). Check the disk"
        ) from None
