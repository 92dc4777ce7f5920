"""The backend for `django.tasks`, and for its backport `django_tasks`.

`enqueue` stores a task as a row, and appends the row's id to a queue (task_store.py). Inside an SQL transaction the
task goes to the outbox first, so that it runs only if the transaction commits (outbox.py).

`worker` returns a consumer of that queue, which calls `_run` with each id. `_run` imports the task, saves the row as
RUNNING, calls the function, and saves the row as SUCCESSFUL or FAILED. An exception of the function is the task's
result. If `_run` itself raises, as in an outage, the id stays in the queue and the task runs again.

A worker holds a claim on the queue's item during `_run`, and once that claim is lost, the worker's writes raise
LeaseLost. So only the item's holder can save an outcome.

With `time_limit_s`, two limits apply. At the task's own limit, a timer of `_call` saves the task as FAILED. The
consumer's limit is _RECORD_S later, and takes the item away.

A project may use both libraries at once. So a task's errors, results and signals are those of the library that has made
the task, which `library_of` returns.
"""

import asyncio
import json
import os
import socket
from collections.abc import Callable
from contextvars import copy_context
from copy import deepcopy
from functools import cache, partial
from inspect import iscoroutinefunction
from threading import Timer
from time import monotonic
from typing import Any, Final, Self

import django
from asgiref.sync import async_to_sync
from django.apps import apps
from django.utils.module_loading import import_string
from django.utils.timezone import now
from tenacity import Retrying, retry_if_exception, retry_if_exception_type, wait_fixed

from quorate import Retry, StoreFull, TooLarge, consume
from quorate.django.outbox import SqlOutbox, is_from_outbox, new_token
from quorate.django.outbox_tables import INSTALL_ADVICE, configured_databases, is_installed
from quorate.django.sweeper import Sweeper
from quorate.django.task_libraries import calling_library, library_of
from quorate.django.task_store import Attempt, TaskRow, Tasks, queue_name_in, shared_client, storable_time, tasks_of
from quorate.django.transactions import open_transaction
from quorate.django.values import plain_json
from quorate.internals import method_counts_of
from quorate.replicated.calls.statistics import names_of
from quorate.replicated.method_runs import is_method_running
from quorate.replicated.workers.failures import UNLIMITED, causes_of, is_from_exit
from quorate.replicated.workers.jobs import outside_time_limit
from quorate.replicated.workers.stops import is_exiting
from quorate.watch import is_transient
from transport.client.errors import ClientError
from transport.telemetry.logs import logger, with_error_texts

if django.VERSION < (6,):
    from django_tasks.backends.base import BaseTaskBackend
else:
    from django.tasks.backends.base import BaseTaskBackend


_log = logger("quorate.django.tasks", with_error_texts)

_PROMPT_S: Final = 1.0
"""A cluster that takes longer than this to answer counts as having had an outage."""
_IMPORT_TRIES: Final = 60
"""A task that cannot be imported is tried so often, because a deploy may still bring its code."""
_IMPORT_PAUSE_S: Final = 10
_FULL_PAUSE_S: Final = 1
_ID_CHARS: Final = 64
"""Django promises that the id of a result is no longer than this."""
_RECORD_S: Final = 5
"""The consumer's time limit is this much longer than the task's, so that the worker can still record the failure."""


class _Worker(consume):
    """A consumer that also sweeps the outbox."""

    new_sweeper: Callable[[], Sweeper]
    _sweeper: Sweeper | None = None

    def start(self) -> Self:
        super().start()
        self._start_sweeper()
        return self

    def stop(self) -> None:
        self._stop_sweeper()
        super().stop()

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self._start_sweeper()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stop_sweeper()
        await super().__aexit__()

    def _start_sweeper(self) -> None:
        self._sweeper = self.new_sweeper()
        self._sweeper.start()

    def _stop_sweeper(self) -> None:
        if self._sweeper:
            self._sweeper.stop()


