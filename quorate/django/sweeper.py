"""Sweeps up the tasks that are left in the outbox of each database (outbox.py).

A database may not answer for hours, and Django sets no timeout. So a helper thread does the sweeps. If one of them
takes long, that helper is left to finish it, and a new helper goes on with the other databases.
"""

from __future__ import annotations

from functools import partial
from logging import DEBUG, WARNING
from queue import SimpleQueue
from threading import Event, Thread
from time import monotonic
from typing import Final

from django.db import connections

from quorate.django.outbox import SqlOutbox
from quorate.django.outbox_tables import databases, is_in_test, is_installed
from quorate.replicated.workers.django_connections import call_as_request
from transport.telemetry.logs import logger, with_error_texts

_SWEEP_S: Final = 5
_PATIENCE_S: Final = 1.0
"""A helper whose sweep takes longer than this is left behind."""
_WARN_S: Final = 60

_log = logger("quorate.django.tasks", with_error_texts)


class Sweeper(Thread):
    """Sweeps up the tasks of one queue, from its start until `stop`."""

    def __init__(self, outbox: SqlOutbox, queue_name: str) -> None:
        super().__init__(name="quorate-outbox", daemon=True)
        self._new_helper = partial(_Helper, outbox, queue_name)
        self._has_swept, self._is_stopping = Event(), Event()
        self._left_behind: dict[str, tuple[_Helper, float]] = {}
        """By database, the helper that is still sweeping it, and when to warn of that."""

    def start(self) -> None:
        if is_installed():
            super().start()
            if is_in_test():  # The test's `drain` must find the tasks.
                self._has_swept.wait()

    def stop(self) -> None:
        """Start no further sweep. A sweep may be cut off at any point, so only a test waits for it."""
        self._is_stopping.set()
        if self.is_alive() and is_in_test():
            self.join()

    def run(self) -> None:
        helper = self._new_helper()
        try:
            while not self._is_stopping.is_set():
                for database in filter(self._is_free, databases()):
                    if not helper.sweep(database, None if is_in_test() else _PATIENCE_S):
                        helper.dismiss()
                        self._left_behind[database] = helper, monotonic() + _WARN_S
                        helper = self._new_helper()
                self._has_swept.set()
                self._is_stopping.wait(_SWEEP_S)
        finally:
            self._has_swept.set()
            helper.dismiss()
            if is_in_test():  # Django cannot destroy a database to which the helper is still connected.
                helper.join()

    def _is_free(self, database: str) -> bool:
        """Whether no earlier helper is still sweeping a database. If one is, this warns of it once a minute."""
        helper, warn_at = self._left_behind.pop(database, (None, 0.0))
        if helper is None or not helper.is_alive():
            return True
        if monotonic() >= warn_at:
            warn_at = monotonic() + _WARN_S
            _log.warning("the sweep of the outbox of the database %r is still under way. Does it answer?", database)
        self._left_behind[database] = helper, warn_at
        return False


class _Helper(Thread):
    """Keeps its connections from one sweep to the next, as far as CONN_MAX_AGE allows."""

    def __init__(self, outbox: SqlOutbox, queue_name: str) -> None:
        super().__init__(name="quorate-outbox-helper", daemon=True)
        self._outbox, self._queue_name = outbox, queue_name
        self._databases: SimpleQueue[str | None] = SimpleQueue()
        self._is_idle = Event()
        self.start()

    def sweep(self, database: str, wait_s: float | None) -> bool:
        """Begin a sweep, and return whether it has ended in time."""
        self._is_idle.clear()
        self._databases.put(database)
        return self._is_idle.wait(wait_s)

    def dismiss(self) -> None:
        """Have the thread end after its present sweep."""
        self._databases.put(None)

    def run(self) -> None:
        try:
            for database in iter(self._databases.get, None):
                self._sweep(database)
                self._is_idle.set()
        finally:
            self._is_idle.set()
            connections.close_all()

    def _sweep(self, database: str) -> None:
        try:
            call_as_request(partial(self._outbox.sweep, database, self._queue_name))
        except Exception as error:
            level = DEBUG if is_in_test() else WARNING  # A test may forbid queries, or keep SQLite locked.
            _log.log(level, "cannot sweep the outbox of the database %r, and will try again: %s", database, error)
