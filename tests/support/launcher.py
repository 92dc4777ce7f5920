"""Starts servers and commands by a fork of a process that has made their imports, which are most of a start's cost.

What starts is a real process with its own pid, session and output. It runs the command line from its first line to
Python's own exit. A launcher has one child at a time, so servers that run together differ in their hash seeds.
Anything unusual starts a new Python: another program or release, a changed environment, folder or limit.
"""

from __future__ import annotations

import gc
import math
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

# What needs POSIX is imported where it is used: `make laptops` imports this file in a Windows Python.
if TYPE_CHECKING:
    from multiprocessing.connection import Connection

_ROOT = Path(__file__).resolve().parents[2]
_PROGRAM = (sys.executable, str(_ROOT / "cli.py"))
_ACTORS = ("edge.backups", "edge.console", "edge.events", "edge.gateway", "web.http", "keyring", "raft", "reconciler")
_IMPORTS = (
    *(f"commands.{name}" for name in ("root", "start", "kv", "status")),
    *(f"actors.{name}.actor" for name in _ACTORS),
    "actors.edge.backups.ownership_actor",
    "actors.server.process",
    "actors.server.survivor",
    "transport.client.one_server",
)
"""A module that is missing here costs only time: each child imports it."""

_launchers: dict[Connection, subprocess.Popen[bytes]] = {}
_idle: dict[str | None, list[Connection]] = {}
"""By their PYTHONPATH, which decides whether their servers are patient."""
_usual: object = None
"""The surroundings in which launchers are used; None while they are off."""


# --- in the process of the tests ---


@contextmanager
def launching(is_on: bool) -> Iterator[None]:
    """Switch launchers on or off for a while."""
    global _usual  # noqa: PLW0603 - one for the process
    before, _usual = _usual, _surroundings() if is_on else None
    try:
        yield
    finally:
        _usual = before


def end_launchers() -> None:
    """End all launchers.  Their children are ended by the tests that started them."""
    _idle.clear()
    while _launchers:
        link, process = _launchers.popitem()
        process.kill()
        process.wait()
        link.close()


def can_launch(program: Sequence[str], variables: Iterable[str]) -> bool:
    """Whether a launcher's child would be what a new Python is.  variables: the names of its extra ones."""
    # Other variables may be read while Python starts.
    if not all(name.startswith("QUORATE_") for name in variables):
        return False
    return _usual is not None and tuple(program) == _PROGRAM and _surroundings() == _usual


def _surroundings() -> object:
    """What tests change, and a process inherits or reads during its imports."""
    import resource

    variables = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "PYTEST_"))}
    return variables, Path.cwd(), resource.getrlimit(resource.RLIMIT_FSIZE)


class Launched:
    """A launcher's child, with the methods of `Popen` that tests use.  It has no input, and appends to two files."""

    def __init__(self, line: Sequence[str], env: Mapping[str, str], stdout: Path, stderr: Path) -> None:
        self._line = [os.fspath(word) for word in line]
        self._lock = threading.Lock()
        self._pid: int | None = None
        self._code: int | None = None
        stdout.touch()
        stderr.touch()
        self._idle = _idle.setdefault(env.get("PYTHONPATH"), [])
        try:
            self._link = self._idle.pop()
        except IndexError:
            self._link = _new_launcher(env)
        self._link.send((self._line[1:], dict(env), stdout, stderr))

    @property
    def pid(self) -> int:
        """The id of the process.  A new launcher tells it only after its imports."""
        with self._lock:
            if self._pid is None:
                self._pid = int(self._link.recv())
            return self._pid

    def poll(self) -> int | None:
        """The exit code, or None while it runs."""
        with self._lock:
            if self._pid is None and self._link.poll():
                self._pid = self._link.recv()
            if self._pid is not None and self._code is None and self._link.poll():
                self._code = self._link.recv()
                self._idle.append(self._link)
            return self._code

    def wait(self, timeout: float = math.inf) -> int:
        """The exit code, once it has ended.  Raises TimeoutExpired."""
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self._line, timeout)
            # Only briefly, since another thread may take the news.
            self._link.poll(0.05)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL, unless it has ended."""
        self.send_signal(signal.SIGKILL)


def _new_launcher(env: Mapping[str, str]) -> Connection:
    from multiprocessing.connection import Pipe

    ours, theirs = Pipe()
    with theirs:
        _launchers[ours] = subprocess.Popen(
            [sys.executable, "-P", __file__, str(theirs.fileno())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env={name: value for name, value in env.items() if not name.startswith("QUORATE_")},
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )
    return ours


# --- in a launcher ---


def _serve(link: Connection) -> None:
    """Fork a child for each order, and tell its pid and then its exit code."""
    sys.path.insert(0, str(_ROOT))
    gc.disable()
    for name in _IMPORTS:
        import_module(name)
    # A collection in the child would copy every page of these objects.
    gc.freeze()
    gc.enable()
    try:
        order = link.recv()
        while child := os.fork():
            link.send(child)
            link.send(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            order = link.recv()
    except EOFError, ConnectionError:  # The tests have ended.
        return
    link.close()
    _become(*order)


def _become(line: list[str], env: dict[str, str], *outputs: Path) -> None:
    """Do what `python LINE` does."""
    os.setsid()
    for number, path in enumerate(outputs, 1):
        with path.open("ab") as file:
            os.dup2(file.fileno(), number)
    os.environ.update(env)
    sys.argv[:] = line
    runpy.run_path(line[0], run_name="__main__")


if __name__ == "__main__":
    from multiprocessing import connection

    _serve(connection.Connection(int(sys.argv[1])))
