"""A schedule with a name, whose item may be a function of the due time."""

import asyncio
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from random import Random

import pytest

from quorate import Queue, Replicated, consume, delete_instance, query, schedule
from quorate.memory import client_of, memory_of
from quorate.replicated.calls.links import decoded
from quorate.replicated.workers.cron import Cron
from quorate.replicated.workers.schedule_loops import ClusterSchedule, Siblings
from quorate.replicated.workers.timetable import Timetable
from quorate.testing import MemoryClient
from storage.kv.messages.commit_protocol import Fetched
from storage.kv.messages.protocol import encode
from tests.support.pages import blocks
from tests.unit.quorate.replicated.workers.times import AT_3, AT_4, DAY, HOUR, NOON, set_clock


@dataclass
class Task:
    number: int

    def __call__(self, _due):
        raise AssertionError


class Books(Replicated, name="books"):
    due: Queue[str]
    times: Queue[datetime]
    tasks: Queue[Task]

    @query
    def items(self, queue: str = "due") -> list:
        return list(getattr(self, queue))


@pytest.fixture
def client():
    with MemoryClient() as client:
        set_clock(client, NOON)
        yield client


@pytest.fixture
def books(client):
    return Books.on(client)


def day_and_hour(due):
    return f"{due:%d %H}"


def named(books, item=day_and_hour, **options):
    return schedule(books.due, item, **{"cron": AT_3, "name": "sales", **options})


def timetable(books, item=day_and_hour, cron=AT_3, **options):
    return Timetable(books.due.prefix, books.due.codec, item, Cron(cron, "UTC"), **options)


def test_the_manuals_invoices_go_by_their_zone(client):
    page, months = {"__name__": __name__}, []
    exec(blocks("docs/applications/schedules.md#Run a job every day")[1].text, page)
    with consume(page["Billing"].on(client).months, months.append):
        with page["invoices"](client):
            client.drain(62 * DAY)
        client.drain(100 * DAY)
        with page["invoices"](client):
            client.drain()
    assert months == ["2030-01", "2030-02", "2030-05"]


@pytest.mark.parametrize(
    ("start", "due"),
    [("2030-03-30T12:00Z", "2030-03-31T03:00:00+02:00"), ("2030-10-26T12:00Z", "2030-10-27T02:30:00+02:00")],
)
def test_the_due_time_can_be_the_item_when_summer_time_changes(client, books, start, due):
    set_clock(client, int(datetime.fromisoformat(start).timestamp()))
    with schedule(books.times, lambda due: due, name="times", cron="30 2 * * *", tz="Europe/Berlin"):
        client.drain(DAY)
    assert [one.isoformat() for one in books.items("times")] == [due]


def test_a_release_may_change_the_item_and_the_period(client, books):
    for item, cron, hours in ("fixed", AT_3, 15.5), (day_and_hour, AT_4, 25), (day_and_hour, "@hourly", 2):
        with named(books, item, cron=cron):
            client.drain(hours * HOUR)
    assert books.items() == ["fixed", "03 04", "03 05", "03 06"]


def test_names_tell_schedules_apart_from_each_other_and_from_items(client, books):
    with named(books, "sales"), named(books, "sales", name='"sales"'), named(books, "sales", name=None):
        client.drain(DAY)
    assert books.items() == ["sales"] * 3


def test_the_keys_of_a_name_are_a_stored_format(books):
    one, folder = timetable(books, name="sales"), "replicated/books/default/~schedule/due/"
    assert one.state_keys == [folder + sha256(b"0 3 * * * UTC\nname sales").hexdigest()[:32]]
    assert one.last_run_keys == [folder + sha256(b"name sales").hexdigest()[:32] + ".last"]


def test_an_item_that_can_be_called_is_still_an_item(client, books):
    with schedule(books.tasks, Task(1), cron=AT_3), schedule(books.tasks, Task(2), cron=AT_3, name="two"):
        client.drain(DAY)
    assert books.items("tasks") == [Task(1), Task(2)]


def test_a_client_runs_only_one_schedule_with_a_name(client, books):
    with named(books, former_item="old"), named(Books.on(client, "other")):
        with pytest.raises(ValueError, match=r"'sales' of .* already runs one with that name"):
            named(books, cron=AT_4).start()
        with pytest.raises(ValueError, match="already runs one with the same former_item"):
            named(books, name="stock", former_item="old").start()
        client.drain(DAY)
    with named(books):
        client.drain(DAY)
    assert books.items() == ["02 03", "03 03"]


def test_two_programs_with_one_name_share_its_periods_and_say_so(client, books, caplog):
    with client_of(memory_of(client)) as other, named(books), named(Books.on(other), cron=AT_4):
        client.drain(2 * DAY)
    assert books.items() == ["02 03", "03 03"]
    assert "give each schedule its own name" in caplog.text


