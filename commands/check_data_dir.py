"""The command `check`: look for damage in the data directory of a stopped server."""

from __future__ import annotations

from pathlib import Path

import click
from msgspec import to_builtins

from commands.option_types import EXISTING_FOLDER, Choice
from commands.printing import say_json, say_lines
from storage.data_check import DataCheck, check_data_dir
from storage.errors import StorageError
from transport.errors import QuorateError

FORMATS = ("text", "json")


class CannotCheckError(QuorateError):
    """The directory cannot be checked."""

    exit_code = 2


@click.command()
@click.argument("directory", metavar="DIR", type=EXISTING_FOLDER)
@click.option("--format", "form", type=Choice(FORMATS), default=FORMATS[0], help="json for scripts.")
def check(directory: Path, form: str) -> None:
    """Check the data directory of a stopped server for damage.

    It checks all checksums, the order of the log, and whether the files belong together, and prints one line per fault.
    The exit code is 0 if there is none, 1 if there are some, and 2 if DIR cannot be checked, because it is not a data
    directory or a running server uses it.
    """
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
