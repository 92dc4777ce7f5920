"""Programs and commands that run as on macOS, which is simulated, or in a Windows Python under Wine."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.command import ROOT, Outcome, run

SYSTEMS = ("darwin", "win32")
AS_MACOS = {"PRETENDED_SYSTEM": "darwin", "PYTHONPATH": f"{Path(__file__).with_name('pretence')}:{ROOT}"}
"""The variables that hide from a new Python process what macOS does not have."""

_WINDOWS = ROOT / "build/windows"
"""`make laptops` installs Python here."""
_PREFIX = ROOT / ".venv/wine"
"""Wine's drive Z: is a link to /, and a build of the package follows every link of the checkout outside .venv."""
_IN_WINE = ("env", f"WINEPREFIX={_PREFIX}", "WINEDEBUG=-all", f"WINEPATH={_WINDOWS}/python/Library/bin")
WINDOWS_PYTHON = (*_IN_WINE, "wine", f"{_WINDOWS}/python/python.exe")


@contextmanager
def running_wine() -> Iterator[None]:
    """Keep Wine's own processes running. If a program started them, they would keep that program's pipes open."""
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    os.makedirs(_PREFIX, exist_ok=True)
    subprocess.run([*_IN_WINE, "wineserver", "--persistent"], check=True, **quiet)
    try:
        subprocess.run([*_IN_WINE, "wine", "winecfg", "-v", "win10"], check=True, **quiet)
        yield
    finally:
        subprocess.run([*_IN_WINE, "wineserver", "--kill"], check=False, **quiet)
        subprocess.run([*_IN_WINE, "wineserver", "--wait"], check=False, **quiet)


def python(system: str, *arguments: str) -> Outcome:
    """Run the Python of a system to its end."""
    if system == "darwin":
        return run(*arguments[1:], env=AS_MACOS, program=(sys.executable, arguments[0]))
    done = run(*arguments, program=WINDOWS_PYTHON)
    return Outcome(done.code, done.out.replace("\r\n", "\n"), done.err.replace("\r\n", "\n"))


def command(system: str, *arguments: str) -> Outcome:
    """Run a command line to its end."""
    return python(system, str(ROOT / "cli.py"), *arguments)


def program(system: str, source: str, *arguments: str) -> str:
    """What a program prints.  It must end well, and neither warn nor log an error."""
    done = python(system, "-c", source, *arguments)
    assert (done.code, done.err) == (0, ""), done.err or done.out[-2000:]
    return done.out
