"""The project's tests, which run under Django's runner and so on a store in memory."""

import asyncio
import json
import random
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import product
from threading import Event, Timer
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import get_channel_layer
from dateutil.parser import isoparse
from django.db.models import TextChoices
from django.forms import DateTimeField
from django.http import QueryDict
from django.test import SimpleTestCase, override_settings
from django.utils.module_loading import import_string
from django.utils.safestring import mark_safe
from django.utils.timezone import now, override
from pydantic import TypeAdapter
from web import tasks

from quorate import Compacted, NoLeader, OutcomeUnknown, StoreFull, hosted, listen
from quorate.django.layer import ChannelLayer
from quorate.django.task_store import shared_client, tasks_of
from quorate.django.tasks import TaskBackend
from quorate.internals import method_counts_of
from quorate.replicated.calls.fence import FENCE

client = hosted().start()
Size = TextChoices("Size", "SMALL")


@dataclass
class Point:
    x: int


CHANGING = [
    *(Decimal("1.50"), uuid4(), Enum("Colour", "RED").RED, Point(1), {1}, range(2), QueryDict("a=1&a=2")),
    *(date(2020, 1, 2), datetime(2020, 1, 2), datetime(2020, 1, 2, tzinfo=timezone(timedelta(hours=2))), timedelta(1)),
]


def later(seconds):
    return patch("quorate.django.mailboxes.monotonic", lambda: time.monotonic() + seconds)


def rows_of(field):
    return len(client.kv.list(f"replicated/django-channels/default/{field}/").items)


async def broadcast(layer, numbers, group="room"):
    for number in numbers:
        await layer.group_send(group, {"n": number})


async def member_of(layer):
    await layer.group_add("room", channel := await layer.new_channel())
    return channel


async def numbers_in(layer, channel, count):
    return [(await asyncio.wait_for(layer.receive(channel), 30))["n"] for _ in range(count)]


