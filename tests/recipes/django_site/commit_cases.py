"""The project's tests of `enqueue_on_commit`. They need the databases "default" and "other"."""

from contextlib import suppress
from unittest.mock import Mock, patch

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.db.transaction import atomic
from django.test import TestCase, TransactionTestCase, override_settings
from web import tasks

from quorate import NoLeader, OutcomeUnknown, hosted
from quorate.django.tasks import TaskBackend, _Tasks

client = hosted().start()
runs = []


@tasks.task
def note(value):
    runs.append(value)


def run_tasks():
    runs.clear()
    with tasks.default_task_backend.worker():
        client.drain()
    return sorted(runs, key=str)  # The worker runs several tasks at once.


class Commits(TransactionTestCase):
    databases = frozenset({"default", "other"})

    def test_a_task_is_stored_and_announced_at_the_commit(self):
        announced = []
        tasks.signals.task_enqueued.connect(receiver := lambda task_result, **_: announced.append(task_result.id))
        self.addCleanup(tasks.signals.task_enqueued.disconnect, receiver)
        with atomic():
            results = [note.enqueue(value := [1]), async_to_sync(note.aenqueue)(2)]
            value.clear()
            assert (run_tasks(), announced, results[0].status) == ([], [], "READY")
        assert announced == [result.id for result in results]
        assert run_tasks() == [2, [1]]
        assert note.get_result(results[0].id).status == "SUCCESSFUL"

    def test_a_rollback_drops_only_its_own_tasks(self):
        with atomic():
            note.enqueue("kept")
            with suppress(KeyError), atomic():
                note.enqueue("dropped")
                raise KeyError
        assert run_tasks() == ["kept"]

    def test_a_task_waits_for_every_database(self):
        for outer, inner in ("default", "other"), ("other", "default"):
            for is_rolled_back in False, True:
                with atomic(outer):
                    with atomic(inner):
                        note.enqueue(1)
                    assert run_tasks() == []
                    transaction.set_rollback(is_rolled_back, outer)
                assert run_tasks() == ([] if is_rolled_back else [1])

    def test_a_task_does_not_wait_for_a_commit_that_django_does_not_make(self):
        note.enqueue(1)
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        self.addCleanup(transaction.rollback)
        note.enqueue(2)
        with atomic():
            note.enqueue(3)
        assert run_tasks() == [1, 2, 3]

    @override_settings(TASKS={"default": {"BACKEND": "quorate.django.tasks.TaskBackend"}})
    def test_the_option_is_off_by_default(self):
        with atomic():
            note.enqueue(1)
            assert run_tasks() == [1]

    def test_a_task_runs_once_if_the_response_after_the_commit_is_lost(self):
        queue = _Tasks.on(client, "default.default")

        def add(row):
            queue.add(row)
            if flaky.add.call_count == 1:
                assert run_tasks() == [1]
                raise OutcomeUnknown("the response is lost")

        flaky = Mock(add=Mock(side_effect=add), due=queue.due, find=queue.find, save=queue.save)
        with patch.object(TaskBackend, "_queue", return_value=flaky), atomic():
            note.enqueue(1)
        assert (flaky.add.call_count, run_tasks()) == (2, [])

    def test_a_long_outage_after_the_commit_names_the_task(self):
        with (
            patch.object(TaskBackend, "_queue", return_value=Mock(add=Mock(side_effect=NoLeader("away")))),
            patch("quorate.django.tasks._AFTER_COMMIT_S", 0),
            pytest.raises(NoLeader, match=r"has committed, but its task commit_cases\.note"),
            atomic(),
        ):
            note.enqueue(1)


class NoCommits(TestCase):
    def test_a_task_is_stored_at_once(self):
        note.enqueue(1)
        with atomic():
            note.enqueue(2)
        assert run_tasks() == [1, 2]
