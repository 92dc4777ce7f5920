"""The project's tests of `django.tasks` beside its backport. They need Django 6."""

import django.tasks
import django_tasks
import django_tasks.signals
import pytest
from django.test import SimpleTestCase

from quorate import hosted

client = hosted().start()
SIGNALS = ("task_enqueued", "task_started", "task_finished")


@django.tasks.task(takes_context=True)
def native(context):
    return type(context) is django.tasks.TaskContext


@django_tasks.task(takes_context=True)
def ported(context):
    return type(context) is django_tasks.TaskContext


TASKS = {django.tasks: native, django_tasks: ported}


class SideBySide(SimpleTestCase):
    def test_either_worker_sends_the_signals_of_the_tasks_own_library(self):
        heard = []

        def hear(signal, **_):
            heard.append(signal)

        for signal in (getattr(library.signals, name) for library in TASKS for name in SIGNALS):
            signal.connect(hear)
        for worker_library in TASKS:
            for library, task in TASKS.items():
                heard.clear()
                result = task.enqueue()
                with worker_library.default_task_backend.worker():
                    client.drain()
                result.refresh()
                assert heard == [getattr(library.signals, name) for name in SIGNALS]
                assert (type(result), result.return_value) == (library.TaskResult, True)
                assert result.status is library.TaskResultStatus.SUCCESSFUL

    def test_each_library_gets_its_own_exceptions(self):
        invalid = django.tasks.exceptions.InvalidTask, django_tasks.exceptions.InvalidTaskError
        for (library, task), error in zip(TASKS.items(), invalid, strict=True):
            for source in task, library.default_task_backend:
                with pytest.raises(library.exceptions.TaskResultDoesNotExist):
                    source.get_result("missing-default")
            with pytest.raises(error):
                task.using(queue_name="unknown")
