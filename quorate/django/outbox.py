"""The outbox makes a task part of an SQL transaction.

`enqueue` inserts the task into a table. After the commit, its process reads the row back, hands it over to the store,
and deletes it. Only the table tells whether the task has committed, because Django calls `on_commit`'s functions even
after `savepoint_rollback`. Workers sweep up the rows that are left, without waiting for them to become old. So a task
may be handed over twice, and the store keeps a receipt for it until a sweep has seen that its row is gone.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from functools import partial
from logging import DEBUG, WARNING
from secrets import token_hex
from threading import Event, Thread
from time import monotonic
from traceback import walk_stack
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router

from quorate import TooLarge
from quorate.django.task_store import Row, Tasks, queue_name_in, shared_client, tasks_of, token_in
from quorate.django.transactions import runs_commit_hooks
from quorate.memory import MemoryClient
from quorate.replicated.workers.django_connections import call_as_request
from transport.telemetry.logs import logger, with_error_texts

_log = logger("quorate.django.tasks", with_error_texts)

INSTALL_ADVICE: Final = (
    'Add "quorate.django" to INSTALLED_APPS, or "quorate.django.apps.OutboxOnly" if your web processes should run no '
    "tasks, and then run `manage.py migrate`"
)
_MARK: Final = "t"
"""The id of an outbox's task begins with this letter, so that no other id is looked up in SQL."""
_SWEEP_S: Final = 5
_PAUSE_S: Final = 10
"""After a failed handover, a request leaves its tasks to the workers for so long, instead of waiting at each commit."""
_PAGE_ROWS: Final = 100

_with_table: set[str] = set()
"""The databases in which this process has found the table."""


class Outbox:
    """The outbox of the backend with this alias, in all databases."""

    def __init__(self, backend: str) -> None:
        self._backend = backend
        self._uncommitted: WeakKeyDictionary[Any, list[str]] = WeakKeyDictionary()
        """The ids that each connection has inserted since its last commit."""
        self._paused_until = 0.0

    def put(self, connection: Any, row: Row) -> None:
        """Make a task part of the connection's transaction."""
        if not _has_table(connection.alias):
            self._put_without_table(connection, row)
            return
        task = _model()(
            token=token_in(row.id),
            backend=self._backend,
            queue_name=queue_name_in(row.id),
            path=row.path,
            arguments_json=row.arguments_json,
            run_after=row.run_after.isoformat() if row.run_after else "",
            enqueued_at=row.enqueued_at.isoformat(),
        )
        # `save` would send signals, whose receivers may enqueue a task for every saved object.
        self._tasks(connection.alias).bulk_create([task])
        if runs_commit_hooks(connection):
            self._uncommitted.setdefault(connection, []).append(row.id)
            connection.on_commit(partial(self._after_commit, connection))

    def find(self, task_id: str) -> Row | None:
        """The task with this id, if it is in the outbox."""
        for database in filter(_has_table, _databases()):
            for task in self._tasks(database).filter(token=token_in(task_id), queue_name=queue_name_in(task_id)):
                return _row_of(task)
        return None

    def sweep(self, database: str, queue_name: str) -> None:
        """Hand over all committed tasks of a queue, and then settle its receipts."""
        if not _has_table(database):
            return
        # Without autocommit, the deletes would be lost, and an old snapshot would hide rows.
        connections[database].set_autocommit(True)
        store, tasks = tasks_of(self._backend, queue_name), self._tasks(database).filter(queue_name=queue_name)
        last_key = 0
        while page := [*tasks.filter(pk__gt=last_key)[:_PAGE_ROWS]]:
            # This fails on a read-only replica, which may still show tasks whose receipts have expired.
            tasks.filter(pk=page[0].pk).update(queue_name=queue_name)
            self._hand_over(store, database, page)
            last_key = page[-1].pk
        last_id = ""
        while task_ids := store.unsettled_ids(database, last_id, _PAGE_ROWS):
            left = set(tasks.filter(token__in=[*map(token_in, task_ids)]).values_list("token", flat=True))
            store.settle(database, [one for one in task_ids if token_in(one) not in left])
            last_id = task_ids[-1]

    def _put_without_table(self, connection: Any, row: Row) -> None:
        """Refuse the task, unless it comes from a migration, which Django may run before that of the outbox."""
        modules = (frame.f_globals.get("__name__") for frame, _ in walk_stack(None))
        if "django.core.management.commands.migrate" not in modules:
            advice = f"Run `manage.py migrate --database {connection.alias}`, and let your routers allow that"
            raise ImproperlyConfigured(
                f"the task was not enqueued, because a task inside a transaction needs the table quorate_outbox in the "
                f"database {connection.alias!r}. {advice if is_installed() else INSTALL_ADVICE}"
            )
        add = partial(tasks_of(self._backend, queue_name_in(row.id)).add, row)
        connection.on_commit(add) if runs_commit_hooks(connection) else add()

    def _after_commit(self, connection: Any) -> None:
        """The first call takes all tasks of the transaction. It raises nothing, because the tasks are safe."""
        task_ids = self._uncommitted.pop(connection, [])
        if monotonic() < self._paused_until:
            return
        try:
            for queue_name, tokens in _pages_by_queue(task_ids):
                store = tasks_of(self._backend, queue_name)
                if page := [*self._tasks(connection.alias).filter(token__in=tokens)]:
                    self._hand_over(store, connection.alias, page)
        except Exception as error:
            self._paused_until = monotonic() + _PAUSE_S
            _log.warning("committed tasks stay in the outbox until a worker can hand them over: %s", error)

    def _hand_over(self, store: Tasks, database: str, page: list[Any]) -> None:
        try:
            # A mirror is not swept, so its receipts are settled with those of its original.
            store.receive(connections.settings[database]["TEST"]["MIRROR"] or database, [*map(_row_of, page)])
        except TooLarge:
            if len(page) == 1:
                raise
            for task in page:
                self._hand_over(store, database, [task])
        else:
            # `delete` would fetch the rows again, and send signals.
            self._tasks(database).filter(pk__in=[task.pk for task in page])._raw_delete(database)

    def _tasks(self, database: str) -> Any:
        return _model().objects.using(database).filter(backend=self._backend).order_by("pk")


