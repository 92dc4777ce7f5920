"""`schedule` appends once for each due time."""

import asyncio
import queue
from contextlib import ExitStack
from dataclasses import field, make_dataclass
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from quorate import Queue, Replicated, consume, delete_instance, query, schedule
from quorate.memory import memory_of
from quorate.replicated.calls.links import decoded
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.workers.cron import Cron
from quorate.replicated.workers.schedule_loops import ClusterSchedule, Siblings
from quorate.replicated.workers.timetable import Timetable
from quorate.testing import MemoryClient
from storage.kv.messages.commit_protocol import Fetched
from storage.kv.messages.protocol import encode
from tests.support.pages import blocks
from tests.unit.quorate.replicated.workers.times import AT_3, AT_4, DAY, HOUR, NOON, set_clock


class Reports(Replicated, name="reports"):
    due: Queue[str]

    @query
    def count(self) -> int:
        return len(self.due)


@pytest.fixture
def client():
    with MemoryClient() as client:
        set_clock(client, NOON)
        yield client


@pytest.fixture
def reports(client):
    return Reports.on(client)


def nightly(reports, item="sales", **options):
    return schedule(reports.due, item, **{"cron": "0 0 * * *", **options})


def timetable(kind=str, item="sales", **options):
    codec = ValueCodec(kind, "due")
    return Timetable("replicated/reports/default/due/", codec, item, Cron("@daily", "UTC"), **options)


def test_the_manuals_nightly_report():
    page = {"__name__": __name__}
    exec(blocks("docs/applications/schedules.md#Run a job every day")[0].text, page)
    with MemoryClient() as client:
        made = []
        page["start"](client, made.append)
        client.drain(30.5 * DAY)
        assert len(made) in (30, 31)  # The clock begins at the real time of day.