class Layer(SimpleTestCase):
    def test_each_call_may_have_its_own_loop_and_each_test_an_empty_store(self):
        layer, message = get_channel_layer(), {"bytes": b"\xff", "html": mark_safe("<b>")}
        for _ in range(5):
            channel = async_to_sync(layer.new_channel)()
            async_to_sync(layer.group_add)("room", channel)
            async_to_sync(layer.group_send)("room", message)
            assert async_to_sync(layer.receive)(channel) == message
            client.clear()

    async def test_a_message_may_contain_subclasses(self):
        layer = ChannelLayer()
        await layer.send("named", {"values": [type("Sub", (type(one),), {})(one) for one in (1, 2.5, b"3")]})
        assert await layer.receive("named") == {"values": [1, 2.5, b"3"]}

    async def test_another_process_changes_groups_in_order(self):
        here, there = ChannelLayer(), ChannelLayer()
        for channel in await here.new_channel(), "named":
            await there.group_send("room", {"n": 0})
            await there.group_add("room", channel)
            await there.group_send("room", {"n": 1})
            await there.group_discard("room", channel)
            await there.group_send("room", {"n": 2})
            await there.send(channel, {"n": 3})
            assert [await here.receive(channel) for _ in range(2)] == [{"n": 1}, {"n": 3}]

    async def test_a_cancelled_receive_loses_nothing(self):
        layer = ChannelLayer()
        for channel in await layer.new_channel(), "named":
            for turns in range(20):
                await layer.send(channel, {"n": turns})
                receiving = asyncio.create_task(layer.receive(channel))
                for _ in range(turns):
                    await asyncio.sleep(0)
                receiving.cancel()
                await asyncio.wait([receiving])
                assert await (layer.receive(channel) if receiving.cancelled() else receiving) == {"n": turns}
                with suppress(TimeoutError):
                    self.fail(await asyncio.wait_for(layer.receive(channel), 0.001))

    async def test_a_named_channel_gives_each_message_to_one_receiver(self):
        receiving = asyncio.gather(*(ChannelLayer().receive("named") for _ in range(5)))
        for number in range(5):
            await get_channel_layer().send("named", {"n": number})
        assert sorted(message["n"] for message in await receiving) == [*range(5)]

    async def test_a_named_channel_is_bounded(self):
        layer = ChannelLayer(channel_capacity={"na*": 1})
        await layer.send("named", {"n": 0})
        with pytest.raises(ChannelFull):
            await layer.send("named", {"n": 1})
        client.advance(60)
        with pytest.raises(MessageTooLarge):
            await layer.send("named", {"n": bytes(20 << 20)})
        await layer.send("named", {"n": 2})
        assert await layer.receive("named") == {"n": 2}

    async def test_a_busy_consumer_gets_a_whole_burst(self):
        layer = ChannelLayer(capacity=2)
        channel = await member_of(layer)
        for first in 0, 10:
            await broadcast(layer, range(first, first + 10))
            assert await numbers_in(layer, channel, 10) == [*range(first, first + 10)]

    async def test_a_message_that_has_waited_in_memory_is_not_skipped(self):
        layer = ChannelLayer(expiry=1)
        channel = await member_of(layer)
        await broadcast(layer, [0])
        client.advance(61)
        with later(61):
            await broadcast(layer, [1])
            assert await numbers_in(layer, channel, 2) == [0, 1]

    async def test_large_messages_wait_in_the_store(self):
        layer = ChannelLayer()
        channel = await member_of(layer)
        for number in range(20):
            await layer.group_send("room", {"n": number, "data": bytes(1 << 20)})
        for number in range(20):
            assert len(layer._mailboxes._boxes[channel].messages._bodies) <= 8
            assert await numbers_in(layer, channel, 1) == [number]

    async def test_an_ended_consumer_is_forgotten_but_a_busy_consumer_is_not(self):
        layer = ChannelLayer()
        busy, ended = await layer.new_channel(), await asyncio.create_task(layer.new_channel())
        await layer.group_add("busy", busy)
        await layer.group_add("ended", ended)
        with later(61):
            await layer.group_send("busy", {"n": 0})
            assert await layer.receive(busy) == {"n": 0}
        assert layer._mailboxes._groups == {"busy": {busy}}
        with pytest.raises(LookupError):
            await layer.receive(ended)

    async def test_a_gap_fails_the_consumer(self):
        layer = ChannelLayer()
        channel = await layer.new_channel()
        client.clear()
        await layer.send(channel, {})
        with pytest.raises(Compacted):
            await layer.receive(channel)

    async def test_a_backlog_stays_in_the_store_and_a_stuck_consumer_delays_nobody(self):
        layer = ChannelLayer(capacity=3)
        quick, stuck = await member_of(layer), await member_of(layer)
        await broadcast(layer, range(30))
        assert len(layer._mailboxes._boxes[stuck].messages._bodies) == 3
        with later(50), patch("quorate.django.mailboxes._DECODED_BYTES", 0):
            assert await numbers_in(layer, quick, 30) == [*range(30)]
        client.advance(61)
        await broadcast(layer, [30])
        assert await numbers_in(layer, quick, 1) == [30]
        assert await numbers_in(layer, stuck, 3) == [0, 1, 2]
        for _ in range(2):
            with pytest.raises(Compacted, match="has fallen so far behind"):
                await layer.receive(stuck)

    async def test_a_backlog_follows_the_changes_of_groups_and_a_flush(self):
        layer = ChannelLayer(capacity=1)
        channel, other = await member_of(layer), await member_of(layer)
        await broadcast(layer, [0, 1])
        await broadcast(layer, [-1], "hall")
        await layer.group_add("hall", channel)
        await layer.group_discard("room", other)
        await broadcast(layer, [2])
        await layer.group_discard("room", channel)
        await broadcast(layer, [-2])
        await layer.send(other, {"n": -3})
        await layer.send(channel, {"n": 3})
        await broadcast(layer, [4], "hall")
        assert await numbers_in(layer, channel, 5) == [*range(5)]
        await layer.flush()
        await layer.send(other, {"n": 5})
        assert await numbers_in(layer, other, 1) == [5]

    async def test_a_backlog_outlasts_cancellations_and_serves_several_receivers(self):
        layer = ChannelLayer(capacity=1)
        channel = await member_of(layer)
        await broadcast(layer, range(20))
        for turns in range(10):
            receiving = asyncio.create_task(layer.receive(channel))
            for _ in range(turns):
                await asyncio.sleep(0)
            receiving.cancel()
            await asyncio.wait([receiving])
            assert await (layer.receive(channel) if receiving.cancelled() else receiving) == {"n": turns}
        got = await asyncio.gather(*(numbers_in(layer, channel, 1) for _ in range(10)))
        assert sorted(got) == [[number] for number in range(10, 20)]

    async def test_the_backlogs_of_a_process_share_what_they_read(self):
        layer = ChannelLayer(capacity=1)
        channels = [await member_of(layer) for _ in range(10)]
        await broadcast(layer, range(2))
        await broadcast(layer, range(20), "elsewhere")
        await broadcast(layer, [2])
        with patch.object(listen, "_next", autospec=True, side_effect=listen._next) as reads:
            assert await asyncio.gather(*(numbers_in(layer, one, 3) for one in channels)) == [[0, 1, 2]] * 10
        assert 22 <= reads.call_count < 2 * 22

    async def test_the_store_keeps_a_message_for_the_expiry_but_through_an_election(self):
        for expiry, kept_s in (1, 15), (30, 30), (90, 90):
            await ChannelLayer(expiry=expiry).group_send("nobody", {})
            for seconds, count in (kept_s - 1, 1), (2, 0):
                client.advance(seconds)
                assert rows_of("operations") == count

    async def test_any_message_of_a_megabyte_as_json_arrives(self):
        layer, rng = ChannelLayer(), random.Random(0)
        channels = await member_of(layer), "first", "second"
        for channel in channels:
            await layer.group_add("room", channel)
        for data in (
            [0.0] * 262_000,
            [float(f"{rng.randrange(1, 100) / 10}e-{rng.randrange(10, 99)}") for _ in range(132_000)],
            "".join(rng.choices("0123456789abcdef", k=1_048_000)),
        ):
            assert 1_000_000 < len(json.dumps(data, separators=(",", ":"))) < 1 << 20
            await layer.group_send("room", message := {"data": data, "bytes": b"\xff"})
            for channel in channels:
                assert await layer.receive(channel) == message
        with pytest.raises(layer.MessageTooLarge):
            await layer.group_send("room", {"data": rng.randbytes(1_200_000)})

    async def test_a_message_arrives_as_it_was_sent(self):
        layer, message = ChannelLayer(), {38: [None, True, 1.5], (1, "a"): now(), "size": Size.SMALL}
        for channel in await layer.new_channel(), "named":
            await layer.send(channel, message | {"pair": (1, 2)})
            assert await layer.receive(channel) == message | {"pair": [1, 2]}

    async def test_a_message_that_would_change_is_refused_at_the_sender(self):
        layer = ChannelLayer()
        for send, value in product((layer.send, layer.group_send), [*CHANGING, {uuid4(): 1}]):
            with pytest.raises(TypeError, match=r"a message cannot contain (a value of type|the datetime)"):
                await send("named", {"deep": [value]})
        assert rows_of("waiting") == rows_of("operations") == 0

    async def test_a_time_in_utc_arrives_whichever_library_has_made_it(self):
        class Subclass(datetime):
            pass

        layer, text = ChannelLayer(), "2020-01-02T03:04:05.000006Z"
        with override("UTC"):
            from_form = DateTimeField().clean(text.removesuffix("Z"))
        times = [from_form, TypeAdapter(datetime).validate_python(text), isoparse(text), Subclass.fromisoformat(text)]
        await layer.send("named", {"times": times})
        assert await layer.receive("named") == {"times": [datetime.fromisoformat(text)] * 4}

    async def test_the_layer_has_what_the_specification_lists(self):
        layer, name = ChannelLayer(), "n" * 100
        assert (layer.ChannelFull, layer.MessageTooLarge) == (ChannelFull, MessageTooLarge)
        assert layer.extensions == ["groups", "flush"]
        await layer.group_add(name, name)
        await layer.close()
        await broadcast(layer, [0], name)
        assert await numbers_in(layer, name, 1) == [0]

    async def test_a_flush_deletes_more_rows_than_one_command_can(self):
        layer = ChannelLayer()
        for number in range(100):
            await layer.group_add("room", f"named{number}")
        await broadcast(layer, range(51))
        await layer.flush()
        assert rows_of("waiting") == rows_of("members") == 0


