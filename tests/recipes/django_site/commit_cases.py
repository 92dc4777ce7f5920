"""The project's tests of the outbox. They need the databases "default", "other" and "third"."""

from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from threading import Thread
from time import monotonic
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction
from django.db.models import QuerySet
from django.db.models.signals import post_delete, post_save
from django.db.transaction import TransactionManagementError, atomic
from django.test import TestCase, TransactionTestCase, override_settings
from django.utils.timezone import now
from web import tasks

from quorate import NoLeader, Replicated, TooLarge, command, hosted
from quorate.django.models import OutboxTask
from quorate.django.outbox import SqlOutbox, _Pause
from quorate.django.task_store import Tasks
from quorate.django.tasks import TaskBackend
from tests.support.waiting import wait_until

client = hosted().start()
runs = []


@tasks.task
def note(value):
    runs.append(value)


class Shop(Replicated, name="outbox-shop"):
    @command
    def buy(self):
        note.enqueue(1)


def run_tasks(seconds=0, queue_name="default"):
    runs.clear()
    with tasks.default_task_backend.worker(queue_name):
        client.drain(seconds)
    return sorted(runs, key=str)  # The worker runs several tasks at once.


def rows_of(field):
    return len(client.kv.list(f"replicated/django-tasks/default.default/{field}/").items)


def outage():
    return patch.object(Tasks, "receive", side_effect=NoLeader("away"))


@contextmanager
def without_autocommit():
    transaction.set_autocommit(False)
    try:
        yield
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