async def test_copies_append_once_and_failed_jobs_end_nothing(client):
    times = []

    async def fail(_):
        times.append(memory_of(client).store.wall_ms // 1000)
        raise ValueError

    async with client.async_client() as other:
        reports = Reports.on(other)
        async with nightly(reports), nightly(reports, cron="@daily"), consume(reports.due, fail, attempts=1):
            await client.drain_aio(3 * DAY)
    await asyncio.to_thread(client.drain, DAY)
    assert times == [NOON + days * DAY for days in (0.5, 1.5, 2.5)]
    assert Reports.on(client).count() == 0


def test_one_item_makes_up_for_an_outage_unless_the_schedule_has_changed(client, reports):
    nightly(reports).start().stop()
    client.drain(900 * DAY)
    with ExitStack() as stack:
        for change in ({"item": "stock"}, {"cron": "1 0 * * *"}, {"tz": "Asia/Tokyo"}):
            stack.enter_context(nightly(reports, **change))
        assert reports.count() == 0
    with nightly(reports), nightly(reports):
        assert reports.count() == 1
    assert int(client.kv.get(timetable().state_keys[0]).value) == NOON + 899.5 * DAY


@pytest.mark.parametrize(("late_s", "made_up"), [(0, 1), (3600, 1), (3601, 0)])
def test_a_missed_run_is_made_up_only_within_the_limit(client, reports, caplog, late_s, made_up):
    """The latest due time counts, and a limit that is added later applies to the same schedule."""
    nightly(reports).start().stop()
    client.drain(5.5 * DAY + late_s)
    with nightly(reports, max_late_s=3600), nightly(reports, max_late_s=3600), nightly(reports):
        assert reports.count() == made_up
        assert caplog.text.count("skips the run of 2030-01-07 00:00:00 UTC, because it is 3,601 s late") == 1 - made_up
        client.drain(DAY)
        assert reports.count() == made_up + 1


def test_the_lowest_limit_skips_no_punctual_run(client, reports):
    with nightly(reports, max_late_s=1):
        client.drain(3 * DAY)
        assert reports.count() == 3


async def test_one_process_of_a_cluster_reports_a_skipped_run(client, caplog):
    async with client.async_client() as other:
        reports = Reports.on(other)
        copies = [ClusterSchedule(other, reports.due, timetable(max_late_s=60), Siblings()) for _ in range(2)]
        for step_s, count in ((0, 0), (DAY, 0), (DAY / 2 + 60, 1)):
            client.advance(step_s)
            await asyncio.gather(*(one._catch_up() for one in copies))
            assert await reports.count.aio() == count
    assert caplog.text.count("skips the run of") == 1


@pytest.mark.parametrize(
    ("weekdays", "days"),
    [
        *((one, "Sat Sun") for one in ("SAT-SUN", "sat-sun", "6-0", "6-7", "SAT-0")),
        *((one, "Mon Tue Wed Thu Fri Sat Sun") for one in ("MON-SUN", "1-0", "SUN-SAT", "WED-TUE")),
        *((one, "Sun") for one in ("SUN-SUN", "7-0", "7-1/2")),
        ("FRI-MON", "Mon Fri Sat Sun"),
        ("MON-SUN/2", "Mon Wed Fri Sun"),
        ("SAT-TUE/2", "Mon Sat"),
        ("WED,SAT-SUN", "Wed Sat Sun"),
    ],
)
@pytest.mark.parametrize("start", ["0 8 * *", "30 0 8 * *"])
def test_a_range_of_weekdays_may_reach_or_pass_sunday(start, weekdays, days):
    times, found = Cron(f"{start} {weekdays}", "UTC"), []
    due_s = monday = int(datetime.fromisoformat("2030-01-07T00:00Z").timestamp())
    while (due_s := times.next_after(due_s)) < monday + 7 * DAY:
        found.append(f"{datetime.fromtimestamp(due_s, UTC):%a}")
    assert found == days.split()


@pytest.mark.parametrize("is_deleted", [False, True])
def test_one_of_two_racing_commits_wins(client, reports, is_deleted):
    rivals = timetable(), timetable()
    for now_s in (NOON, NOON + DAY):
        if is_deleted:
            delete_instance(reports)
        fetched = decoded(client.read(encode(rivals[0].fetch)), Fetched)
        for rival in rivals:
            client.propose(encode(rival.plan(fetched, now_s)))
    assert reports.count() == 1


@pytest.mark.parametrize(("off_days", "extra", "then"), [(-400, 0, 3), (-1, 0, 3), (1, 1, 2), (400, 1, 3)])
def test_it_goes_on_after_a_lone_servers_clock_was_wrong(client, reports, off_days, extra, then):
    with nightly(reports):
        set_clock(client, NOON + off_days * DAY)
        assert reports.count() == extra
        set_clock(client, NOON)
        client.drain(3 * DAY)
        assert reports.count() == extra + then


async def test_a_job_that_deletes_its_instance_is_not_appended_again_by_a_late_process(client):
    async with client.async_client() as other:
        reports = Reports.on(other)
        early, late = (ClusterSchedule(other, reports.due, timetable(), Siblings()) for _ in range(2))
        await asyncio.gather(early._catch_up(), late._catch_up())
        for _ in range(2):
            client.advance(DAY)
            await early._catch_up()
            assert await reports.count.aio() == 1
            await delete_instance.aio(reports)
            await late._catch_up()
            assert await reports.count.aio() == 0


def test_closing_the_client_ends_it(client, reports):
    nightly(reports).start()
    client.close()
    with client:
        client.drain(DAY)
        assert reports.count() == 0


def test_an_object_in_memory_follows_the_real_clock():
    reports, made = Reports.in_memory(), queue.Queue()
    with consume(reports.due, made.put), nightly(reports, cron="* * * * * *"):
        assert made.get(timeout=60) == "sales"


@pytest.mark.slow_after(4)
@pytest.mark.parametrize("tz", ["Europe/Berlin", "America/New_York", "America/Santiago", "Australia/Lord_Howe"])
@pytest.mark.parametrize("cron", ["15 2 * * *", "45 1 * * *", "@daily", "30 23 * * *", "20 15 2 * * *"])
def test_summer_time_neither_doubles_nor_drops_a_day(cron, tz):
    times, days = Cron(cron, tz), []
    due_s = times.next_after(NOON)
    for _ in range(365):
        following = times.next_after(due_s)
        assert times.next_after(due_s + 3000) == times.next_after(following - 1) == following
        days.append(datetime.fromtimestamp(due_s := following, ZoneInfo(tz)).toordinal())
    assert days == [*range(days[0], days[0] + 365)]


def test_a_frequent_job_runs_through_the_repeated_hour():
    times, start = (
        Cron("15 * * * * *", "Europe/London"),
        int(datetime.fromisoformat("2025-10-26T00:00:15Z").timestamp()),
    )
    assert all(times.next_after(time_s) == time_s + 60 for time_s in range(start, start + 3 * 3600, 60))


@pytest.mark.parametrize(
    "make",
    [
        lambda fields: make_dataclass("Job", fields),
        lambda fields: msgspec.defstruct("Job", fields, array_like=True),
        lambda fields: pydantic.create_model("Job", **{name: (*rest, ...)[:2] for name, *rest in fields}),
    ],
)
def test_a_new_default_and_the_order_of_a_set_keep_the_schedule(make):
    old, new = make([("shops", set[int])]), make([("shops", set[int]), ("days", int, 7)])
    one, other = set(range(0, 9, 8)), set(range(8, -1, -8))
    assert [*one] != [*other]
    key = timetable(old, old(shops=one)).state_keys[0]
    assert timetable(new, new(shops=other)).state_keys[0] == key
    assert timetable(new, new(shops=one, days=8)).state_keys[0] != key


def test_the_key_is_a_stored_format():
    job = make_dataclass(
        "Job", [("z", list[int]), ("a", dict[str, float]), ("more", list, field(default_factory=list))]
    )
    digest = sha256(b'0 0 * * * UTC\n{"a":{"x":2.0,"y":1.0},"z":[2,1]}').hexdigest()[:32]
    assert (
        timetable(job, job([2, 1], {"y": 1, "x": 2})).state_keys[0]
        == f"replicated/reports/default/~schedule/due/{digest}"
    )


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ({"cron": "@reboot"}, "number of fields"),
        ({"cron": "0 24 * * *"}, "bad hour"),
        ({"cron": "0 0 30 2 *"}, "bad day"),
        ({"cron": "0 0 */31 * 1#2"}, "never due"),
        ({"cron": 3}, "must be a str"),
        ({"cron": ""}, "number of fields"),
        *(({"cron": f"0 0 * * {days}"}, "bad day-of-week") for days in ("SAT-SUN/0", "8-1", "SAT-SON")),
        *(({"max_late_s": limit}, "at least 1") for limit in (0, 0.5, -1, float("nan"))),
        *(({"max_late_s": limit}, "number of seconds") for limit in ("1h", True)),
        ({"max_late_s": timedelta(hours=1)}, "total_seconds"),
        *(({"tz": tz}, "name of a time zone") for tz in ("Berlin", "Europe", "", "localtime", None)),
        ({"item": 3}, "cannot store"),
        ({"item": "x" * 70_000}, "64 KiB"),
    ],
)
def test_bad_arguments_are_refused_at_once(reports, wrong, text):
    with pytest.raises((TypeError, ValueError), match=text):
        nightly(reports, **wrong)


