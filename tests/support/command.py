"""The command line as a user has it: a process of its own, its exit code, what it printed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from attrs import frozen
from click.testing import CliRunner

from tests.support.launcher import Launched, can_launch

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = (sys.executable, str(ROOT / "cli.py"))
COMMAND_TIMEOUT_S = 240.0
PATIENCE_S = 30
"""How long a command waits for a server if nothing else is said: its own few seconds are little on a busy machine."""


@frozen
class Outcome:
    """How a command ended."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """What it printed, for `--format json`."""
        return json.loads(self.out)

    @property
    def error(self) -> str:
        """The one line that a failed command says. Raises AssertionError when it said more, or nothing."""
        lines = [line for line in self.err.splitlines() if line.startswith("error: ")]
        assert len(lines) == 1, f"one line of error expected: {self}"
        assert "Traceback" not in self.err
        return lines[0]


def environment(more: Mapping[str, str] | None = None) -> dict[str, str]:
    """This process's environment without what Quorate reads, and with `more`.

    aiohttp reads all certificates of the machine when it is imported, which takes a sixth of a server's start. Nobody
    here uses them, so there are none.

    With PYTHONUNBUFFERED, `print` writes each word separately, so a test could read half of a line from a log.
    """
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "PYTHONUNBUFFERED"))}
    return kept | {"SSL_CERT_FILE": os.devnull} | dict(more or {})


def runner() -> CliRunner:
    """click's runner, with stderr apart from stdout: before 8.2 it has to be told so."""
    made = CliRunner()
    made.mix_stderr = False
    return made


def typed(*arguments: str) -> Outcome:
    """Run a command line in this process, which takes no time to start: for what asks nothing of a process."""
    from commands.root import root

    done = runner().invoke(root, list(arguments))
    if done.exception is not None and not isinstance(done.exception, SystemExit):
        raise done.exception
    return Outcome(done.exit_code, done.stdout, done.stderr)


def run(
    *arguments: str, stdin: bytes = b"", env: Mapping[str, str] | None = None, program: tuple[str, str] = PROGRAM
) -> Outcome:
    """Run `python cli.py ARGUMENTS` to its end."""
    variables = environment({"QUORATE_TIMEOUT": str(PATIENCE_S), **(env or {})})
    # Input comes through a pipe, as from a shell.
    if can_launch(program, env or ()) and not stdin:
        return _launch([*program, *arguments], variables)
    done = subprocess.run(
        [*program, *arguments],
        input=stdin,
        capture_output=True,
        env=variables,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    return Outcome(done.returncode, done.stdout.decode("utf-8", "replace"), done.stderr.decode("utf-8", "replace"))


def _launch(line: list[str], env: Mapping[str, str]) -> Outcome:
    with TemporaryDirectory() as folder:
        outputs = Path(folder, "out"), Path(folder, "err")
        process = Launched(line, env, *outputs)
        try:
            code = process.wait(COMMAND_TIMEOUT_S)
        finally:
            process.kill()
        return Outcome(code, *(path.read_bytes().decode("utf-8", "replace") for path in outputs))
