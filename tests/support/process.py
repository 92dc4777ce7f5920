"""Starts, probes, signals and ends the processes of tests and benchmarks.

server.py makes such a process a server of Quorate, and cluster.py joins several of those.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from signal import Signals
from typing import Any, Self

from tests.support.launcher import Launched
from tests.support.waiting import DEADLINE_S, PERIOD_S, wait_until

GRACE_S = 10.0
TAIL_LINES = 60


class ProcessError(AssertionError):
    """A process has ended by itself, or has not done in time what it should."""


def spawn(line: Sequence[str], log: Path, stdin: int = subprocess.DEVNULL, **how: Any) -> subprocess.Popen[bytes]:
    """Start a command that appends its output to `log`.  how: further arguments of `Popen`."""
    with log.open("ab") as output:
        return subprocess.Popen(line, stdin=stdin, stdout=output, stderr=output, **how)


class Process:
    """A command that can be started again and again, with one log in `folder`.  A `with` starts and kills it."""

    def __init__(
        self, folder: Path, name: str, *line: str, cwd: Path | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        self.cwd = cwd
        self._line, self._env = line, env
        self._process: subprocess.Popen[bytes] | Launched | None = None

    def __repr__(self) -> str:
        return self.name

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        """Start the process; returns at once."""
        assert not self.is_running, f"{self} runs already"
        self._process = self._spawn()

    def _spawn(self) -> subprocess.Popen[bytes] | Launched:
        return spawn(self._line, self.log, cwd=self.cwd, env=self._env)

    @property
    def _started(self) -> subprocess.Popen[bytes] | Launched:
        assert self._process is not None, f"{self} was never started"
        return self._process

    @property
    def pid(self) -> int:
        """The id of the process that was started last."""
        return self._started.pid

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
        return self._started.poll()

    @property
    def is_running(self) -> bool:
        """Whether the process lives (a paused one does)."""
        return self._process is not None and self.exit_code is None

    def check_running(self) -> None:
        """Raises ProcessError, with the end of the log, if it has ended."""
        if not self.is_running:
            raise ProcessError(f"{self} has ended with code {self.exit_code}; its log says:\n{self.tail()}")

    def signal(self, number: Signals) -> None:
        """Send a signal, unless it has ended."""
        self._started.send_signal(number)

    def pause(self) -> None:
        """Stop the process, so that it is there and does nothing."""
        self.signal(Signals.SIGSTOP)

    def resume(self) -> None:
        """Let a paused process go on."""
        self.signal(Signals.SIGCONT)

    def stop(self) -> int:
        """Ask the process to end; returns its exit code."""
        self.signal(Signals.SIGTERM)
        return self.wait_exit()

    def kill(self) -> None:
        """End the process as a power cut would, if it runs, and return when it is gone."""
        if self.is_running:
            self.signal(Signals.SIGKILL)
            self.wait_exit()

    def wait_exit(self, timeout_s: float = DEADLINE_S) -> int:
        """The exit code, once the process has ended.  Raises ProcessError if it does not end in time."""
        try:
            return self._started.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ProcessError(f"{self} has not ended within {timeout_s:g} s") from None

    def log_text(self) -> str:
        """Everything the process has printed."""
        return self.log.read_text("utf-8", "replace") if self.log.exists() else ""

    def tail(self) -> str:
        """The end of the log."""
        return "\n".join(self.log_text().splitlines()[-TAIL_LINES:])


def start_all(processes: Iterable[Process]) -> None:
    """Start those that do not run."""
    for process in processes:
        if not process.is_running:
            process.start()


def end_all(processes: Sequence[Process], number: Signals, timeout_s: float = DEADLINE_S) -> dict[str, int]:
    """End all at once by a signal, and return their exit codes by name."""
    for process in processes:
        process.signal(number)
    return {process.name: process.wait_exit(timeout_s) for process in processes}


def stop_all(processes: Iterable[Process], grace_s: float = GRACE_S) -> list[Process]:
    """End those that run, paused or not, by SIGTERM.  Kills and returns those that outlast the grace."""
    running, late = [process for process in processes if process.is_running], []
    for process in running:
        process.signal(Signals.SIGTERM)
        process.resume()
    for process in running:
        try:
            process.wait_exit(grace_s)
        except ProcessError:
            process.kill()
            late.append(process)
    return late


def pids_of(processes: Sequence[Process]) -> list[int]:
    """Raises ProcessError if one has ended."""
    for process in processes:
        process.check_running()
    return [process.pid for process in processes]


def wait_for[T](
    processes: Sequence[Process],
    what: str,
    look: Callable[[], T | None],
    timeout_s: float = DEADLINE_S,
    period_s: float = PERIOD_S,
) -> T:
    """`wait_until`, for a condition that needs these processes.  Raises ProcessError, at once if one ends."""

    def look_at_running() -> T | None:
        for process in processes:
            process.check_running()
        return look()

    try:
        return wait_until(what, look_at_running, timeout_s, period_s)
    except AssertionError as error:
        raise ProcessError(*error.args).with_traceback(error.__traceback__) from None