class Commits(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        self.enterContext(patch("quorate.django.outbox._pause", _Pause()))  # Each test begins without an outage.
        backend = {"BACKEND": "quorate.django.tasks.TaskBackend", "QUEUES": ["default", "slow"]}
        self.enterContext(override_settings(TASKS={"default": backend | {"OPTIONS": {"keep_s": 60}}}))

    def test_a_method_cannot_enqueue_a_task_for_each_of_its_runs(self):
        with atomic(), pytest.raises(TypeError, match="cannot be part of a replicated method"):
            Shop.on(client).buy()
        assert run_tasks() == []

    def test_a_task_reaches_the_store_at_the_commit(self):
        with atomic():
            results = [note.enqueue(value := [1]), async_to_sync(note.aenqueue)(2)]
            value.clear()
            assert (run_tasks(), results[0].status) == ([], "READY")
        assert (rows_of("rows"), OutboxTask.objects.count()) == (2, 0)
        assert run_tasks() == [2, [1]]
        assert note.get_result(results[0].id).status == "SUCCESSFUL"

    def test_a_task_is_announced_once_and_inside_its_transaction(self):
        announced = []
        tasks.signals.task_enqueued.connect(receiver := lambda task_result, **_: announced.append(task_result.id))
        self.addCleanup(tasks.signals.task_enqueued.disconnect, receiver)
        with atomic():
            result = note.enqueue(1)
            assert announced == [result.id]
        assert (run_tasks(), announced) == ([1], [result.id])

    def test_a_worker_in_an_async_block_sweeps_too(self):
        async def work():
            async with tasks.default_task_backend.worker():
                await client.drain_aio()

        with without_autocommit():
            result = note.enqueue(1)
            transaction.commit()
        async_to_sync(work)()
        assert note.get_result(result.id).status == "SUCCESSFUL"

    def test_a_task_keeps_its_queue_and_its_time(self):
        with atomic():
            note.using(run_after=now() + timedelta(hours=1)).enqueue("later")
            note.using(queue_name="slow").enqueue("slow")
        assert [run_tasks(3000), run_tasks(0, "slow"), run_tasks(1000)] == [[], ["slow"], ["later"]]

    def test_a_rollback_drops_only_its_own_tasks(self):
        with suppress(KeyError), atomic():
            dropped = note.enqueue("dropped")
            raise KeyError
        with atomic():
            note.enqueue("kept")
            with suppress(KeyError), atomic():
                note.enqueue("dropped with a block")
                raise KeyError
            savepoint = transaction.savepoint()
            note.enqueue("dropped with a savepoint")
            transaction.savepoint_rollback(savepoint)
        assert run_tasks() == ["kept"]
        with pytest.raises(tasks.exceptions.TaskResultDoesNotExist):
            dropped.refresh()

    def test_a_task_follows_a_transaction_without_autocommit(self):
        with without_autocommit():
            for end in transaction.commit, transaction.rollback:
                note.enqueue(end.__name__)
                with atomic():
                    note.enqueue(f"{end.__name__} of a block")
                assert rows_of("rows") == 0
                end()
        assert run_tasks() == ["commit", "commit of a block"]

    def test_a_task_may_be_the_first_write_if_the_settings_turn_autocommit_off(self):
        def request():
            for end in transaction.rollback, transaction.commit:
                note.enqueue(end.__name__)
                end()
            connection.close()

        with patch.dict(connections.settings["default"], AUTOCOMMIT=False):
            (thread := Thread(target=request)).start()
            thread.join()
            assert run_tasks() == ["commit"]
        assert not OutboxTask.objects.exists()

    def test_a_task_belongs_to_default_or_else_to_the_only_open_transaction(self):
        for outer, inner in ("default", "other"), ("other", "default"):
            for rolled_back in "default", "other":
                with atomic(outer), atomic(inner):
                    note.enqueue(1)
                    transaction.set_rollback(True, rolled_back)
                assert run_tasks() == ([] if rolled_back == "default" else [1])
        for is_rolled_back in True, False:
            with outage(), atomic("other"):
                note.enqueue(is_rolled_back)
                transaction.set_rollback(is_rolled_back, "other")
        assert run_tasks() == [False]
        with atomic("other"), atomic("third"), pytest.raises(TransactionManagementError, match="can belong to only"):
            note.enqueue(1)

    def test_nothing_touches_sql_outside_a_transaction(self):
        with self.assertNumQueries(0):
            note.enqueue(1).refresh()
            with pytest.raises(tasks.exceptions.TaskResultDoesNotExist):
                note.get_result(f"{'0' * 24}-default")

    def test_a_worker_finds_the_task_of_a_process_that_died_after_its_commit(self):
        with suppress(SystemExit), atomic():
            transaction.on_commit(lambda: exit(1))
            result = note.enqueue(1)
        assert (rows_of("rows"), note.get_result(result.id).status) == (0, "READY")
        assert (run_tasks(), run_tasks(), OutboxTask.objects.count()) == ([1], [], 0)

    def test_a_request_waits_only_once_for_an_outage_and_loses_nothing(self):
        runs.clear()
        with outage() as receive, self.assertLogs("quorate.django"):
            for first in 0, 150:
                with atomic():
                    for number in range(first, first + 150):
                        note.enqueue(number)
            assert receive.call_count == 1
            with patch("quorate.django.sweeper._SWEEP_S", 0.01):
                worker = tasks.default_task_backend.worker().start()
                self.addCleanup(worker.stop)
                wait_until("the worker tries again", lambda: receive.call_count > 2)
        wait_until("all tasks have run", lambda: len(runs) >= 300)
        assert runs == [*range(300)]

    def test_requests_with_backends_of_their_own_share_the_pause_and_one_of_them_tries_again(self):
        def request():
            with atomic():
                TaskBackend("default", {}).enqueue(note, [1], {})

        def another_request(*_):
            receive.side_effect = NoLeader("away")
            request()
            raise NoLeader("away")

        with outage() as receive, self.assertLogs("quorate.django"):
            request(), request()
            assert receive.call_count == 1
            receive.side_effect = another_request
            with patch("quorate.django.outbox.monotonic", lambda: monotonic() + 11):
                request()
            assert receive.call_count == 2
        assert run_tasks() == [1] * 4
        request()
        assert not OutboxTask.objects.exists()

    def test_a_time_whose_offset_has_seconds_is_stored(self):
        in_1900 = datetime(1900, 1, 1, 9, tzinfo=ZoneInfo("Europe/Paris"))
        note.using(run_after=in_1900).enqueue(1)
        with outage(), self.assertLogs("quorate.django"), atomic():
            result = note.using(run_after=in_1900).enqueue(2)
            OutboxTask.objects.update(run_after=in_1900.isoformat())  # as 0.11.0 has left it
        assert (run_tasks(), note.get_result(result.id).task.run_after) == ([1, 2], in_1900)

    def test_a_task_that_the_store_refuses_fails_alone(self):
        flaws = [
            {"run_after": "9999-01-01T00:00:00+00:00"},
            {"enqueued_at": "yesterday"},
            {"arguments_json": f'[["{"x" * 2_000_000}"], {{}}]'},
        ]
        with self.assertLogs("quorate.django") as logs, atomic():
            note.enqueue("before")
            results = [note.enqueue("refused") for _ in flaws]
            note.enqueue("after")
            for result, flaw in zip(results, flaws, strict=True):
                OutboxTask.objects.filter(token=result.id[:24]).update(**flaw)
        assert (len(logs.output), OutboxTask.objects.count(), run_tasks()) == (3, 0, ["after", "before"])
        failed = [note.get_result(result.id) for result in results]
        assert [(one.status, len(one.errors)) for one in failed] == [("FAILED", 1)] * 3
        assert [one.args for one in failed] == [["refused"], ["refused"], []]
        client.advance(61)
        assert rows_of("rows") == 0

    def test_a_task_that_is_handed_over_twice_runs_once_even_after_its_result_has_expired(self):
        with patch.object(QuerySet, "_raw_delete", side_effect=OperationalError), self.assertLogs("quorate.django"):
            with atomic():
                note.enqueue(1)
            assert run_tasks(30 * 86_400) == [1]
        assert (rows_of("rows"), OutboxTask.objects.count()) == (0, 1)
        assert (run_tasks(), OutboxTask.objects.count()) == ([], 0)
        client.advance(601)
        assert rows_of("receipts") == rows_of("unsettled") == 0

    def test_a_read_only_replica_is_not_swept(self):
        def refuse_writes(execute, sql, *more):
            if not sql.startswith("SELECT"):
                raise OperationalError("read-only")
            return execute(sql, *more)

        with without_autocommit():
            note.enqueue(1)
            transaction.commit()
        with connection.execute_wrapper(refuse_writes), pytest.raises(OperationalError):
            SqlOutbox("default", 60).sweep("default", "default")
        assert rows_of("rows") == 0

    def test_a_task_that_the_store_would_refuse_is_refused_before_the_commit(self):
        with atomic():
            with pytest.raises(TooLarge, match="pass its id"):
                note.enqueue('"' * 400_000)
            with pytest.raises(ValueError, match="run_after"):
                note.using(run_after=now() + timedelta(days=4000)).enqueue(1)
            for _ in range(8):  # Together they do not fit into one command.
                note.enqueue("x" * 1_400_000)
        assert (OutboxTask.objects.count(), len(run_tasks())) == (0, 8)

    def test_the_outbox_sends_no_signals_of_models(self):
        def enqueue(**_):
            note.enqueue("signal")

        for signal in post_save, post_delete:
            signal.connect(enqueue)
            self.addCleanup(signal.disconnect, enqueue)
        with atomic():
            note.enqueue(1)
        assert run_tasks() == [1]

    def test_the_migration_matches_the_model(self):
        call_command("makemigrations", "quorate", check=True, dry_run=True, verbosity=0)


class NoCommits(TestCase):
    def test_a_task_is_stored_at_once(self):
        note.enqueue(1)
        with atomic():
            note.enqueue(2)
        assert run_tasks() == [1, 2]
