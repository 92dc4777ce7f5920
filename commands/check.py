"""The command `check`: look for damage in the data directory of a stopped server, in a backup, or at a target.

This file only tells which of the three it was given, and prints the result. The checks are in
storage/disk/data_check.py, storage/backup/file_format.py and storage/backup/inspection.py.

A target's ownership lease names the latest backup and the last segment, which is the only way to notice that those are
missing.

Damage gives the exit code 1, as any QuorateError does. Whatever prevents the check is raised as `CannotCheckError`, so
that a script can tell the two apart.
"""

import asyncio
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import BinaryIO

import click
from msgspec import to_builtins

from actors.edge.backups.lease import NAME as LEASE_NAME
from commands.backups.key import backup_key_option, decrypted, with_key
from commands.backups.locations import (
    InputLocation,
    backups_at,
    downloaded,
    lease_at,
    scratch_file,
    split,
    why_latest_is_gone,
)
from commands.common.printing import say, say_json, say_lines
from quorate.settings.option_types import STDIO, Choice
from storage.backup.chain import moment_text
from storage.backup.encryption import BackupKey
from storage.backup.file_format import BackupKeyError, BackupReader, NoBackupError
from storage.backup.folder_target import FolderTarget
from storage.backup.inspection import Span, inspect
from storage.backup.location import Bucket
from storage.backup.segments import FOLDER
from storage.backup.target import Target, TargetError
from storage.disk.data_check import DataCheck, check_data_dir
from storage.disk.raft_db import FILE_NAME as RAFT_DB
from storage.disk.serf_db import FILE_NAME as SERF_DB
from storage.errors import StorageError
from transport.errors import QuorateError
from transport.util.text import counted, escaped

FORMATS = ("text", "json")


class CannotCheckError(QuorateError):
    """The directory or file cannot be checked."""

    exit_code = 2


@click.command()
@click.argument("path", metavar="DIR|FILE|URL", type=InputLocation(exists=True, allow_dash=True))
@click.option(
    "--format", "form", type=Choice(FORMATS), default=FORMATS[0], help="The output format. Use json for scripts."
)
@backup_key_option
def check(path: str | Bucket, form: str, backup_key: BackupKey | None) -> None:
    """Check a data directory, a backup or a backup target for damage.

    For the data directory of a stopped server, the command checks all checksums, the order of the log, and whether
    the files belong together. It prints one line per error.

    For a backup file (- for stdin), the command reads the whole file. You do not need a server for this.

    For a backup target, which is the folder or the s3://BUCKET/PREFIX of --backup-to, the command reads every
    backup and the log of changes. It shows which times you can restore.

    The exit code is 0 if everything is intact, and 1 if something is damaged or missing. It is 2 if the check was
    not possible: the path cannot be read, it is not a data directory or a backup, or a running server is using it.
    """
    try:
        if isinstance(path, Bucket):
            target, name = split(path)
            if name:
                _check_backup(f"{target}/{name}", form, lambda: downloaded(target, name), backup_key, target)
            else:
                _check_target(with_key(target, backup_key), form)
        elif not Path(path).is_dir():
            _check_backup(path, form, lambda: _opened(path), backup_key, FolderTarget(Path(path).parent))
        elif _is_target(Path(path)):
            _check_target(with_key(FolderTarget(Path(path)), backup_key), form)
        else:
            _check_directory(Path(path), form)
    except (TargetError, BackupKeyError) as error:
        raise CannotCheckError(str(error)) from None


def _opened(path: str) -> AbstractContextManager[BinaryIO]:
    if path == STDIO:
        return nullcontext(sys.stdin.buffer)
    return Path(path).open("rb")


def _is_target(folder: Path) -> bool:
    """Whether a folder holds a target's files, and not a server's databases."""
    if any(os.path.exists(folder / name) for name in (RAFT_DB, SERF_DB)):
        return False
    # The patterns match the lease, a backup, and a segment, whose name begins with a number that is padded with zeros.
    return any(any(folder.glob(pattern)) for pattern in (LEASE_NAME, "quorate-*.backup", f"{FOLDER}/000*"))


