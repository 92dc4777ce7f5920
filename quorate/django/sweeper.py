"""Sweeps up the tasks that are left in the outbox of each database (outbox.py).

A process normally moves its tasks to the store right after their commit. A sweep moves those that are left in one
database, as after a crash. The thread `Sweeper` has all databases swept every few seconds.

A database may not answer for hours, and Django sets no timeout. So a helper thread does the sweeps. If one sweep takes
long, that helper is left behind to finish it, and a new helper goes on with the other databases.

In a project's tests, nothing is left to timing: `start` waits for the first round, no helper is left behind, and `stop`
waits for the threads.
"""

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
        """`_has_swept` is set once all databases have been tried, or the thread has ended."""
        self._left_behind: dict[str, tuple[_Helper, float]] = {}
        """By database, the helper that is still sweeping it, and when to warn of that."""

    def start(self) -> None:
        """Start the thread, unless the project has no outbox."""
        if is_installed():
            super().start()
            if is_in_test():  # The test's `drain` must find the tasks.
                self._has_swept.wait()

    def stop(self) -> None:
        """Start no further round. The process may exit during a sweep without harm, so only a test waits for it."""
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
    """A thread that sweeps the databases that it is given, one at a time. It starts as soon as it is made.

    Django's connections belong to a thread. So we reuse one helper, which keeps them as long as CONN_MAX_AGE allows.
    """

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
            # `call_as_request` drops broken and old connections before and after, as Django does around a request.
            call_as_request(partial(self._outbox.sweep, database, self._queue_name))
        except Exception as error:
            level = DEBUG if is_in_test() else WARNING  # A test may forbid queries, or keep SQLite locked.
            _log.log(level, "cannot sweep the outbox of the database %r, and will try again: %s", database, error)
