"""The process of a hosted server.  A worker starts it, and it ends when no worker needs it any more."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import signal
import threading
import time
from contextlib import suppress
from math import inf
from typing import Final

from actors.config import NodeConfig
from actors.exposure import warn_if_left_open
from actors.server.node import Node, on_recovery, why_it_gave_up
from quorate.hosting.advice import advise, as_variables
from quorate.hosting.folder import ERROR, NEW, Flag, Folder, Locks
from quorate.settings.log_setup import configure_logs
from quorate.settings.trace_setup import exported_traces
from storage.disk.raft_db import FILE_NAME as RAFT_DB
from transport.client.errors import ClientError
from transport.errors import QuorateError
from transport.frozen_texts import HOSTED_SERVER_LEFT
from transport.system.open_files import raise_open_files
from transport.telemetry.logs import logger

LINGER_S: Final = 30.0
"""How long a manager may take to replace its last worker.  gunicorn gives a worker as long to boot."""
DRAIN_S: Final = 10.0
"""How long a signalled server waits for its workers: systemd signals all processes of a service at once."""
OVERTIME_S: Final = 11
"""A server that has not stopped so long after its `stop_timeout` hangs, and is killed."""
_WORKERS_POLL_S: Final = 0.1
_HEALTH_POLL_S: Final = 0.5
_NO_DATA: Final = (
    "this server starts with a new, empty store in %s. If it should have data, set QUORATE_DATA_DIR to the absolute "
    "path of that"
)

_log = logger("quorate.hosted")


def main(descriptor: int, settings: str) -> None:
    """Run the server.  `descriptor` has the lock ALIVE.

    The exit code is 0 after an error too: gunicorn as process 1 adopts this one, and halts on some codes.
    """
    os.set_inheritable(descriptor, False)
    gc.set_threshold(10_000, 50, 100)  # as in cli.py
    config = NodeConfig(**json.loads(settings))
    try:
        configure_logs(config.log_level, config.log_format)
        with exported_traces():
            raise_open_files()
            reason = asyncio.run(_Server(config, Locks(descriptor)).run())
    except QuorateError as error:
        reason = advise(error, config)
        _log.error("%s", reason)
    except Exception as error:
        _log.exception("the server has failed")
        reason = f"{type(error).__name__}: {error}"
    Folder(config.data_dir).write(ERROR, reason)


class _Server:
    def __init__(self, config: NodeConfig, locks: Locks) -> None:
        self._node = Node(config)
        self._folder = Folder(config.data_dir)
        on_recovery(self._node, self._folder.note_recovery)
        self._is_new = not os.path.exists(config.data_dir / RAFT_DB) or bool(self._folder.read(NEW))
        if self._is_new:
            self._folder.write(NEW, "yes")  # This start may make the files, and then fail.
        self._locks = locks
        self._signalled_at = inf
        self._stop = asyncio.Event()
        self._wants_reload = False

    async def run(self) -> str:
        """Serve; returns why the server has ended."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_stop_signal)
        loop.add_signal_handler(signal.SIGUSR1, self._on_reload_signal)
        # In a thread, so that a server whose loop hangs does not outlive its program.
        threading.Thread(target=self._watch_workers, args=(loop,), name="workers", daemon=True).start()
        async with self._node as node:
            gc.collect()
            gc.freeze()
            _log.info("serving at %s as process %d, from %s", node.identity.address, os.getpid(), node.config.data_dir)
            warn_if_left_open(node.config)
            if self._is_new:
                _log.warning(_NO_DATA, node.config.data_dir)
                self._folder.remove(NEW)
            self._locks.take(Flag.SERVING)
            ends = [loop.create_task(node.wait()), loop.create_task(self._stop.wait())]
            while not any(end.done() for end in ends):
                await self._do_chores()
                await asyncio.wait(ends, timeout=_HEALTH_POLL_S, return_when=asyncio.FIRST_COMPLETED)
            self._locks.free(Flag.READY)
            reason = "it was stopped"
            if ends[0].done():
                reason = f"it gave up: {as_variables(why_it_gave_up(node))}" if ends[0].result() else HOSTED_SERVER_LEFT
        _log.info("the server has ended: %s", reason)
        return reason

    async def _do_chores(self) -> None:
        if self._wants_reload:
            self._wants_reload = False
            await self._node.reload()
        with suppress(ClientError):  # The gateway is being restarted.
            if (await self._node.health())["ready"]:
                self._locks.take(Flag.READY)
                return
        self._locks.free(Flag.READY)

    def _on_stop_signal(self) -> None:
        _log.info("got a signal: stopping after the last worker, or in %g s", DRAIN_S)
        self._signalled_at = min(self._signalled_at, time.monotonic())

    def _on_reload_signal(self) -> None:
        self._wants_reload = True

    def _watch_workers(self, loop: asyncio.AbstractEventLoop) -> None:
        needed_at = time.monotonic()
        while (now := time.monotonic()) < self._signalled_at + DRAIN_S:
            if self._locks.has_workers():
                needed_at = now
            elif not self._lingers(now - needed_at) and self._locks.take(Flag.WORKERS):
                break
            time.sleep(_WORKERS_POLL_S)
        signal.alarm(int(self._node.config.stop_timeout) + OVERTIME_S)
        with suppress(RuntimeError):  # The loop has ended.
            loop.call_soon_threadsafe(self._stop.set)

    def _lingers(self, alone_s: float) -> bool:
        return self._signalled_at == inf and alone_s < LINGER_S and self._folder.expects_workers()