class Sweeper(Thread):
    """Sweeps up the tasks of one queue, from its start until `stop`."""

    def __init__(self, outbox: Outbox, queue_name: str) -> None:
        super().__init__(name="quorate-outbox", daemon=True)
        self._outbox, self._queue_name = outbox, queue_name
        self._has_swept, self._is_stopping = Event(), Event()

    def start(self) -> None:
        if is_installed():
            super().start()
            if _is_in_test():  # The test's `drain` must find the tasks.
                self._has_swept.wait()

    def stop(self) -> None:
        """Start no further sweep. A sweep may be cut off at any point, so only a test waits for it."""
        self._is_stopping.set()
        if self.is_alive() and _is_in_test():
            self.join()

    def run(self) -> None:
        try:
            while not self._is_stopping.is_set():
                call_as_request(self._sweep)
                self._has_swept.set()
                self._is_stopping.wait(_SWEEP_S)
        finally:
            self._has_swept.set()
            connections.close_all()

    def _sweep(self) -> None:
        for database in _databases():
            try:
                self._outbox.sweep(database, self._queue_name)
            except Exception as error:
                level = DEBUG if _is_in_test() else WARNING  # A test may forbid queries, or keep SQLite locked.
                _log.log(level, "cannot sweep the outbox of the database %r, and will try again: %s", database, error)


def new_token(*, is_for_outbox: bool) -> str:
    """The random part of a new task's id."""
    token = token_hex(12)
    return _MARK + token[1:] if is_for_outbox else token


def is_from_outbox(task_id: str) -> bool:
    """Whether this can be the id of a task that was enqueued inside a transaction."""
    return bool(re.fullmatch(f"{_MARK}[0-9a-f]{{23}}", token_in(task_id))) and task_id.isprintable()


def is_installed() -> bool:
    """Whether INSTALLED_APPS has the outbox."""
    return bool(apps.is_installed("quorate.django"))


def configured_databases() -> list[str]:
    """The aliases of the project's databases, apart from those that only mirror another."""
    return [
        alias
        for alias, settings in connections.settings.items()
        if settings["ENGINE"] != "django.db.backends.dummy" and not settings["TEST"]["MIRROR"]
    ]


def _databases() -> list[str]:
    """The databases whose outboxes may have tasks."""
    if _is_in_test():  # Django replaces only the databases that the tests use, so the others have real tasks.
        return [*_with_table]
    if not is_installed():
        return []
    return [alias for alias in configured_databases() if router.allow_migrate_model(alias, _model())]


def _has_table(database: str) -> bool:
    """Ask beforehand, because a failed INSERT would break the caller's transaction, and does not name its cause."""
    if database not in _with_table and is_installed() and router.allow_migrate_model(database, _model()):
        introspection = connections[database].introspection
        if introspection.identifier_converter(_model()._meta.db_table) in introspection.table_names():
            _with_table.add(database)
    return database in _with_table


def _is_in_test() -> bool:
    return isinstance(shared_client(), MemoryClient)


def _model() -> Any:
    """The model cannot be imported in a project that lacks the app."""
    return apps.get_model("quorate", "OutboxTask")


def _row_of(task: Any) -> Row:
    run_after = datetime.fromisoformat(task.run_after) if task.run_after else None
    task_id = f"{task.token}-{task.queue_name}"
    return Row(task_id, task.path, task.arguments_json, run_after, datetime.fromisoformat(task.enqueued_at))


def _pages_by_queue(task_ids: list[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the names of queues, each with a page of its tokens."""
    for queue_name in dict.fromkeys(map(queue_name_in, task_ids)):
        tokens = [token_in(one) for one in task_ids if queue_name_in(one) == queue_name]
        for start in range(0, len(tokens), _PAGE_ROWS):
            yield queue_name, tokens[start : start + _PAGE_ROWS]
