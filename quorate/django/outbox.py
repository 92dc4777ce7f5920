"""The outbox makes a task part of an SQL transaction.

`put` inserts the task into the outbox's table. After the commit, the same process reads the row back, hands it over to
Quorate's store, and deletes it. We read it back because only the table tells whether the task has committed: Django
calls `on_commit`'s functions even after `savepoint_rollback`.

That process may die first, so workers also sweep the table, and hand over every row that they find, however new. So a
task may be handed over twice. The store therefore keeps a receipt for each task (task_store.py). Once a sweep has seen
that the task's SQL row is gone, it settles the receipt, which lets it expire.

In this file, a `task` is a row of the SQL table, and a `row` is a `TaskRow`, which is the form for the store.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from secrets import token_hex
from time import monotonic
from traceback import walk_stack
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.timezone import now

from quorate import ClientError, TooLarge
from quorate.django.outbox_tables import databases, has_table, original_of, outbox_model, why_no_table
from quorate.django.task_store import TaskRow, Tasks, queue_name_in, storable_time, tasks_of, token_in
from quorate.django.transactions import runs_commit_hooks
from transport.telemetry.logs import logger, with_error_texts

_log = logger("quorate.django.tasks", with_error_texts)

_TOKEN_PREFIX: Final = "t"
"""The id of an outbox's task begins with this letter, so that no other id is looked up in SQL."""
_PAUSE_S: Final = 10
"""After the cluster has failed to answer, requests leave their tasks in the outbox for so long."""
_PAGE_ROWS: Final = 100
_REFUSALS: Final = (TooLarge, TypeError, ValueError, OverflowError)
"""These may be the fault of a single task, whereas an outage or a full store hits all alike."""


class _Pause:
    """While the cluster is away, requests leave their tasks to the workers instead of waiting at each commit.

    The process has only one, because Django makes a backend for every thread, and under ASGI for every request.
    """

    def __init__(self) -> None:
        self._until = 0.0
        """When the next request may try, or 0 if the last handover has succeeded."""

    def lets_try(self) -> bool:
        """Whether a request may wait for the cluster. After a failure, only one in each _PAUSE_S may."""
        if monotonic() < self._until:
            return False
        if self._until:
            # This request tries for all. The others stay paused until its handover succeeds and calls `end`.
            self.begin()
        return True

    def begin(self) -> None:
        self._until = monotonic() + _PAUSE_S

    def end(self) -> None:
        self._until = 0.0


_pause: Final = _Pause()