@tasks.task
async def repeat(text, times):
    return text * times


@tasks.task
def count_sizes():
    return {38: 1}


@tasks.task
def end(error_path):
    raise import_string(error_path)


@tasks.task
async def end_async(error_path):
    end.call(error_path)


@tasks.task
def lose_item_once():
    if not released.is_set():
        released.set()
        FENCE.get().cancel()  # A stopping worker does this.
        raise asyncio.CancelledError


released = Event()


@tasks.task(takes_context=True)
def meet_outages(context, count):
    if context.attempt <= count:
        raise RuntimeError("could not pay") from NoLeader("away")


@tasks.task(takes_context=True)
async def hang_once(context):
    if context.attempt == 1:
        released.set()
        await asyncio.Event().wait()


@tasks.task
def hang():
    released.wait(60)


@tasks.task
async def hang_async():
    await asyncio.Event().wait()


@tasks.task(takes_context=True)
async def catch_cancellation(context, raises):
    if context.attempt > 1:
        return "whole"
    released.set()
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    if raises:
        raise RuntimeError("interrupted")
    return "partial"


def late_timer():
    """Wake the timer of a task's time limit late, as a busy machine does."""
    return patch("quorate.django.tasks.Timer", lambda limit_s, *call: Timer(limit_s + 0.5, *call))


