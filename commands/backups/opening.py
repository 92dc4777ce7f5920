"""Opens the backup that a command's FILE, folder or URL means.

- A folder or a bucket is a target, from which `state_at` finds or rebuilds the wanted state.
- A URL that ends in .backup is one file in a bucket, which is downloaded.
- Anything else is a local file, or - for stdin.

Callers read a backup several times, so whatever cannot be rewound is first copied to a temporary file.
"""

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from shutil import copyfileobj
from typing import BinaryIO

import click

from commands.backups.key import decrypted, with_key
from commands.backups.locations import downloaded, split, state_at, target_at
from commands.backups.restore_upload import ShipAnswer
from quorate.settings.option_types import STDIO
from storage.backup.encryption import BackupKey
from storage.backup.file_format import BackupError
from storage.backup.folder_target import FolderTarget
from storage.backup.location import Bucket
from transport.system.disk import temporary_file


@contextmanager
def backup_at(
    location: str | Bucket,
    at: float | None,
    key: BackupKey | None,
    saved: ShipAnswer | None = None,
    *,
    takes_plain: bool = True,
) -> Iterator[tuple[str, BinaryIO]]:
    """Yield the name of the backup that is meant, and its content as a decrypted file that can be read several times.

    at: the time whose state is wanted from a folder or a bucket; None for the latest.
    saved: is given if a restore will overwrite the cluster that backs up to this target. It is that cluster's answer
    when it was asked to upload its latest writes. If the upload has failed, a state that needs those writes is refused.
    takes_plain: whether an unencrypted file in a folder or a bucket is accepted although there is a key.
    """
    with ExitStack() as opened:
        if target := target_at(location):
            target = with_key(target, key, takes_plain=takes_plain)
            name, file = opened.enter_context(state_at(target, at, saved))
            path = os.path.join(location, name) if isinstance(location, str) else f"{target}/{name}"
            is_plain_file = isinstance(location, str) and not key
            # `state_at` gives a file if it has fetched the state. Otherwise the state is the backup `name`. We read
            # that in place if it is local and needs no key, and otherwise download it, which also decrypts it.
            yield path, file or opened.enter_context(_read(path, None) if is_plain_file else downloaded(target, name))
        elif at is not None:
            raise click.UsageError("--at needs the folder or the URL that the servers back up to, not a single file")
        elif isinstance(location, Bucket):
            home, name = split(location)
            file = decrypted(opened.enter_context(downloaded(home, name)), f"{home}/{name}", key, home)
            yield f"{home}/{name}", file if file.seekable() else opened.enter_context(_copied(file))
        else:
            yield location, opened.enter_context(_read(location, key))


@contextmanager
def _read(name: str, key: BackupKey | None) -> Iterator[BinaryIO]:
    """The file, open for reading it twice.  A pipe or an encrypted file is copied to a temporary file first."""
    if name == STDIO and sys.stdin is None:
        raise BackupError("cannot read the backup: stdin is closed")
    with ExitStack() as opened:
        try:
            file = sys.stdin.buffer if name == STDIO else opened.enter_context(open(name, "rb"))
            file = decrypted(file, shown_file(name), key, FolderTarget(Path(name).parent))
            # Even if stdin can seek, the backup need not begin at its position 0.
            if not file.seekable() or name == STDIO:
                file = opened.enter_context(_copied(file))
        except OSError as error:
            raise BackupError(f"cannot read {shown_file(name)}: {error.strerror or error}") from None
        yield file


@contextmanager
def _copied(pipe: BinaryIO) -> Iterator[BinaryIO]:
    with temporary_file() as copy:
        try:
            copyfileobj(pipe, copy, 1 << 20)
            copy.seek(0)
        except OSError as error:
            where = tempfile.gettempdir()
            raise BackupError(f"cannot copy the backup to {where}: {error.strerror or error}") from None
        yield copy


def shown_file(name: str) -> str:
    """How a message names a file that may be stdin."""
    return "stdin" if name == STDIO else name