class SqlOutbox:
    """The outbox of the backend with this alias, in all databases. keep_s: how long a failed task's result is kept."""

    def __init__(self, backend: str, keep_s: float) -> None:
        self._backend, self._keep_s = backend, keep_s
        self._uncommitted: WeakKeyDictionary[Any, list[str]] = WeakKeyDictionary()
        """The ids that each connection has inserted since its last commit. Some may have been rolled back."""

    def put(self, connection: Any, row: TaskRow) -> None:
        """Make a task part of the connection's transaction."""
        if not has_table(connection.alias):
            self._put_without_table(connection, row)
            return
        task = outbox_model()(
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
        # With autocommit off, Django calls no hook at the commit, so the task waits for a sweep.
        if runs_commit_hooks(connection):
            self._uncommitted.setdefault(connection, []).append(row.id)
            connection.on_commit(partial(self._after_commit, connection))

    def find(self, task_id: str) -> TaskRow | None:
        """Return the task with this id, if an outbox has it. A database's error is raised only if no other has it."""
        failure = None
        for database in databases():
            try:
                found = self._tasks(database).filter(token=token_in(task_id), queue_name=queue_name_in(task_id))
                if has_table(database) and (task := found.first()):
                    return _row_of(task)
            except Exception as error:
                failure = failure or error
        if failure:
            raise failure
        return None

    def sweep(self, database: str, queue_name: str) -> None:
        """Hand over all committed tasks of a queue, and then settle its receipts."""
        if not has_table(database):
            return
        # Without autocommit, the deletes would be lost, and an old snapshot would hide rows.
        connections[database].set_autocommit(True)
        store, tasks = tasks_of(self._backend, queue_name), self._tasks(database).filter(queue_name=queue_name)
        last_key = 0
        while page := [*tasks.filter(pk__gt=last_key)[:_PAGE_ROWS]]:
            # This update changes nothing, but it fails on a read-only replica. We must not sweep a replica, because it
            # may lag and still show tasks whose receipts have expired, which would then run a second time.
            tasks.filter(pk=page[0].pk).update(queue_name=queue_name)
            self._hand_over(store, database, page)
            last_key = page[-1].pk
        # Now settle the receipts of the tasks whose rows are gone.
        last_id = ""
        while task_ids := store.unsettled_ids(database, last_id, _PAGE_ROWS):
            left = set(tasks.filter(token__in=[*map(token_in, task_ids)]).values_list("token", flat=True))
            store.settle(database, [task_id for task_id in task_ids if token_in(task_id) not in left])
            last_id = task_ids[-1]

    def _put_without_table(self, connection: Any, row: TaskRow) -> None:
        """Refuse the task, unless it comes from a migration, which Django may run before it creates the outbox.

        A migration's task goes straight to the store, after the commit if Django tells us of that.
        """
        modules = (stack_frame.f_globals.get("__name__") for stack_frame, _ in walk_stack(None))
        if "django.core.management.commands.migrate" not in modules:
            raise ImproperlyConfigured(f"the task was not enqueued, because {why_no_table(connection.alias)}")
        add = partial(tasks_of(self._backend, queue_name_in(row.id)).add, row)
        connection.on_commit(add) if runs_commit_hooks(connection) else add()

    def _after_commit(self, connection: Any) -> None:
        """Hand over the tasks of a committed transaction. It raises nothing, because the tasks are safe in the outbox.

        Django calls this once for each task, and the first call takes them all.
        """
        task_ids = self._uncommitted.pop(connection, [])
        if not (task_ids and _pause.lets_try()):
            return
        try:
            for queue_name, tokens in _pages_by_queue(task_ids):
                store = tasks_of(self._backend, queue_name)
                if page := [*self._tasks(connection.alias).filter(token__in=tokens)]:
                    self._hand_over(store, connection.alias, page)
        except Exception as error:
            if isinstance(error, ClientError):
                _pause.begin()
            _log.warning("committed tasks stay in the outbox until a worker can hand them over: %s", error)

    def _hand_over(self, store: Tasks, database: str, page: list[Any]) -> None:
        """Give a page of tasks to the store, and delete their rows.

        If the store refuses the page, we try each task alone, so that one bad task does not hold up the others.
        """
        try:
            # A mirror is an alias that Django's settings declare as a copy of another database, its original. Only the
            # original is swept, so the receipts have to be under its name, or they would never be settled.
            store.receive(original_of(database), [*map(_row_of, page)])
        except _REFUSALS as error:
            if len(page) > 1:
                for task in page:
                    self._hand_over(store, database, [task])
                return
            if not self._record_failure(store, database, page[0], error):
                return
        _pause.end()  # The cluster has answered, so requests may wait for it again.
        # `delete` would fetch the rows again, and send signals.
        self._tasks(database).filter(pk__in=[task.pk for task in page])._raw_delete(database)

    def _record_failure(self, store: Tasks, database: str, task: Any, error: Exception) -> bool:
        """Store a task that the store has refused as a failed one, so that its result tells the user why.

        We try with its arguments, and then without them, in case they are too large. Returns False if both are refused.
        """
        row = TaskRow(f"{task.token}-{task.queue_name}", task.path, task.arguments_json, None, now(), finished_at=now())
        row.fail(error)
        for failed in (row, replace(row, arguments_json="[[], {}]")):
            with suppress(*_REFUSALS):
                store.receive(original_of(database), [failed], self._keep_s)
                _log.warning(
                    "the task %s with the id %s has failed, as it cannot be stored: %s", row.path, row.id, error
                )
                return True
        _log.warning("the task with the id %s stays in the outbox, because it cannot be stored: %s", row.id, error)
        return False

    def _tasks(self, database: str) -> Any:
        """A QuerySet of this backend's tasks in one database, the oldest first."""
        return outbox_model().objects.using(database).filter(backend=self._backend).order_by("pk")


def new_token(*, is_for_outbox: bool) -> str:
    """The random part of a new task's id."""
    token = token_hex(12)
    return _TOKEN_PREFIX + token[1:] if is_for_outbox else token


def is_from_outbox(task_id: str) -> bool:
    """Whether this can be the id of a task that was enqueued inside a transaction."""
    return bool(re.fullmatch(f"{_TOKEN_PREFIX}[0-9a-f]{{23}}", token_in(task_id))) and task_id.isprintable()


def _row_of(task: Any) -> TaskRow:
    run_after = storable_time(datetime.fromisoformat(task.run_after)) if task.run_after else None
    task_id = f"{task.token}-{task.queue_name}"
    return TaskRow(task_id, task.path, task.arguments_json, run_after, datetime.fromisoformat(task.enqueued_at))


def _pages_by_queue(task_ids: list[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the names of queues, each with a page of its tokens."""
    for queue_name in dict.fromkeys(map(queue_name_in, task_ids)):
        tokens = [token_in(task_id) for task_id in task_ids if queue_name_in(task_id) == queue_name]
        for start in range(0, len(tokens), _PAGE_ROWS):
            yield queue_name, tokens[start : start + _PAGE_ROWS]
