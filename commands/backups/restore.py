"""The command `restore`: check a backup, and choose the way in which it is restored."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from shutil import copyfileobj
from typing import BinaryIO

import click

from commands.backups.backup import report_of, summary, warn_of_marks
from commands.backups.restore_batches import restore_batches
from commands.backups.restore_keys import restore_keys
from commands.backups.restore_state import restore_state
from commands.common.remote import Remote, remote_command
from quorate.settings.option_types import INPUT_PATH, STDIO
from storage.backup.file_format import BackupError, BackupReader
from storage.backup.upload import Survey


@click.command()
@click.argument("file", type=INPUT_PATH)
@click.option(
    "--force",
    is_flag=True,
    help="Restore into a store that has keys.  Those in FILE are overwritten, and the others stay.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Take a store back to FILE: also delete the keys that are not in it.  Keys with a lease, such as locks, "
    "stay.  It needs --force if FILE is of another cluster.",
)
@remote_command()
def restore(remote: Remote, file: str, force: bool, replace: bool) -> None:
    """Write the keys of a backup FILE into an empty store.

    FILE can be - for stdin.  It is checked first, and then restored all at once or not at all.  Below level 3, with a
    key file for some prefixes, or into a subclass of the store, the keys arrive in batches: if that is interrupted, run
    it again and add --force.

    The backup of a program's own state machine takes --replace if that state is not empty.
    """
    with _read(file) as wanted:
        try:
            checked = BackupReader(wanted, _shown(file))
            warn_of_marks(checked.head)
            if checked.head.app:
                checked.check()
                restore_state(remote, wanted, checked, force=force, replace=replace)
                remote.show(report_of(file, checked), lambda done: f"restored {summary(done)}", err=file == STDIO)
                return
            survey = Survey(checked)
            deleted = restore_keys(remote, wanted, survey, force=force, replace=replace)
            if deleted is None:
                deleted = restore_batches(remote, wanted, survey, force=force, replace=replace)
        except OSError as error:
            raise BackupError(f"cannot restore {_shown(file)}: {error.strerror or error}") from None
    report = report_of(file, checked) | ({"deleted": deleted} if replace else {})
    line = f"restored {summary(report)}" + (f", and deleted {deleted}" if replace else "")
    remote.show(report, lambda _: line, err=file == STDIO)


@contextmanager
def _read(name: str) -> Iterator[BinaryIO]:
    """The file, open for reading it twice.  A pipe is copied to a temporary file first."""
    if name == STDIO and sys.stdin is None:
        raise BackupError("cannot read the backup: stdin is closed")
    with ExitStack() as opened:
        try:
            file = sys.stdin.buffer if name == STDIO else opened.enter_context(open(name, "rb"))
            if not file.seekable() or name == STDIO:
                file = opened.enter_context(_copied(file))
        except OSError as error:
            raise BackupError(f"cannot read {_shown(name)}: {error.strerror or error}") from None
        yield file


@contextmanager
def _copied(pipe: BinaryIO) -> Iterator[BinaryIO]:
    with tempfile.TemporaryFile() as copy:
        try:
            copyfileobj(pipe, copy, 1 << 20)
            copy.seek(0)
        except OSError as error:
            where = tempfile.gettempdir()
            raise BackupError(f"cannot copy the backup to {where}: {error.strerror or error}") from None
        yield copy


def _shown(name: str) -> str:
    return "stdin" if name == STDIO else name