def _check_target(target: Target, form: str) -> None:
    # The lease is read first, or a running cluster could name a file in it that is newer than our listing.
    lease = lease_at(target)
    # This is a finding if the lease names a backup that is no longer at the target.
    gone = why_latest_is_gone(lease, backups_at(target))
    result = asyncio.run(inspect(target, scratch_file, lease.shipped if lease else 0))
    if gone:
        result.findings.append(gone)
    if not (result.backups or result.segments or result.findings):
        raise CannotCheckError(f"there is no backup in {target}. Check the name")
    if form == "json":
        say_json({"target": str(target), **to_builtins(result)}, indent=2)
    else:
        # A finding is damage, a span is a stretch of time that can be restored, and a note is only for information.
        sound = f"{target} is sound: {counted(result.backups, 'backup')}, {counted(result.segments, 'segment')}"
        for line in (*(result.findings or [sound]), *map(_span_text, result.spans), *result.notes):
            say(escaped(line))
    if result.findings:
        raise QuorateError(
            f"{target} is damaged. Replace the affected files with good copies, or restore one of the times that are "
            "shown"
        )


def _span_text(span: Span) -> str:
    times = moment_text(span.begin) + (f" to {moment_text(span.end)}" if span.end > span.begin else "")
    return f"can restore {times} (revision {span.revision} of cluster {span.cluster_id[:8]})"


def _check_backup(
    path: str, form: str, opened: Callable[[], AbstractContextManager[BinaryIO]], key: BackupKey | None, home: Target
) -> None:
    """Read a whole backup file, and print the result.

    opened: opens or downloads the file. It is a function, so that its errors are handled here too.
    home: the folder or bucket in which the file lies. If `key` does not fit, we look there for an older key that does.
    """
    from commands.backups.backup import report_of, summary, warn_of_flags

    if path == STDIO and sys.stdin is None:
        raise CannotCheckError("stdin is closed. Give the path of the backup file instead")
    name = "stdin" if path == STDIO else path
    try:
        with opened() as file:
            backup = BackupReader(decrypted(file, name, key, home), name)
            backup.check()
    except NoBackupError as error:
        # This is not a backup at all. The error for a damaged backup passes through, and gives the exit code 1.
        raise CannotCheckError(str(error)) from None
    except OSError as error:
        raise CannotCheckError(f"cannot read {name}: {error.strerror or error}") from None
    head, report = backup.head, report_of(path, backup)
    warn_of_flags(head)
    if form == "json":
        say_json(report | {"made_at": head.made_at, "release": head.release}, indent=2)
    else:
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(head.made_at))
        say(f"{name} is sound: {summary(report)}, from cluster {head.cluster_id[:8]} at {when}")


def _check_directory(directory: Path, form: str) -> None:
    try:
        result = check_data_dir(directory.absolute())
    except StorageError as error:
        raise CannotCheckError(str(error)) from error
    if form == "json":
        say_json(to_builtins(result), indent=2)
    else:
        say_lines(_text(directory, result))
    if result.findings:
        raise QuorateError(
            f"{directory} is damaged. Move the directory away, and start the server again with --peer HOST:PORT of a "
            "running server. It will then get all data from the other servers"
        )


def _text(directory: Path, result: DataCheck) -> str:
    if result.findings:
        return "\n".join(f"{finding.file}: {finding.what}" for finding in result.findings)
    server = result.server
    return (
        f"{directory} is sound: server {server['name']} ({str(server['id'])[:8]}), term {server['term']}, "
        f"{server['log_entries']} log entries up to {server['last_index']}, "
        f"snapshot at {server['snapshot_index']} ({server['snapshot_bytes']} bytes)"
    )