@pytest.mark.parametrize(
    ("broken", "text"),
    [(lambda _: 1 / 0, "ZeroDivisionError"), (lambda due: due.day, "cannot store"), (lambda _: "x" * 70_000, "64 KiB")],
)
def test_a_time_stays_due_until_the_function_is_corrected(client, books, caplog, broken, text):
    with named(books, broken), named(books, name="healthy", cron=AT_4):
        client.drain(DAY)
    assert books.items() == ["02 04"]
    assert "has appended nothing for 2030-01-02 03:00:00+00:00" in caplog.text
    assert text in caplog.text
    with named(books):
        assert books.items() == ["02 04", "02 03"]


def test_a_failing_function_is_tried_after_growing_pauses_and_at_the_next_due_time(client, books):
    calls = []

    def fail(due):
        calls.append((due.hour, memory_of(client).store.wall_ms // 1000 - int(due.timestamp())))
        return str(1 / (due.hour - 13))

    with named(books, fail, cron="@hourly"):
        client.drain(2 * HOUR)
    assert calls == [
        *((13, 2**tries - 1) for tries in range(11)),
        (13, 1623),
        (13, 2223),
        (13, 2823),
        (13, 3423),
        (14, 0),
    ]
    assert books.items() == ["1.0"]


async def test_a_process_of_a_cluster_leaves_a_time_to_one_whose_function_works(client, books, caplog):
    async with client.async_client() as other:
        broken, working = (
            ClusterSchedule(other, Books.on(other).due, timetable(books, item, name="sales"), Siblings())
            for item in (lambda _: 1 / 0, day_and_hour)
        )
        for _ in range(2):
            await broken._catch_up()
            await working._catch_up()
            client.advance(DAY)
        assert await Books.on(other).items.aio() == ["02 03"]
    assert caplog.text.count("has appended nothing") == 1


async def later(_due):
    return ""


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ({"name": None}, "function needs a name"),
        ({"name": ""}, "must not be empty"),
        ({"name": 3}, "must be a str"),
        ({"item": later}, "cannot be a coroutine"),
        ({"item": lambda: ""}, "due time alone"),
        ({"item": 3}, "cannot store"),
        ({"item": "sales", "name": None, "former_item": "old"}, "has none"),
        *(({"former_item": item}, "former_item must be the fixed item") for item in (3, None, day_and_hour)),
    ],
)
def test_bad_arguments_are_refused_at_once(books, wrong, text):
    with pytest.raises((TypeError, ValueError), match=text):
        named(books, **wrong)


RELEASES = {"item": "old"}, {"name": "sales", "former_item": "old"}, {"name": "sales"}


@pytest.mark.parametrize("seed", range(10))
def test_naming_a_schedule_appends_at_the_same_times_as_leaving_it_alone(client, seed):
    """Neighbouring releases race, take turns and have outages, and some of them also move the job."""
    rng, store, now_s, release = Random(seed), memory_of(client).store, NOON, 0
    renamed, unchanged = Books.on(client, "renamed"), Books.on(client, "unchanged")

    def race(timetables):
        while commits := [
            commit for one in timetables if (commit := one.plan(decoded(store.read(encode(one.fetch)), Fetched), now_s))
        ]:
            for commit in commits:
                store.apply(encode(commit))

    for _ in range(20):
        before, release = release, rng.choice([one for one in range(3) if abs(one - release) <= 1])
        running = rng.sample([before, release], 2) if rng.random() < 0.5 else [release]
        cron = rng.choice([AT_3, AT_3, AT_4])
        timetables = [timetable(renamed, cron=cron, **RELEASES[one]) for one in running]
        timetables.append(timetable(unchanged, "old", cron))
        for _ in range(rng.choice([1, 2, 6])):
            race(timetables)
            assert len(renamed.items()) == len(unchanged.items())
            now_s += rng.choice([1, 5, 11]) * HOUR
        now_s += rng.choice([0, 0, 2 * DAY])
    assert len(renamed.items()) > 10


def test_both_schedules_of_an_item_can_get_names(client, books):
    for release in (0, 1, 0, 1, 2):
        with ExitStack() as stack:
            for cron in AT_3, AT_4:
                options = RELEASES[release] | {"name": cron if release else None}
                stack.enter_context(named(books, cron=cron, **options))
            client.drain(DAY)
    assert books.items() == ["old", "old", "03 03", "03 04", "old", "old", "05 03", "05 04", "06 03", "06 04"]


async def test_a_job_of_the_old_release_that_deletes_its_instance_is_not_appended_again(client, books):
    async with client.async_client() as other:
        shared = Books.on(other)
        old, new = (ClusterSchedule(other, shared.due, timetable(books, **one), Siblings()) for one in RELEASES[:2])
        await asyncio.gather(old._catch_up(), new._catch_up())
        client.advance(DAY)
        await old._catch_up()
        assert await shared.items.aio() == ["old"]
        await delete_instance.aio(shared)
        await new._catch_up()
        assert await shared.items.aio() == []
