"""Runs event handlers as processes, with limits on their number, their time and their output.

A handler's standard input and environment follow HashiCorp's Serf, but the variables have another prefix:
QUORATE_EVENT, QUORATE_SELF_NAME, QUORATE_SELF_ROLE, QUORATE_TAG_*, QUORATE_USER_EVENT, QUORATE_USER_LTIME,
QUORATE_QUERY_NAME and QUORATE_QUERY_LTIME, where LTIME is the Lamport time.
"""

import asyncio
import os
import re
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from attrs import frozen
from msgspec import Struct

from actors.shared.event_handlers import QUERY, USER, MemberEvent
from transport.key_text import KEY_TEXT, variable_of
from transport.keys import client_only, load
from transport.system.open_files import with_first_limit
from transport.system.resources import secret_file
from transport.telemetry.logs import describe_error, logger

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from actors.gossip.member import GossipMember
    from actors.gossip.messages import UserEvent, UserQuery

_log = logger("quorate.events")

_CHUNK_BYTES: Final = 4096
_END_S: Final = 1.0
"""How long the pipes of a killed handler are read to their end."""


class HandlerInvocation(Struct, frozen=True):
    """A job, which is one run of a handler.

    given: its standard input.
    query: the id of the query that its output answers; 0 for none.
    command: the handler's command.  It is empty at first, and actor.py fills it in for each handler that wants the job.
    """

    environment: dict[str, str]
    given: bytes
    query: int = 0
    command: tuple[str, ...] = ()


def member_job(event: MemberEvent, members: Iterable[GossipMember]) -> HandlerInvocation:
    """The job of a member event.  Its input has a tab-separated line per member: name, address, role, tags, id."""
    lines = [
        "\t".join((member.name, member.address, member.tags.get("role", ""), _tags(member.tags), member.id))
        for member in members
    ]
    return HandlerInvocation({"QUORATE_EVENT": event.value}, "".join(f"{line}\n" for line in lines).encode())


def user_job(event: UserEvent) -> HandlerInvocation:
    """The job of a user event, whose payload is the input."""
    told = {"QUORATE_EVENT": USER, "QUORATE_USER_EVENT": event.name, "QUORATE_USER_LTIME": str(event.ltime)}
    return HandlerInvocation(told, event.payload)


def query_job(query: UserQuery) -> HandlerInvocation:
    """The job of a query, whose payload is the input; the output is the answer."""
    told = {"QUORATE_EVENT": QUERY, "QUORATE_QUERY_NAME": query.name, "QUORATE_QUERY_LTIME": str(query.ltime)}
    return HandlerInvocation(told, query.payload, query.id)


def self_environment(name: str, address: str, key_file: Path | None, tags: Mapping[str, str]) -> dict[str, str]:
    """The variables that describe this server to a handler.

    They include QUORATE_ADDRESS and QUORATE_KEY, so a `quorate` command within a handler reaches this server without
    any options.
    """
    told = {"QUORATE_SELF_NAME": name, "QUORATE_SELF_ROLE": tags.get("role", ""), "QUORATE_ADDRESS": address}
    if key_file is not None:
        told["QUORATE_KEY"] = str(key_file.absolute())
    # The key may come from a variable (`env:NAME`). Scripts print their environment, so that variable is emptied, and
    # the handler gets the path of a file that holds only the client's part of the key.
    variable = variable_of(key_file) if key_file else ""
    told |= {name: "" for name in (KEY_TEXT, variable) if name in os.environ}
    if variable and os.environ.get(variable):  # A program with a Node may have removed it since the start.
        told["QUORATE_KEY"] = _key_file(client_only(load(f"env:{variable}")))
    return told | {f"QUORATE_TAG_{re.sub(r'[^A-Z0-9_]', '_', key.upper())}": value for key, value in tags.items()}


@cache
def _key_file(content: str) -> str:
    """The path of a private file with this content. It is made once, and lasts as long as the process."""
    return secret_file(content.encode())


def _tags(tags: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(tags.items()))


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