class TaskBackend(BaseTaskBackend):
    """The backend for Django's tasks, `quorate.django.tasks.TaskBackend`.

    Its `OPTIONS` are the arguments of `consume`, such as `concurrency`, and these:

    keep_s: For how many seconds the result of a finished task is kept. The default is a day.
    attempts: How often a task is started if its workers die or an outage makes it fail. The default is 5.
    time_limit_s: A task that runs for longer fails with `TimeoutError`. A coroutine is cancelled. A plain function runs
        on, but five seconds later its calls to replicated objects begin to raise `LeaseLost`.
    """

    supports_defer = supports_async_task = supports_get_result = True
    _imported = frozenset[str]()
    """The paths of the tasks that this backend's workers have imported. A failed import must use up no attempt."""

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._library = calling_library()
        if self.task_class is BaseTaskBackend.task_class:  # A subclass may have its own.
            self.task_class: type[Any] = self._library.base.Task
        # We take our own options out of this copy, and the rest are the arguments of `consume`.
        self._worker_options = dict(self.options)
        self._worker_options.pop("enqueue_on_commit", None)
        self._warn_of_settings()
        self._keep_s = self._worker_options.pop("keep_s", 86400)
        self._outbox = SqlOutbox(alias, self._keep_s)
        self._attempts = self._worker_options.pop("attempts", 5)
        if not (0 < self._keep_s <= 10 * 365 * 86400 and self._attempts >= 1):
            raise ValueError("in TASKS, keep_s must be above 0 and at most ten years, and attempts must be 1 or more")
        self._limit_s = self.options.get("time_limit_s")
        if self._limit_s is not None and self._limit_s > 0:  # `consume` refuses the other numbers.
            self._worker_options["time_limit_s"] += _RECORD_S

    def worker(self, queue_name: str = "default") -> consume:
        """Return a consumer that runs the tasks of a queue. Use it in a `with` block, or call its `start`."""
        self._warn_of_settings()
        # The consumer would dead-letter the item after its last attempt, and the row would then say RUNNING for ever.
        # So the consumer never gives up, and `_run` counts the attempts itself.
        worker = _Worker(self._queue(queue_name).due, self._run, attempts=UNLIMITED, **self._worker_options)
        worker.new_sweeper = partial(Sweeper, self._outbox, queue_name)
        return worker

    def validate_task(self, task: Any) -> None:
        """Raise the error of the task's own library if this backend cannot run the task, as with a priority."""
        (library_of(task) or self._library).backends.base.BaseTaskBackend.validate_task(self, task)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        if is_method_running():  # A method may run several times, or fail, and each run would enqueue the task.
            raise TypeError(
                "the task was not enqueued, because it cannot be part of a replicated method or a `transaction` block. "
                "Enqueue it afterwards, or append to a Queue of your class instead"
            )
        _import_task(task.module_path)  # Otherwise only the worker would notice that it cannot find the task.
        arguments = json.dumps(plain_json([args, kwargs], "the arguments of a task"))
        connection = open_transaction()
        task_id = f"{new_token(is_for_outbox=connection is not None)}-{task.queue_name}"
        row = TaskRow(task_id, task.module_path, arguments, storable_time(task.run_after), now())
        row.check()
        if connection is None:
            self._queue(task.queue_name).add(row)
        else:
            self._outbox.put(connection, row)
        return self._announce("task_enqueued", row)

    def get_result(self, result_id: str) -> Any:
        try:
            row = self._find(str(result_id))
        except TooLarge, ValueError:  # An id often comes from a URL, so it may be too long or malformed for a key.
            row = None
        if row is None:
            raise self._library.exceptions.TaskResultDoesNotExist(result_id)
        return self._result(row)

    def _warn_of_settings(self) -> None:
        """Log a warning for settings that cannot work as the user expects.

        An error would block `migrate`, and a system check would not run unless something has imported the tasks.
        """
        if "enqueue_on_commit" in self.options:
            _warn_once(
                f"remove enqueue_on_commit from the OPTIONS of TASKS[{self.alias!r}]. It has no effect, because a task "
                "always belongs to its SQL transaction"
            )
        if apps.apps_ready and not is_installed() and configured_databases():
            _warn_once(f"a task inside an SQL transaction needs Quorate's outbox, which is missing. {INSTALL_ADVICE}")

    def _result_id(self, row: TaskRow) -> str:
        """Return the id that Django sees, which should have at most _ID_CHARS characters.

        Cutting an id loses the end of its queue's name. So we cut it only if QUEUES lists that name, from which `_find`
        can complete it. The store and the workers always use the whole id.
        """
        return row.id[:_ID_CHARS] if queue_name_in(row.id) in self.queues else row.id

    def _find(self, result_id: str) -> TaskRow | None:
        """Look a task up by the id of its result, which `_result_id` may have cut short."""
        token = result_id.partition("-")[0]
        whole_ids = (f"{token}-{name}" for name in self.queues)
        # The candidates are the id as it is, and each whole id that would be cut to it.
        for task_id in {result_id, *(whole_id for whole_id in whole_ids if whole_id[:_ID_CHARS] == result_id)}:
            queue = self._queue(queue_name_in(task_id))
            if row := queue.find(task_id):
                return row
            # The task may have moved from the outbox to the store since we looked, so we look in the store once more.
            if is_from_outbox(task_id) and (row := self._outbox.find(task_id) or queue.find(task_id)):
                return row
        return None

    def _queue(self, name: str) -> Tasks:
        return tasks_of(self.alias, name)

    def _run(self, task_id: str) -> None:
        """Make one attempt at a task. This is the handler of the worker's consumer."""
        queue = self._queue(queue_name_in(task_id))
        attempt = Attempt(f"{socket.gethostname()}:{os.getpid()}", now(), self._attempts)
        row = self._begin(queue, task_id, attempt)
        if row is None or row.finished_at:
            return  # An earlier attempt has saved the outcome, but its worker did not get to remove the item.
        try:
            task = _import_task(row.path)
        except BaseException as error:
            row.failed_imports += 1
            if row.failed_imports >= _IMPORT_TRIES:
                self._finish(row, error)
                return
            queue.save(row)
            _log.warning(
                "cannot import the task %s, and will try again in case a deploy brings it: %s", row.path, error
            )
            raise Retry(delay_s=_IMPORT_PAUSE_S) from error
        if row.last_attempted_at != attempt.began_at:
            if len(row.worker_ids) >= self._attempts:
                self._finish(row, RuntimeError("in every attempt, the task's worker died or could not save the result"))
            else:
                self._imported |= {row.path}
                self._run(task_id)
            return
        try:
            row.value_json = json.dumps(plain_json(self._call(task, row), "the return value of a task"))
        except BaseException as error:
            # A task that has failed only because the process is exiting has no outcome yet, so another worker runs it
            # again. If a stop has taken the item away, we need no such test, because `_finish` then raises LeaseLost.
            if is_exiting() and any(map(is_from_exit, causes_of(error))):
                raise
            # An error such as NoLeader may also come from the task's use of another cluster. So it earns another
            # attempt only if our own cluster is in trouble too.
            may_run_again = any(map(is_transient, causes_of(error))) and len(row.worker_ids) < self._attempts
            if may_run_again and not self._answers_promptly(row):
                raise
            # We finish inside `except`, because Django's signal receiver logs the exception that is being handled.
            self._finish(row, error)
            return
        try:
            self._finish(row)
        except TooLarge as error:  # The return value does not fit into the store, so the task fails.
            self._finish(row, error)

    def _begin(self, queue: Tasks, task_id: str, attempt: Attempt) -> TaskRow | None:
        """Get a task's row. If its function has been imported before, the same request marks it as running."""
        with outside_time_limit():  # Waiting for the cluster does not count towards the consumer's time limit.
            # We repeat the call if its response is lost. Raising would use up an attempt without running the task.
            return _through_outage(partial(queue.begin, task_id, attempt, self._imported))

    def _call(self, task: Any, row: TaskRow) -> Any:
        """Call the task's function within its time limit, and return the function's result."""
        result = self._announce("task_started", row)
        context = [library_of(task).TaskContext(task_result=result)] if task.takes_context else []
        args = [*context, *result.args]
        if self._limit_s is None:
            return task.call(*args, **result.kwargs)
        # Another thread records the failure, because the function may never return. It needs our context, which holds
        # the claim on the item, and its own copy of the row, which we may still change.
        error = TimeoutError(f"the task ran for longer than time_limit_s={self._limit_s:g}")
        timer = Timer(self._limit_s, copy_context().run, (self._finish_at_limit, deepcopy(row), error))
        timer.daemon = True

        async def call_within_limit() -> Any:
            timeout = asyncio.timeout(self._limit_s)
            try:
                async with timeout:
                    return await task.acall(*args, **result.kwargs)
            finally:
                if timeout.expired():  # The task may have caught its cancellation, and returned a part of its result.
                    raise error

        timer.start()
        try:
            if iscoroutinefunction(task.func):
                return async_to_sync(call_within_limit)()
            return task.call(*args, **result.kwargs)
        except TimeoutError as raised:
            if raised is not error:
                timer.cancel()  # The error is the task's own, and has nothing to do with our limit.
            # Wait for the timer, because it may still set the cause. On a busy machine it may not even have woken yet.
            timer.join()
            # The timer has found an outage, and has recorded nothing. With that cause, `_run` lets the task run again.
            if error.__cause__:
                raise error from error.__cause__
            raise
        finally:
            timer.cancel()
            timer.join()

    def _finish_at_limit(self, row: TaskRow, error: TimeoutError) -> None:
        """Record that a task has passed its time limit. This runs on the timer's thread.

        During an outage the task may only be waiting for the cluster. We then record nothing, and make the outage the
        cause of `error`, where `_call` finds it.
        """
        if outage := self._outage(row):
            error.__cause__ = outage
        else:
            self._finish(row, error)

    def _answers_promptly(self, row: TaskRow) -> bool:
        """Whether the cluster answers within _PROMPT_S. A slower request has probably waited for an outage to end."""
        began = monotonic()
        return not self._outage(row) and monotonic() - began < _PROMPT_S

    def _outage(self, row: TaskRow) -> ClientError | None:
        """Why the cluster does not answer at present, or None if it does."""
        try:
            with outside_time_limit():
                self._queue(queue_name_in(row.id)).find(row.id)
        except ClientError as outage:
            return outage
        return None

    def _finish(self, row: TaskRow, error: BaseException | None = None) -> None:
        """Save the task's outcome, which is a failure if there is an `error`.

        Unless another outcome was saved first, we also count the task in the metrics, and send Django's signal.
        """
        finished_at = now()
        row.status, row.finished_at = "SUCCESSFUL", finished_at
        if error is not None:
            row.fail(error)
        if self._save_outcome(row):
            # A failed task is not dead-lettered, so alerts would not see it. We therefore count each task as if it were
            # a call of a replicated method, under its path.
            names = names_of("django-tasks", row.path)
            # These are the number of errors, the number of lost commits, and the table over which they were lost.
            trouble = (int(error is not None), 0, "")
            took_s = max(0, (finished_at - (row.last_attempted_at or finished_at)).total_seconds())
            method_counts_of(shared_client()).count(
                names, took_s, rows_read=0, rows_written=0, fetches=0, trouble=trouble
            )
            if error is not None:  # Django logs this too, but by default its log is printed only with DEBUG.
                _log.warning("the task %s with the id %s has failed", row.path, self._result_id(row), exc_info=error)
            self._announce("task_finished", row)

    def _save_outcome(self, row: TaskRow) -> bool:
        """Wait out an outage or a full store, because giving up would run a finished task again."""
        save: Callable[[], bool] = partial(self._queue(queue_name_in(row.id)).save, row, self._keep_s)
        retrying = Retrying(
            retry=retry_if_exception_type(StoreFull),
            wait=wait_fixed(_FULL_PAUSE_S),
            before_sleep=lambda _: _log.warning(
                "the result of the task %s is waiting, because the store is full", row.id
            ),
        )
        with outside_time_limit():
            return retrying(lambda: _through_outage(save))

    def _announce(self, signal_name: str, row: TaskRow) -> Any:
        """Send one of Django's signals, and return the `TaskResult` that was sent with it."""
        result = self._result(row)
        getattr(library_of(result.task).signals, signal_name).send_robust(type(self), task_result=result)
        return result

    def _result(self, row: TaskRow) -> Any:
        """Build Django's `TaskResult` from a row."""
        route = {"backend": self.alias, "queue_name": queue_name_in(row.id)}
        try:
            task = _import_task(row.path)
        except ImportError:
            task = self._library.task(_missing_task, **route)
        base = library_of(task).base
        args, kwargs = json.loads(row.arguments_json)
        result = base.TaskResult(
            task=task.using(run_after=row.run_after, **route),
            id=self._result_id(row),
            status=base.TaskResultStatus(row.status),
            enqueued_at=row.enqueued_at,
            started_at=row.started_at,
            last_attempted_at=row.last_attempted_at,
            finished_at=row.finished_at,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[base.TaskError(**error) for error in row.errors],
            worker_ids=row.worker_ids,
        )
        object.__setattr__(result, "_return_value", json.loads(row.value_json))  # Django offers no other way.
        return result


def _through_outage[T](call: Callable[[], T]) -> T:
    """Repeat a call until the cluster answers. In a task, the loss of the item ends the wait with `LeaseLost`."""
    return Retrying(retry=retry_if_exception(is_transient), wait=wait_fixed(0.1))(call)


@cache
def _warn_once(text: str) -> None:
    """Log each text only once, because Django makes a backend for every thread."""
    _log.warning("%s", text)


def _import_task(path: str) -> Any:
    """Only a task is accepted, so that a row in the store cannot make a worker call any other function."""
    task = import_string(path)
    if library_of(task) is None:
        raise ImportError(f"{path} is not a task. Put @task directly on the function's definition")
    return task


def _missing_task(*_args: object, **_kwargs: object) -> None:
    """Stands in for a function that no longer exists, so that its results can still be read."""
    raise ImportError("the function of this task no longer exists")