def due_times(client, reports, *phases):
    """The hours after NOON at which items are appended. A phase has its last hour, and the crons of its processes."""
    store, appended, hour = memory_of(client).store, [], 0
    for last_hour, *crons in phases:
        timetables = [Timetable(reports.due.prefix, reports.due.codec, "sales", Cron(one, "UTC")) for one in crons]
        while (hour := hour + 1) <= last_hour:
            for one in timetables:
                while commit := one.plan(decoded(store.read(encode(one.fetch)), Fetched), NOON + hour * HOUR):
                    store.apply(encode(commit))
                    appended += [hour] * len(commit.appends)
        hour = last_hour
    return appended


ON_WEDNESDAYS = "0 10 * * WED"
"""NOON is on a Tuesday."""


@pytest.mark.parametrize(
    ("phases", "hours"),
    [
        ([(24, AT_3), (48, AT_4), (72, AT_3)], [15, 40, 63]),
        ([(24, AT_3), (72, AT_4, AT_3), (96, AT_4)], [15, 39, 63, 88]),
        ([(39, AT_4), (72, AT_3)], [16, 40, 63]),
        ([(15, AT_3), (48, AT_4)], [15, 40]),
        ([(24, AT_3), (27, "@hourly")], [15, 26, 27]),
        ([(8, "@hourly"), (48, AT_3)], [*range(2, 9), 15, 39]),
        ([(24, AT_3), (100,), (120, AT_4)], [15, 101, 112]),
        ([(100, "0 3 2 1 *"), (120, AT_4)], [15, 112]),
        ([(23, AT_3), (200, ON_WEDNESDAYS)], [15, 190]),
        ([(39, "0 6 * * *"), (72, AT_3)], [18, 63]),
        ([(16, AT_3), (95, ON_WEDNESDAYS), (120, AT_3)], [15, 22, 111]),
        ([(16, AT_3), (95, ON_WEDNESDAYS), (97, AT_3), (114,), (120, AT_3)], [15, 22, 115]),
        ([(100, "0 3 2 1 *"), (105, AT_4), (114,), (120, AT_4)], [15, 115]),
    ],
    ids=[
        "rolled back",
        "both releases",
        "to a past hour",
        "just after a run",
        "faster",
        "slower",
        "after an outage",
        "yearly to daily",
        "daily to weekly, after the new time",
        "to an earlier hour, between the two",
        "weekly back to daily",
        "an outage after a rollback",
        "an outage before the first run at the new time",
    ],
)
def test_a_moved_job_runs_once_in_each_period(client, reports, phases, hours):
    assert due_times(client, reports, *phases) == hours


