"""The server's process under `run`.  It differs from that of `start` in what stops it, and in whom it tells of it."""

from __future__ import annotations

import asyncio
import gc
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

import click
from attrs import evolve

from actors.config import NodeConfig
from actors.exposure import warn_if_left_open
from actors.server.node import EXIT_OK, Node, StoppedEarlyError, on_recovery, why_it_gave_up
from actors.server.process import reload_when_asked
from actors.server.systemd import Systemd
from commands.common.printing import say_lines
from commands.run.supervisor import CHANNEL, HEARD, Channel
from commands.start import LoggedCommand, reload_settings
from quorate.hosting.folder import ERROR, Flag, Folder
from quorate.settings.log_setup import configure_logs
from quorate.settings.server_options import SERVER, closed_by_default, config_of, environment_warnings
from quorate.settings.trace_setup import exported_traces
from transport.client.errors import ClientError
from transport.errors import QuorateError
from transport.system.open_files import raise_open_files
from transport.telemetry.audit import ANONYMOUS, OK, Change
from transport.telemetry.logs import logger
from transport.util.text import escaped_lines

_EXIT_S: Final = 0.5
"""The time that the process needs after the steps of its stop."""
_HEALTH_POLL_S: Final = 0.5

_log = logger("quorate.run")


def main() -> None:
    """Run the server, and end the process with the exit code that `start` would have."""
    gc.set_threshold(10_000, 50, 100)  # as in cli.py
    try:
        _serve(prog_name="quorate run")
    except QuorateError as error:
        say_lines(f"error: {escaped_lines(str(error))}", err=True)
        sys.exit(error.exit_code)


@click.command(cls=LoggedCommand, params=[click.Option(["--grace"], expose_value=False), *SERVER.params])
def _serve(**options: Any) -> None:
    config = config_of(**closed_by_default(options))
    configure_logs(config.log_level, config.log_format)
    for line in environment_warnings(config):
        _log.warning("%s", line)
    context = click.get_current_context()
    context.with_resource(exported_traces())
    raise_open_files()
    channel = Channel(socket.socket(fileno=int(os.environ.pop(CHANNEL))))
    channel.socket.set_inheritable(False)
    try:
        context.exit(asyncio.run(_Server(config, channel).run(lambda: reload_settings(context))))
    except QuorateError as error:
        Folder(config.data_dir).write(ERROR, str(error))
        raise


class _RelayedSystemd(Systemd):
    """Sends by way of `run`, which is the process that systemd listens to."""

    def __init__(self, channel: Channel) -> None:
        super().__init__()
        self._channel = channel

    def notify(self, *lines: str) -> bool:
        """Send one message without waiting."""
        if self.address:
            self._channel.send("notify", "\n".join(lines))
        return bool(self.address)


class _Server:
    def __init__(self, config: NodeConfig, channel: Channel) -> None:
        self._node = Node(config)
        self._channel = channel
        self._folder = Folder(config.data_dir)
        on_recovery(self._node, self._folder.note_recovery)
        self._locks = self._folder.open_locks()
        self._stop = asyncio.Event()

    async def run(self, reload: Callable[[], None]) -> int:
        """Serve until the supervisor says so, or the server has left or given up; returns the exit code."""
        node, loop = self._node, asyncio.get_running_loop()
        wants_reload = asyncio.Event()
        loop.add_signal_handler(signal.SIGUSR1, wants_reload.set)
        # systemd may signal all processes at once, and the application needs this one for its last requests.
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
            loop.add_signal_handler(number, _log.info, "got %s: the server stops after the application", number.name)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)
        # In a thread, so that a server whose loop hangs does not outlive the supervisor.
        threading.Thread(target=self._await_stop, args=(loop,), name="supervisor", daemon=True).start()
        with closing(_RelayedSystemd(self._channel)) as systemd:
            stopper = loop.create_task(self._request_stop())
            try:
                await node.start()
            except StoppedEarlyError:
                return EXIT_OK
            self._announce()
            chores = (
                self._show_readiness(),
                systemd.feed_watchdog(),
                systemd.report(node.health),
                reload_when_asked(wants_reload, reload, node, systemd),
            )
            tasks = [stopper, *map(loop.create_task, chores)]
            try:
                code = await node.wait()
                if code:
                    self._folder.write(ERROR, f"it gave up: {why_it_gave_up(node)}")
            finally:
                for task in tasks:
                    task.cancel()
                self._locks.free(Flag.READY)
                stop_code = await node.stop()
        return code or stop_code

    def _announce(self) -> None:
        gc.collect()
        gc.freeze()
        identity, config = self._node.identity, self._node.config
        _log.info(
            "serving as %s at %s, with HTTP %s, as process %d, from %s",
            *(identity.name, identity.address, config.http_address or "off", os.getpid(), config.data_dir),
        )
        warn_if_left_open(config)
        self._folder.remove(ERROR)
        self._locks.take(Flag.SERVING)
        self._channel.send("serving")

    async def _show_readiness(self) -> None:
        while True:
            is_ready = False
            with suppress(ClientError):  # The gateway is being restarted.
                is_ready = (await self._node.health())["ready"]
            if is_ready:
                self._locks.take(Flag.READY)
            else:
                self._locks.free(Flag.READY)
            await asyncio.sleep(_HEALTH_POLL_S)

    async def _request_stop(self) -> None:
        await self._stop.wait()
        Change("stop", ANONYMOUS, "signal", details={"name": "run"}).log(OK)
        node = self._node
        node.config = evolve(node.config, stop_timeout=max(self._until - time.monotonic() - _EXIT_S, _EXIT_S))
        node.request_stop()

    def _await_stop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wait for the time by which to end.  If the supervisor dies, the server has its --stop-timeout."""
        messages: list[list[Any]] = []
        while self._channel.is_open and not messages:
            select.select([self._channel.socket], [], [])
            messages = self._channel.receive()
        self._until: float = messages[0][0] if messages else time.monotonic() + self._node.config.stop_timeout
        signal.setitimer(signal.ITIMER_REAL, max(self._until - time.monotonic(), 0) + 1)
        with suppress(RuntimeError):  # The loop has ended.
            loop.call_soon_threadsafe(self._stop.set)