def status_after(seconds, result):
    with tasks.default_task_backend.worker():
        client.drain(seconds)
    result.refresh()
    return result.status


class Tasks(SimpleTestCase):
    def setUp(self):
        released.clear()

    def test_a_task_waits_for_its_time_and_its_result_expires(self):
        result = repeat.using(run_after=now() + timedelta(hours=1)).enqueue(mark_safe("a"), times=2)
        assert [status_after(2000, result) for _ in range(2)] == ["READY", "SUCCESSFUL"]
        assert result.return_value == "aa"
        client.advance(86_400)
        for task_id in result.id, "", "-" * 9999, "-\ud800":
            with pytest.raises(tasks.exceptions.TaskResultDoesNotExist):
                repeat.get_result(task_id)

    def test_an_argument_arrives_as_it_was_sent(self):
        result = repeat.enqueue([{"38": (1, 2.5, None, True), Size.SMALL: 1 << 70}], 1)
        assert status_after(0, result) == "SUCCESSFUL"
        assert result.return_value == [{"38": [1, 2.5, None, True], "SMALL": 1 << 70}]

    def test_an_argument_that_would_change_is_refused_at_the_sender(self):
        for value in *CHANGING, b"text", now(), *({key: 1} for key in (38, 2.5, None, True, b"a", (1, 2))):
            with pytest.raises(TypeError, match="the arguments of a task cannot contain"):
                repeat.enqueue("a", times={"deep": [value]})
        assert client.kv.list("replicated/django-tasks/default.default/").items == []

    def test_a_return_value_that_would_change_fails_the_task(self):
        with self.assertLogs("quorate.django"):
            assert status_after(0, result := count_sizes.enqueue()) == "FAILED"
        assert "the return value of a task cannot contain a dict with the key 38" in result.errors[0].traceback

    def test_an_exception_or_a_huge_result_fails_the_task_once(self):
        for times, error in (None, "TypeError"), (20 << 20, "TooLarge"):
            with self.assertLogs("quorate.django") as logs:
                assert status_after(60, result := repeat.enqueue("a", times)) == "FAILED"
            assert error in logs.output[0]
            assert (result.attempts, result.errors[0].exception_class.__name__) == (1, error)

    def test_a_task_counts_as_a_call_so_that_an_alert_sees_its_failures(self):
        counts = method_counts_of(shared_client())
        counts.take()
        with self.assertLogs("quorate.django"):
            for times in 1, 2, None:
                status_after(0, repeat.enqueue("a", times))
        row = counts.rows["django-tasks", "cases.repeat"]
        assert (row.calls, row.errors) == (3, 1)

    def test_a_task_fails_at_its_time_limit_even_if_it_returns_later(self):
        def release(**_):
            released.set()

        tasks.signals.task_finished.connect(release)
        for task in hang, hang_async:
            result = task.enqueue()
            with TaskBackend("default", {"OPTIONS": {"time_limit_s": 0.05}}).worker():
                client.drain()
            result.refresh()
            assert (result.status, result.attempts, result.errors[0].exception_class) == ("FAILED", 1, TimeoutError)

    def test_a_finished_task_waits_for_room_instead_of_running_again(self):
        result, queue = repeat.enqueue("a", 1), tasks_of("default", "default")

        def save(row, *keep_s):
            if row.finished_at and refusals:
                raise refusals.pop()
            return queue.save(row, *keep_s)

        refusals = [StoreFull("full"), StoreFull("full")]
        full = Mock(due=queue.due, begin=queue.begin, find=queue.find, save=save)
        self.enterContext(patch("quorate.django.tasks._FULL_PAUSE_S", 0))
        with patch.object(TaskBackend, "_queue", return_value=full), self.assertLogs("quorate.django"):
            assert (status_after(60, result), result.attempts, refusals) == ("SUCCESSFUL", 1, [])

    def test_a_missing_function_has_ten_minutes_to_be_deployed(self):
        for seconds, status in (30, "SUCCESSFUL"), (600, "FAILED"):
            result = repeat.enqueue("a", 1)
            with patch.dict(globals()), self.assertLogs("quorate.django"):
                del globals()["repeat"]
                status_after(seconds, result)
            assert status_after(10, result) == status
        assert result.errors[0].exception_class is ImportError

    def test_a_task_fails_when_its_attempts_are_used_up(self):
        # The attempt ends without a result, as after a kill.
        def finish(backend, row, error=None):
            if error is None:
                raise OSError
            real_finish(backend, row, error)

        real_finish = TaskBackend._finish
        with patch.object(TaskBackend, "_finish", finish), self.assertLogs("quorate.consume") as logs:
            assert status_after(600, result := repeat.enqueue("a", 1)) == "FAILED"
        assert result.attempts == 5
        assert "has failed attempt 1, and" in logs.output[0]

    def test_a_base_exception_fails_the_task_once(self):
        names = "GeneratorExit", "KeyboardInterrupt", "SystemExit", "BaseException"
        for path in "asyncio.CancelledError", *(f"builtins.{name}" for name in names):
            for task, options in product((end, end_async), ({}, {"time_limit_s": 60})):
                with self.subTest(path, task=task.name, **options), self.assertLogs("quorate.django"):
                    result = task.enqueue(path)
                    with TaskBackend("default", {"OPTIONS": options}).worker():
                        client.drain(600)
                    result.refresh()
                    assert (result.attempts, result.errors[0].exception_class) == (1, import_string(path))

    def test_a_task_that_its_worker_cancels_runs_again(self):
        assert status_after(60, result := lose_item_once.enqueue()) == "SUCCESSFUL"
        assert (result.attempts, result.errors) == (2, [])

    def test_a_task_runs_once_through_an_outage_that_outlasts_its_time_limit(self):
        result, queue, finished = repeat.enqueue("a", 1), tasks_of("default", "default"), Mock()
        errors = iter([NoLeader, OutcomeUnknown, None] * 2)  # The start and the outcome each meet an outage.

        def in_outage(method, *args):
            if (error := next(errors, None)) is NoLeader:
                time.sleep(0.6)
                raise error("away")
            returned = method(*args)
            if error:
                raise error("the response is lost")
            return returned

        troubled = Mock(due=queue.due, begin=partial(in_outage, queue.begin), save=partial(in_outage, queue.save))

        tasks.signals.task_finished.connect(receiver := lambda task_result, **_: finished(task_result.id))
        self.addCleanup(tasks.signals.task_finished.disconnect, receiver)
        with (
            patch.object(TaskBackend, "_queue", return_value=troubled),
            patch.object(TaskBackend, "_imported", frozenset([repeat.module_path])),
            patch("quorate.django.tasks._RECORD_S", 0),
            TaskBackend("default", {"OPTIONS": {"time_limit_s": 0.5}}).worker(),
        ):
            client.drain(60)
        result.refresh()
        assert (result.status, result.attempts) == ("SUCCESSFUL", 1)
        finished.assert_called_once_with(result.id)

    def test_a_task_that_an_outage_has_made_fail_runs_again_while_it_has_attempts(self):
        with patch.object(TaskBackend, "_outage", return_value=NoLeader("away")), self.assertLogs("quorate.consume"):
            assert (status_after(600, result := meet_outages.enqueue(1)), result.attempts) == ("SUCCESSFUL", 2)
            assert (status_after(600, result := meet_outages.enqueue(9)), result.attempts) == ("FAILED", 5)
        assert "could not pay" in result.errors[0].traceback

    def test_a_task_that_cannot_reach_something_else_fails_once_while_its_own_cluster_answers(self):
        with patch("quorate.django.tasks._PROMPT_S", 60):  # A busy machine is not an outage.
            assert (status_after(600, result := meet_outages.enqueue(1)), result.attempts) == ("FAILED", 1)

    def assert_runs_again_after_its_time_limit_in_an_outage(self, result):
        queue = tasks_of("default", "default")
        outages = [False, True]  # The outage lasts for two requests.

        def find(task_id):
            if released.is_set():
                if not outages.pop():
                    released.clear()
                raise NoLeader("away")
            return queue.find(task_id)

        with (
            patch.object(
                TaskBackend, "_queue", return_value=Mock(due=queue.due, begin=queue.begin, find=find, save=queue.save)
            ),
            self.assertLogs("quorate.consume"),
            TaskBackend("default", {"OPTIONS": {"time_limit_s": 0.5}}).worker(),
        ):
            client.drain(60)
        result.refresh()
        assert (result.status, result.attempts) == ("SUCCESSFUL", 2)

    def test_a_task_that_reaches_its_time_limit_in_an_outage_runs_again(self):
        self.assert_runs_again_after_its_time_limit_in_an_outage(hang_once.enqueue())

    def test_it_also_runs_again_if_a_busy_machine_wakes_the_timer_late(self):
        with late_timer():
            self.assert_runs_again_after_its_time_limit_in_an_outage(hang_once.enqueue())

    def test_it_also_runs_again_if_it_catches_its_cancellation(self):
        for raises in False, True:
            self.assert_runs_again_after_its_time_limit_in_an_outage(result := catch_cancellation.enqueue(raises))
            assert result.return_value == "whole"

    def test_a_task_that_catches_its_cancellation_still_fails_at_its_time_limit(self):
        self.addCleanup(released.clear)
        for raises in False, True:
            result = catch_cancellation.enqueue(raises)
            with late_timer(), TaskBackend("default", {"OPTIONS": {"time_limit_s": 0.05}}).worker():
                client.drain()
            result.refresh()
            assert (result.status, result.attempts, result.errors[0].exception_class) == ("FAILED", 1, TimeoutError)

    def test_a_subclass_keeps_its_task_class(self):
        class Backend(TaskBackend):
            task_class = type("Own", (type(repeat),), {})

        assert Backend("default", {}).task_class is Backend.task_class

    def test_an_id_has_at_most_64_characters(self):
        names = ["q" * 39, "q" * 99 + "a", "q" * 99 + "b"]
        backend = {"BACKEND": "quorate.django.tasks.TaskBackend", "QUEUES": ["default", *names]}
        with override_settings(TASKS={"default": backend}):
            for name in names:
                result = repeat.using(queue_name=name).enqueue(name, 1)
                with tasks.default_task_backend.worker(name):
                    client.drain()
                found = repeat.get_result(result.id)
                assert (len(found.id), found.id, found.return_value) == (64, result.id, name)

    def test_the_test_client_starts_no_worker(self):
        task_id = self.client.get("/announce/hello").text
        client.drain()
        assert self.client.get(f"/result/{task_id}").text == "READY 0"