@pytest.mark.parametrize("crons", [(AT_3, "0 18 * * *"), ("0 18 * * *", AT_3)])
def test_a_second_schedule_of_an_item_appends_nothing_at_its_deploy(client, reports, crons):
    with nightly(reports, cron=AT_3):
        set_clock(client, NOON + 32 * HOUR)
        assert reports.count() == 1
    with nightly(reports, cron=crons[0]), nightly(reports, cron=crons[1]):
        assert reports.count() == 1
        for hour in range(33, 57):
            set_clock(client, NOON + hour * HOUR)
        assert reports.count() == 3


@pytest.mark.parametrize(("first", "second", "count"), [("0 3 * * MON-FRI", "0 5 * * SAT,SUN", 14), (AT_3, AT_4, 28)])
def test_schedules_of_one_process_each_append_their_item(client, reports, first, second, count):
    with nightly(reports, cron=first), nightly(reports, cron=second):
        for hour in range(1, 14 * 24 + 1):
            set_clock(client, NOON + hour * HOUR)
    assert reports.count() == count


def test_a_rollback_whose_first_commit_fails_appends_nothing_for_an_earlier_time(client, reports):
    """The schedule for 03:00 comes back at 03:30, after the one for 04:00 has run on the day before."""
    assert due_times(client, reports, (24, AT_3), (48, AT_4)) == [15, 40]
    store, now_s = memory_of(client).store, NOON + 63 * HOUR + HOUR // 2
    rolled_back = Timetable(reports.due.prefix, reports.due.codec, "sales", Cron(AT_3, "UTC"))

    def plan():
        return rolled_back.plan(decoded(store.read(encode(rolled_back.fetch)), Fetched), now_s)

    lost, repeated = plan(), plan()
    assert (lost.appends, repeated.appends) == ([], [])
    store.apply(encode(repeated))
    assert plan() is None


def test_a_release_may_move_both_schedules_of_an_item(client, reports):
    """It comes on a Friday, between the old time and the new one. Saturday's run is not of Friday's period."""
    for hour, first, last, count in (3, 1, 63, 3), (4, 64, 6 * 24, 6):
        with nightly(reports, cron=f"0 {hour} * * MON-FRI"), nightly(reports, cron=f"0 {hour} * * SAT,SUN"):
            for passed in range(first, last + 1):
                set_clock(client, NOON + passed * HOUR)
            assert reports.count() == count
