"""Programs and commands that run as on macOS or Windows."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.command import ROOT, Outcome, run

SYSTEMS = ("darwin", "win32")


def pretending(system: str) -> dict[str, str]:
    """The variables that make a new Python process lack what this system lacks."""
    return {"PRETENDED_SYSTEM": system, "PYTHONPATH": f"{Path(__file__).with_name('pretence')}:{ROOT}"}


def command(system: str, *arguments: str, stdin: bytes = b"") -> Outcome:
    """Run a command line to its end."""
    return run(*arguments, stdin=stdin, env=pretending(system))


def program(system: str, source: str, *arguments: str) -> str:
    """What a program prints.  It must end well, and neither warn nor log an error."""
    done = run(source, *arguments, env=pretending(system), program=(sys.executable, "-c"))
    assert (done.code, done.err) == (0, ""), done.err or done.out[-2000:]
    return done.out
