"""The command `check`: look for damage in the data directory of a stopped server, or in a backup."""

from __future__ import annotations

import sys
import time
from contextlib import nullcontext
from pathlib import Path

import click
from msgspec import to_builtins

from commands.common.printing import say, say_json, say_lines
from quorate.settings.option_types import EXISTING_PATH, STDIO, Choice
from storage.backup.file_format import BackupReader, NoBackupError
from storage.disk.data_check import DataCheck, check_data_dir
from storage.errors import StorageError
from transport.errors import QuorateError

FORMATS = ("text", "json")


class CannotCheckError(QuorateError):
    """The directory or file cannot be checked."""

    exit_code = 2


@click.command()
@click.argument("path", metavar="DIR|FILE", type=EXISTING_PATH)
@click.option("--format", "form", type=Choice(FORMATS), default=FORMATS[0], help="json for scripts.")
def check(path: str, form: str) -> None:
    """Check a stopped server's data directory, or a backup, for damage.

    It checks all checksums, the order of the log, and whether the files belong together, and prints one line per error.
    The exit code is 0 if there is none, 1 if there are some, and 2 if DIR cannot be checked, because it is not a data
    directory or a running server uses it.

    A backup FILE (- for stdin) is read to its end, without a server.  The exit code is 0 if it is whole, 1 if it is
    damaged, and 2 if it cannot be read or is no backup.
    """
    if Path(path).is_dir():
        _check_directory(Path(path), form)
    else:
        _check_backup(path, form)


def _check_backup(path: str, form: str) -> None:
    from commands.backups.backup import report_of, summary, warn_of_marks

    if path == STDIO and sys.stdin is None:
        raise CannotCheckError("stdin is closed: name the file of the backup")
    name = "stdin" if path == STDIO else path
    try:
        with nullcontext(sys.stdin.buffer) if path == STDIO else Path(path).open("rb") as file:
            backup = BackupReader(file, name)
            backup.check()
    except NoBackupError as error:
        raise CannotCheckError(str(error)) from None
    except OSError as error:
        raise CannotCheckError(f"cannot read {name}: {error.strerror or error}") from None
    head, report = backup.head, report_of(path, backup)
    warn_of_marks(head)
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
            f"{directory} is damaged. Move it away, and start the server again with --peer HOST:PORT of a running "
            "server: it gets all data from the others"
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
