"""Runs event handlers as processes, with limits on their number, their time and their output.

A *handler* is a command of --event-handler.  A *job* is one run of it, with the command, its environment and its
standard input (`HandlerInvocation` in handlers.py).
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from attrs import frozen
from msgspec import Struct

from transport.system.open_files import with_first_limit
from transport.telemetry.logs import describe_error, logger

if TYPE_CHECKING:
    from actors.events.handlers import HandlerInvocation

_log = logger("quorate.events")

_CHUNK_BYTES: Final = 4096
_END_S: Final = 1.0
"""How long the pipes of a killed handler are read to their end."""


@frozen
class RunnerLimits:
    """Limits of one server's handlers.

    running_max: handlers that run at a time.
    waiting_max: handlers that wait for one to end; further ones are dropped.
    time_s: a handler that runs for longer is killed, with all processes that it has started.
    output_bytes_max: what is kept of its stdout, and of its stderr.
    """

    running_max: int = 4
    waiting_max: int = 256
    time_s: float = 30.0
    output_bytes_max: int = 8192


class HandlerOutcome(Struct, frozen=True):
    """How a run has ended.

    output: the beginning of its stdout, which is the answer if the job is for a query.
    error: "" after the exit code 0.  Otherwise the reason, with the end of stderr, which the sender of a query gets.
    ending: the reason as the log gets it, because stderr may hold secrets.  If it is "", the log gets `error`.
    """

    output: bytes
    error: str
    ending: str = ""


class HandlerRunner:
    """Runs the handlers of one server.  `spawn` starts a task; `on_end` gets each job that has ended or was dropped."""

    def __init__(
        self,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        on_end: Callable[[HandlerInvocation, HandlerOutcome], None],
        limits: RunnerLimits | None = None,
    ) -> None:
        self.runs = 0
        self.failed = 0
        self.dropped = 0
        self._spawn = spawn
        self._on_end = on_end
        self._limits = limits or RunnerLimits()
        self._slots = asyncio.Semaphore(self._limits.running_max)
        self._open = 0
        """How many handlers are running or waiting."""

    def submit(self, job: HandlerInvocation) -> None:
        """Run a job as soon as there is a free slot, or drop it if too many jobs are waiting already."""
        if self._open < self._limits.running_max + self._limits.waiting_max:
            self._open += 1
            self._spawn(self._work(job))
        else:
            self._drop(job)

    def status(self) -> dict[str, int]:
        running = min(self._open, self._limits.running_max)
        return {
            "running": running,
            "waiting": self._open - running,
            "runs": self.runs,
            "failed": self.failed,
            "dropped": self.dropped,
        }

    def _drop(self, job: HandlerInvocation) -> None:
        self.dropped += 1
        # A warning is logged only when the count is a power of two, so that a flood of events cannot fill the log.
        if self.dropped & (self.dropped - 1) == 0:
            _log.warning(
                "event handler %s was not run, because %d handlers are already running and %d are waiting (dropped "
                "so far: %d)",
                _program(job),
                self._limits.running_max,
                self._limits.waiting_max,
                self.dropped,
            )
        self._on_end(job, HandlerOutcome(b"", "the server is busy with other event handlers"))

    async def _work(self, job: HandlerInvocation) -> None:
        try:
            async with self._slots:
                outcome = await self._run(job)
        finally:
            self._open -= 1
        self.runs += 1
        if outcome.error:
            self.failed += 1
            _log.warning("event handler %s %s", _program(job), outcome.ending or outcome.error)
        self._on_end(job, outcome)

    async def _run(self, job: HandlerInvocation) -> HandlerOutcome:
        try:
            process = await _start(job)
        except (OSError, ValueError) as error:
            return HandlerOutcome(b"", f"cannot be run: {error}", f"cannot be run: {describe_error(error)}")
        try:
            async with asyncio.timeout(self._limits.time_s):
                return await self._communicate(process, job)
        except BaseException as error:
            # Its time is up, or the actor has ended.
            await _end(process)
            if not isinstance(error, TimeoutError):
                raise
            return HandlerOutcome(b"", f"was killed after {self._limits.time_s:g} s")

    async def _communicate(self, process: asyncio.subprocess.Process, job: HandlerInvocation) -> HandlerOutcome:
        assert process.stdout is not None, "it was made with a pipe"
        assert process.stderr is not None, "it was made with a pipe"
        output, said, _ = await asyncio.gather(
            self._read(process.stdout), self._read(process.stderr), _send_input(process, job.given)
        )
        code = await process.wait()
        if code == 0:
            return HandlerOutcome(output, "")
        why = said.decode(errors="replace").strip()[-200:]
        ended = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        if not why:
            return HandlerOutcome(output, ended)
        return HandlerOutcome(
            output, f"{ended}: {why}", f"{ended}; its stderr is not logged, because it may contain secrets"
        )

    async def _read(self, stream: asyncio.StreamReader) -> bytes:
        """The beginning of a stream.  The rest is read and dropped, so that the process can go on."""
        kept = b""
        while chunk := await stream.read(_CHUNK_BYTES):
            kept = (kept + chunk)[: self._limits.output_bytes_max]
        return kept


async def _start(job: HandlerInvocation) -> asyncio.subprocess.Process:
    """Start the process of a job, in a session of its own, so that all it starts can be killed with it."""
    # The server has raised its limit of open files, and `with_first_limit` gives the handler the original limit.
    starting = asyncio.ensure_future(
        asyncio.create_subprocess_exec(
            *with_first_limit(job.command),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, **job.environment},
            start_new_session=True,
        )
    )
    try:
        # The start is shielded, because cancelling it would make asyncio kill only the command, and then wait for its
        # children.
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        # The process may be running already, so it is ended together with its children.
        with suppress(OSError, ValueError):
            await _end(await starting)
        raise


async def _end(process: asyncio.subprocess.Process) -> None:
    """Kill a process and all that it has started, which may hold its pipes open."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    with suppress(TimeoutError):
        async with asyncio.timeout(_END_S):
            # Reads the pipes to their end, and closes them.
            await process.communicate()


def _program(job: HandlerInvocation) -> str:
    """A handler's name in the log.  Its arguments may be secret, and so may be what follows a = in its first word."""
    return job.command[0].partition("=")[0]


async def _send_input(process: asyncio.subprocess.Process, given: bytes) -> None:
    assert process.stdin is not None, "it was made with a pipe"
    # A handler may exit without reading its input, which breaks the pipe.
    with suppress(BrokenPipeError, ConnectionResetError):
        process.stdin.write(given)
        await process.stdin.drain()
        process.stdin.close()
        await process.stdin.wait_closed()
