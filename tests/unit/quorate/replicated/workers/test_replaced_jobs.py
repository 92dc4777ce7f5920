"""Replacing a job hides none of its failures, and cancelling the replacement does not bring the job back."""

import pytest

from quorate import Queue, Replicated, Retry, SyncClient, Table, command, consume, run_command, schedule
from quorate.memory import memory_of
from quorate.testing import MemoryClient, count_requests
from storage.kv.state.claims import ItemName
from tests.support.claims import end, take
from tests.support.keyed_jobs import Pages, job_keys
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def pages(client):
    return Pages.on(client)


class Parcels(Replicated, name="parcels"):
    polls: Queue[str]

    @command
    def track(self, parcel: str) -> None:
        self.polls.append(parcel, key=parcel)

    @command
    def stop_tracking(self, parcel: str) -> None:
        self.polls.append(parcel, key=parcel)
        self.polls.cancel(parcel)


def start_polling(client, has_arrived) -> consume:
    def poll(parcel: str) -> None:
        if not has_arrived(parcel):
            raise Retry(delay_s=60)

    return consume(Parcels.on(client).polls, poll).start()


class Wiki(Replicated, name="wiki"):
    rebuilds: Queue[str]
    latest: Table[str, float]

    @command
    def edited(self, page: str, now: float) -> None:
        latest = self.latest.setdefault(page, now + 60)
        self.rebuilds.append(page, key=page, delay_s=min(5, latest - now))

    @command
    def begin_rebuild(self, page: str) -> None:
        self.latest.pop(page, None)


@pytest.mark.parametrize("minutes", [1, 5])
def test_a_failing_schedule_is_dead_lettered_in_the_usual_time(client, pages, minutes):
    pages.add("sync")
    with schedule(pages.jobs, "sync", cron=f"*/{minutes} * * * *", key="sync"), consume(pages.jobs, int):
        client.drain(8 * 60)
        assert pages.failed() == []
        client.drain(17 * 60)
    assert (pages.failed()[0].attempts, pages.failed()[0].error[:10]) == (10, "ValueError")


def test_a_burst_of_appends_runs_at_once_and_uses_up_one_attempt(client, pages, caplog):
    with consume(pages.jobs, int, attempts=2):
        for _ in range(20):
            pages.add("a")
            client.drain()
    assert (pages.failed(), caplog.text.count("attempt 1 of 2")) == ([], 20)
    assert caplog.text.count("unless it is cancelled or gives way") == 20


@pytest.mark.parametrize("how", ["done", "commit", "set_aside"])
def test_a_job_that_gives_way_passes_on_its_failures_until_a_job_ends(client, pages, how):
    pages.add("a")
    failures = []
    for ending in ("retry", "retry", "give_back", how, "done"):
        claim, _ = take(client)
        failures.append(ItemName.of_claim(claim).failures)
        pages.add("a")
        assert take(client) == ("", "")
        end(client, claim, ending)
    assert failures == [0, 1, 2, 2, 0]


@pytest.mark.parametrize(("delay_s", "is_deleted", "failures"), [(600, False, 1), (86_400, False, 0), (0, True, 0)])
def test_attempts_start_again_after_a_long_delay_or_a_delete_by_hand(client, pages, delay_s, is_deleted, failures):
    pages.add("a 1")
    end(client, take(client)[0], "retry")
    if is_deleted:
        client.kv.delete(job_keys(client)[0])
    pages.add("a 2", delay_s=delay_s)
    client.advance(delay_s)
    claim, job = take(client)
    assert (job, ItemName.of_claim(claim).failures) == ("a 2", failures)


def test_a_failing_job_that_first_appends_itself_for_tomorrow_is_dead_lettered(client, pages):
    pages.add("a")
    with consume(pages.jobs, lambda job: pages.add(job, delay_s=86_400) or int(job), attempts=3):
        client.drain(2.5 * 86_400)
    assert [failed.attempts for failed in pages.failed()] == [3]


@pytest.mark.parametrize("appends_at", [0, 1, 2, None])
def test_occasional_errors_of_a_polling_job_add_up_only_until_it_is_replaced(client, pages, appends_at):
    polls = []

    def poll(job):
        polls.append(job)
        if len(polls) % 3 == appends_at:
            pages.add(job, delay_s=60)
        raise Retry(delay_s=60) if len(polls) % 3 else ValueError

    pages.add("a")
    with consume(pages.jobs, poll, attempts=3):
        client.drain(1_200)
    assert len(polls) >= 9
    assert len(pages.failed()) == (appends_at is None)


def test_a_crash_counts_although_the_job_is_replaced(client, pages, caplog):
    pages.add("a 1")
    take(client, 1_000)
    pages.add("a 2")
    client.advance(1)
    with consume(pages.jobs, (handled := []).append):
        client.drain(2)
    assert "failed attempt 1 of 10" in caplog.text
    assert (handled, job_keys(client)) == (["a 2"], [])


@pytest.mark.parametrize("how", ["retry", "give_back", "lost"])
@pytest.mark.parametrize("newer", ["ready", "delayed", "blocked", "same commit", "before the upgrade"])
def test_no_job_returns_after_cancel_has_returned_true(client, pages, newer, how):
    memory = memory_of(client)
    memory.store.at_cluster_level(8 if newer == "before the upgrade" else 9)
    pages.add("a 1")
    claim, _ = take(client, 1_000)
    if newer == "same commit":
        assert run_command(pages, lambda state: state.add("a 2") or state.cancel("a"))
    else:
        pages.add("a 2", delay_s=5 * (newer == "delayed"))
        if newer == "blocked":
            take(client)
        memory.store.at_cluster_level(9)
        assert pages.cancel("a")
    if how == "lost":
        client.advance(1)
    else:
        end(client, claim, how, 500)
    assert job_keys(client) == []


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0, 600])
def test_a_loop_of_cancel_fetches_ahead(quorate_servers, delay_s):
    keys = [f"order-{number}" for number in range(500)]
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        pages = Pages.on(client)
        pages.add(*keys[:450], delay_s=delay_s)
        with count_requests() as cost:
            said = run_command(pages, lambda state, keys: [state.jobs.cancel(key) for key in keys], keys)
        assert (said, job_keys(client)) == ([True] * 450 + [False] * 50, [])
        assert cost.requests <= 8


@pytest.mark.parametrize("is_during_poll", [False, True])
def test_a_cancelled_replacement_stops_the_polling(client, is_during_poll):
    parcels, polls = Parcels.on(client), []

    def has_arrived(parcel):
        polls.append(parcel)
        if is_during_poll and len(polls) == 3:
            parcels.stop_tracking(parcel)

    parcels.track("7")
    start_polling(client, has_arrived)
    client.drain(150)
    if not is_during_poll:
        parcels.stop_tracking("7")
    client.drain(3_600)
    assert polls == ["7"] * 3


def test_a_debounced_job_has_a_latest_time(client):
    wiki, rebuilt_at = Wiki.on(client), []

    def rebuild(page):
        wiki.begin_rebuild(page)
        rebuilt_at.append(now + 1)

    with consume(wiki.rebuilds, rebuild):
        for now in range(140):
            if now <= 130:
                wiki.edited("home", float(now))
            client.drain(1)
    assert rebuilt_at == [60, 120, 135]
