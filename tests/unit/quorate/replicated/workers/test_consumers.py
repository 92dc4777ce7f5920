"""`consume` handles each item, with one valid claim at a time, and a command exactly once."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from functools import partial
from queue import SimpleQueue
from typing import Any, Literal
from unittest.mock import AsyncMock, patch

import pytest

from quorate import (
    Client,
    Counter,
    FailedItem,
    LeaseLost,
    OutcomeUnknown,
    Queue,
    Replicated,
    SyncClient,
    Table,
    command,
    consume,
    query,
    run_command,
)
from quorate.replicated.calls import batch
from quorate.replicated.workers import claims, consumers, handlers, renewals, stops
from quorate.replicated.workers.jobs import ClaimedJob
from quorate.testing import MemoryClient, Servers
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.protocol import decode_command
from storage.kv.state.claims import state_prefix
from tests.support.pages import blocks
from tests.support.waiting import wait_until


class Work(Replicated, name="work"):
    jobs: Queue[int]
    total: Counter

    @command
    def add(self, *jobs: int, delay_s: float = 0) -> None:
        for job in jobs:
            self.jobs.append(job, delay_s=delay_s)

    @command
    def count(self, job: int, times: int = 1) -> None:
        self.total.add(job * times)
        if job < 0:
            raise ValueError(f"{job} is negative")

    @command
    def settle(self, item_id: str, *, again: bool) -> None:
        (self.jobs.resend if again else self.jobs.drop)(item_id)

    @query
    def state(self) -> tuple[list[int], int]:
        return list(self.jobs), self.total.value

    @query
    def failed(self) -> list[FailedItem[int]]:
        return list(self.jobs.failed())


class Ledger(Work, name="work"):
    order: Queue[int]
    rows: Table[int, int]

    @command
    def note(self, job: int) -> None:
        self.order.append(job)
        if job < 0:
            raise ValueError(f"{job} is negative")

    @command
    def look_and_note(self, job: int) -> None:
        for step in range(20 if job == 40 else -job % 4):  # Each needs a fetch, so later calls would finish first.
            len([*self.rows.range(100 * job + step, 100 * job + step + 1)])
        self.note(job)

    @query
    def noted(self) -> list[int]:
        return list(self.order)


@pytest.fixture
def all_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine makes no handler slow. A consumer takes 1, 1, 2, 4, 8 and then 16 items for a command."""
    monkeypatch.setattr(consumers, "_AHEAD_S", 1_000)
    for module in (consumers, handlers):
        monkeypatch.setattr(module, "HELD_S", 1_000)


@pytest.fixture
def client(quorate_servers: Servers) -> Iterator[SyncClient]:
    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        yield client


@pytest.fixture
def memory() -> Iterator[MemoryClient]:
    with MemoryClient() as client:
        yield client


def keys(client: SyncClient, instance: str, state: Any) -> list[str]:
    return [one.key for one in client.kv.list(state_prefix(f"replicated/work/{instance}/jobs/", state)).items]


async def until(condition: Any) -> None:
    await asyncio.to_thread(wait_until, "the consumers are done", condition)


@pytest.mark.parametrize("is_command", [False, True])
async def test_six_consumers_need_one_request_for_a_job_and_none_while_idle(
    quorate_servers: Servers, client: SyncClient, monkeypatch: pytest.MonkeyPatch, is_command: bool
) -> None:
    work, seen, requests = Work.on(client, f"six {is_command}"), list[int](), list[object]()
    work.add(*range(40))
    async with Client(*quorate_servers.addresses, timeout_s=30) as own:
        begin = own._begin

        def count(call: Any) -> None:
            requests.append(call.op)
            begin(call)

        monkeypatch.setattr(own, "_begin", count)
        shared = Work.on(own, f"six {is_command}")
        six = [consume(shared.jobs, shared.count if is_command else seen.append, ttl_s=60) for _ in range(6)]
        for one in six:
            await one.__aenter__()
        await until(lambda: work.state() == ([], 780) if is_command else sorted(seen) == [*range(40)])
        await until(lambda: requests.count("watch") >= 6)
        assert len(requests) - requests.count("watch") <= 40 + 6 + 1  # the first claims, and the session
        idle = len(requests)
        await asyncio.sleep(0.1)
        for one in six:
            await one.__aexit__()
        assert set(requests[idle:]) <= {"watch"}
        assert len(requests) - idle <= 6


def test_a_quick_handler_takes_items_ahead_and_lets_them_go_when_one_is_slow(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumers, "_AHEAD_S", 1_000)
    work, seen, held, release = Work.on(client, "ahead"), list[int](), list[int](), threading.Event()
    taken: list[int] = []
    accept = claims.Claims.accept

    def count(*arguments: Any) -> Any:
        taken.append(len(jobs := accept(*arguments)))
        return jobs

    def handle(job: int) -> None:
        seen.append(job)
        if job == 40:
            held.append(job)
            release.wait(30)

    monkeypatch.setattr(claims.Claims, "accept", count)
    work.add(*range(60))
    with consume(work.jobs, handle):
        wait_until("it holds only the slow item", lambda: held and len(keys(client, "ahead", "claimed")) == 1)
        assert work.state()[0] == [*range(41, 60)]
        release.set()
        wait_until("all are done", lambda: len(seen) == 60)
    assert seen == [*range(60)]
    assert max(taken) == consumers.TAKEN_MAX
    assert (work.state()[0], keys(client, "ahead", "claimed")) == ([], [])


def test_items_that_were_let_go_are_back_before_the_next_are_taken(client, monkeypatch):
    monkeypatch.setattr(consumers, "_AHEAD_S", 1_000)
    work, seen, letting_go = Work.on(client, "back-first"), [], threading.Event()
    exchange = claims.Claims.exchange

    async def give_back_slowly(self, jobs, *tokens):
        if any(job.state == "parked" for job in jobs):
            letting_go.set()
            await asyncio.sleep(0.2)
        return await exchange(self, jobs, *tokens)

    def handle(job):
        seen.append(job)
        if job == 3:
            letting_go.wait(30)

    monkeypatch.setattr(claims.Claims, "exchange", give_back_slowly)
    work.add(*range(12))
    with consume(work.jobs, handle):
        wait_until("all are done", lambda: len(seen) == 12)
    assert letting_go.is_set()
    assert seen == [*range(12)]


@pytest.mark.usefixtures("all_quick")
def test_quick_commands_share_commits_which_also_take_the_next_items(client: SyncClient) -> None:
    ledger = Ledger.on(client, "shared")
    ledger.add(*range(64))
    with patch.object(batch, "commit_of", wraps=batch.commit_of) as commits, consume(ledger.jobs, ledger.note):
        wait_until("all are done", lambda: len(ledger.noted()) == 64)
    assert (ledger.noted(), keys(client, "shared", "claimed")) == ([*range(64)], [])
    assert commits.call_count == len([1, 1, 2, 4, 8, 16, 16, 16])


@pytest.mark.usefixtures("all_quick")
def test_commands_that_share_a_commit_keep_the_order_of_their_items(client: SyncClient) -> None:
    ledger = Ledger.on(client, "ordered")
    ledger.add(*range(48))
    with consume(ledger.jobs, ledger.look_and_note):
        wait_until("all are done", lambda: len(ledger.noted()) >= 48)
    assert ledger.noted() == [*range(48)]


@pytest.mark.usefixtures("all_quick")
@pytest.mark.parametrize("place", [4, 6, 7], ids=["first", "middle", "last"])
def test_an_item_that_fails_among_quick_commands_fails_alone(client: SyncClient, place: int) -> None:
    name, jobs = f"fails-{place}", [-1 if job == place else job for job in range(12)]
    ledger = Ledger.on(client, name)
    ledger.add(*jobs)
    with consume(ledger.jobs, ledger.note, retry_s=600):
        wait_until("the others are done", lambda: len(ledger.noted()) == 11)
    assert ledger.noted() == [job for job in jobs if job >= 0]
    assert [key.rpartition("~")[2] for key in keys(client, name, "delayed")] == ["failures=1"]


@pytest.mark.usefixtures("all_quick")
def test_a_command_that_has_lost_its_item_is_left_out_of_a_shared_commit(client: SyncClient) -> None:
    class Losing(Ledger, name="work"):
        @command
        def lose(self, job: int) -> None:
            self.note(job)
            for one in client.kv.list(state_prefix("replicated/work/left-out/jobs/", "claimed")).items:
                if one.value == b"6":
                    client.kv.delete(one.key)

    ledger = Losing.on(client, "left-out")
    ledger.add(*range(10))
    with consume(ledger.jobs, ledger.lose, ttl_s=600):
        wait_until("the last is done", lambda: 9 in ledger.noted())
    assert ledger.noted() == [0, 1, 2, 3, 4, 5, 7, 8, 9]


def test_commands_that_turn_slow_pass_on_the_items_that_were_taken_ahead(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s, held = [0.0], dict[int, int]()
    monkeypatch.setattr(handlers, "monotonic", lambda: now_s[0])

    class Slowing(Ledger, name="work"):
        @command
        def slow_down(self, job: int) -> None:
            self.note(job)
            now_s[0] += job >= 10
            held[job] = len(keys(client, "slowing", "claimed"))

    ledger = Slowing.on(client, "slowing")
    ledger.add(*range(16))
    with consume(ledger.jobs, ledger.slow_down, ttl_s=600):
        wait_until("all are done", lambda: len(ledger.noted()) == 16)
    assert ledger.noted() == [*range(16)]
    assert [*held.values()] == [1, 1, 2, 2, 4, 4, 4, 4, 8, 8, 8, 1, 1, 1, 1, 1]


@pytest.mark.usefixtures("all_quick")
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("stops", [False, True])
async def test_a_shared_commit_without_an_answer_takes_effect_once_and_leaves_no_claim(
    quorate_servers: Servers, client: SyncClient, monkeypatch: pytest.MonkeyPatch, is_applied: bool, stops: bool
) -> None:
    name, is_lost = f"shared-{is_applied}-{stops}", asyncio.Event()
    seen = Ledger.on(client, name)
    seen.add(*range(40))
    async with Client(*quorate_servers.addresses, timeout_s=30) as own:
        propose = own.propose

        async def lose_one(command: bytes, **options: Any) -> bytes:
            if is_lost.is_set() or len(getattr(decode_command(command), "appends", ())) < 4:
                return await propose(command, **options)
            if is_applied:
                await propose(command, **options)
            is_lost.set()
            raise OutcomeUnknown("lost")

        monkeypatch.setattr(own, "propose", lose_one)
        ledger = Ledger.on(own, name)
        async with consume(ledger.jobs, ledger.note, ttl_s=600, retry_s=600, stop_s=30), asyncio.timeout(30):
            await is_lost.wait()
            await until(lambda: stops or len(seen.noted()) >= 40)
    assert seen.noted() + seen.state()[0] == [*range(40)]
    assert keys(client, name, "claimed") == []


@pytest.mark.usefixtures("all_quick")
@pytest.mark.parametrize("place", [4, 6], ids=["first", "middle"])
def test_a_command_shares_no_commit_for_an_item_that_has_failed_before(client: SyncClient, place: int) -> None:
    name, held = f"suspect-{place}", dict[int, int]()

    class Counting(Ledger, name="work"):
        @command
        def count_claims(self, job: int) -> None:
            self.note(job)
            held[job] = len(keys(client, name, "claimed"))

    ledger = Counting.on(client, name)
    for job in range(10):
        client.kv.put(f"replicated/work/{name}/jobs/{job:024}" + "~failures=1" * (job == place), str(job))
    with consume(ledger.jobs, ledger.count_claims):
        wait_until("all are done", lambda: len(ledger.noted()) == 10)
    assert (ledger.noted(), held[3], held[place]) == ([*range(10)], 2, 1)


def test_an_item_that_has_failed_before_is_the_only_one_that_its_consumer_holds(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it kills its process, it costs no other item a second attempt."""
    monkeypatch.setattr(consumers, "_AHEAD_S", 1_000)
    monkeypatch.setattr(consumers, "HELD_S", 1_000)
    work, held = Work.on(client, "suspect"), dict[int, int]()
    for job in range(12):
        client.kv.put(f"replicated/work/suspect/jobs/{job:024}" + "~failures=1" * (job == 5), str(job))
    with consume(work.jobs, lambda job: held.setdefault(job, len(keys(client, "suspect", "claimed")))):
        wait_until("all are done", lambda: len(held) == 12)
    assert [*held] == [*range(12)]
    assert (held[4], held[5]) == (4, 1)


def test_a_backlog_of_retries_is_not_taken_ahead_only_to_be_given_back(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumers, "_AHEAD_S", 1_000)
    work, seen = Work.on(client, "retries"), list[int]()
    for job in range(20):
        client.kv.put(f"replicated/work/retries/jobs/{job:024}~failures=1", str(job))
    with patch.object(claims, "ClaimedJob", wraps=ClaimedJob) as taken, consume(work.jobs, seen.append):
        wait_until("all are done", lambda: len(seen) == 20)
    assert taken.call_count == 20


def test_a_consumer_holds_no_more_than_its_concurrency_and_its_functions_outlast_a_stop(client: SyncClient) -> None:
    work, begun, release = Work.on(client, "stop"), list[int](), threading.Event()

    def handle(job: int) -> None:
        begun.append(job)
        release.wait(30)
        work.count(job)

    with consume(work.jobs, handle, concurrency=3, attempts=1, stop_s=0):
        work.add(1, 2, 3, 4, 5)
        wait_until("three have begun", lambda: len(begun) == 3)
    assert work.state() == ([4, 5], 0)
    release.set()
    wait_until("their claims have ended", lambda: not keys(client, "stop", "claimed"))
    assert work.state() == ([4, 5], 6)


def test_a_coroutine_runs_on_a_loop_of_its_own_and_cleans_up_at_the_stop(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stops, "STOP_S", 0)
    work, events = Work.on(client, "own loop"), list[str]()

    async def handle(job: int) -> None:
        await work.count.aio(job)
        try:
            events.append("waits")
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            events.append("cleans up")

    work.add(7)
    with consume(work.jobs, lambda job: handle(job)):  # noqa: PLW0108 - it is no coroutine function
        wait_until("it waits", lambda: events)
    assert (events, work.state()) == (["waits", "cleans up"], ([7], 7))


def test_the_store_refuses_a_handler_that_has_not_noticed_its_loss(client: SyncClient) -> None:
    work, results = Work.on(client, "fenced"), SimpleQueue[object]()

    def handle(job: int) -> None:
        work.count(job)
        client.kv.delete(*keys(client, "fenced", "claimed"))
        try:
            work.count(job)
        except LeaseLost as error:
            results.put(type(error))

    work.add(1)
    with consume(work.jobs, handle, ttl_s=600):
        assert results.get(timeout=30) is LeaseLost
    assert work.state() == ([], 1)


@pytest.mark.parametrize("is_applied", [False, True])
async def test_a_command_takes_effect_once_when_answers_are_lost(
    quorate_servers: Servers, client: SyncClient, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    name, sent = f"lost {is_applied}", list[bytes]()
    async with Client(*quorate_servers.addresses, timeout_s=30) as own:
        propose = own.propose

        async def lose_some(command: bytes, **options: Any) -> bytes:
            sent.append(command)
            is_lost = len(sent) in (1, 3)
            answer = await propose(command, **options) if is_applied or not is_lost else b""
            if is_lost:
                raise OutcomeUnknown("lost")
            return answer

        monkeypatch.setattr(own, "propose", lose_some)
        work, other = Work.on(own, name), Work.on(own, name + " too")
        Work.on(client, name).add(1, 10, 100)
        async with consume(work.jobs, partial(other.count, times=2), attempts=1, ttl_s=600):
            await until(lambda: Work.on(client, name + " too").state()[1] >= 222)
        assert isinstance(decode_command(sent[0]), Claim)
        assert (await work.state.aio(), await other.state.aio(), await work.failed.aio()) == (([], 0), ([], 222), [])


async def test_a_stop_gives_back_the_item_that_a_commit_without_an_answer_has_taken(
    quorate_servers: Servers, client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stops, "STOP_S", 30)
    Work.on(client, "unanswered").add(1, 10)
    async with Client(*quorate_servers.addresses, timeout_s=30) as own:
        propose, is_lost = own.propose, asyncio.Event()

        async def lose_commit(command: bytes, **options: Any) -> bytes:
            answer = await propose(command, **options)
            if not is_lost.is_set() and not isinstance(decode_command(command), Claim):
                is_lost.set()
                raise OutcomeUnknown("lost")
            return answer

        monkeypatch.setattr(own, "propose", lose_commit)
        work = Work.on(own, "unanswered")
        async with consume(work.jobs, work.count, ttl_s=600):
            await is_lost.wait()
        assert await work.state.aio() == ([10], 1)


def test_a_delayed_item_is_unseen_until_its_time_and_keeps_its_order(memory: MemoryClient) -> None:
    work = Work.on(memory)
    work.add(*range(20), delay_s=60)
    work.add(99, delay_s=-1.5)
    memory.advance(59.999)
    assert work.state() == ([99], 0)
    memory.advance(0.001)
    assert work.state() == ([99, *range(20)], 0)


def test_an_item_of_a_newer_release_waits_for_a_consumer_that_can_read_it(
    memory: MemoryClient, caplog: pytest.LogCaptureFixture
) -> None:
    class Old(Replicated, name="mails"):
        due: Queue[Literal["welcome"]]

    class New(Replicated, name="mails"):
        due: Queue[Literal["welcome", "secret"]]

    old, new, sent = Old.on(memory), New.on(memory), list[str]()
    run_command(new, lambda new: new.due.append("secret"))
    run_command(new, lambda new: new.due.append("welcome"))
    with consume(old.due, sent.append):
        memory.drain(60)
    with consume(new.due, sent.append):
        memory.drain(600)
    assert sent == ["welcome", "secret"]
    assert "does not fit the queue's type" in caplog.text
    assert "secret" not in caplog.text


def test_a_failing_item_comes_after_growing_pauses_and_is_then_dead_lettered(memory: MemoryClient) -> None:
    def waits(failures: int) -> bool:
        return any(key.endswith(f"={failures}") for key in keys(memory, "default", "delayed"))

    work = Work.on(memory)
    work.add(-1, 5)
    with consume(work.jobs, work.count, attempts=4, retry_s=10):
        for failures, pause_s in enumerate([10, 20, 40], 1):
            wait_until("it waits", partial(waits, failures))
            memory.advance(pause_s - 0.001)
            assert waits(failures)
            memory.advance(pause_s / 2 + 0.002)
        wait_until("it is dead-lettered", work.failed)
    (failed,) = work.failed()
    assert (failed.item, failed.error, failed.attempts) == (-1, "ValueError: -1 is negative", 4)
    assert work.state() == ([], 5)

    work.settle(failed.id, again=True)
    assert (work.state(), work.failed(), keys(memory, "default", "errors")) == (([-1], 5), [], [])
    with pytest.raises(KeyError):
        work.settle(failed.id, again=False)


async def test_the_manuals_job_service_retries(memory: MemoryClient) -> None:
    page: dict[str, Any] = {"__name__": __name__}
    exec(blocks("docs/applications/jobs.md")[0].text, page)
    jobs, page["download"] = page["Jobs"].on(memory), AsyncMock(side_effect=[*[OSError("down")] * 3, "text"])

    async with page["worker"](jobs):
        jobs.submit(page["Job"](1, "url"))
        await memory.drain_aio(60)
        (failed,) = jobs.failed()
        assert (failed.error, jobs.result(1)) == ("OSError: down", None)
        jobs.resend(failed.id)
        await memory.drain_aio()

    assert (jobs.failed(), jobs.result(1)) == ([], "text")


def test_the_manuals_job_service_runs_as_a_program(quorate_servers, monkeypatch, capsys) -> None:
    monkeypatch.setattr("quorate.hosted", partial(Client, *quorate_servers.addresses, timeout_s=30))
    exec(blocks("docs/applications/jobs.md")[0].text, {"__name__": "__main__"})
    assert capsys.readouterr().out == "the text of https://example.com\n"


def test_the_manuals_timer_frees_unpaid_seats(memory: MemoryClient) -> None:
    page: dict[str, Any] = {"__name__": __name__}
    exec(blocks("docs/applications/schedules.md#Run a job later")[0].text, page)
    holds, consumer = page["Holds"].on(memory), page["start"](memory)
    assert [holds.hold("A1"), holds.hold("A2")] == [True, True]
    holds.pay("A1")
    memory.drain(300)
    assert [holds.extend("A1"), holds.extend("A2")] == [False, True]
    memory.drain(599)
    assert not holds.hold("A2")
    memory.drain(1)
    assert [holds.hold("A1"), holds.hold("A2")] == [False, True]
    consumer.stop()


def test_an_item_that_does_not_decode_is_dead_lettered_and_blocks_nothing(memory: MemoryClient) -> None:
    work = Work.on(memory)
    memory.kv.put("replicated/work/default/jobs/!" + "x" * 2_000, b"\xff")
    work.add(3)
    with consume(work.jobs, work.count):
        wait_until("the next is done", lambda: memory.kv.get("replicated/work/default/total"))
        memory.drain(3_600)
    (failed,) = work.failed()
    assert (failed.item, failed.attempts) == (None, 10)
    assert "cannot read" in failed.error
    assert failed.error.startswith("TypeError: Work.jobs")
    work.settle(failed.id, again=False)
    assert [one.key for one in memory.kv.list("").items] == ["replicated/work/default/total"]


async def test_an_item_whose_claim_ran_out_on_its_way_is_not_handled(
    quorate_servers: Servers, client: SyncClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    seen, skipped_s = list[int](), 0.0
    for module in (claims, renewals):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + skipped_s)
    Work.on(client, "late").add(1)
    async with Client(*quorate_servers.addresses, timeout_s=30) as own:
        propose = own.propose

        async def hold_up(command: bytes, **options: Any) -> bytes:
            nonlocal skipped_s
            answer = await propose(command, **options)
            for key in keys(client, "late", "claimed"):
                skipped_s += 600
                client.kv.delete(key)
            return answer

        monkeypatch.setattr(own, "propose", hold_up)
        async with consume(Work.on(own, "late").jobs, seen.append, ttl_s=600):
            await until(lambda: seen or "has lost an item" in caplog.text)
    assert seen == []


@pytest.mark.slow
async def test_a_handler_that_blocks_the_loop_keeps_its_item(quorate_servers: Servers, client: SyncClient) -> None:
    work, runs = Work.on(client, "blocked"), list[int]()
    work.add(1)
    async with Client(*quorate_servers.addresses, timeout_s=30) as own:
        shared = Work.on(own, "blocked")

        async def handle(job: int) -> None:
            runs.append(job)
            time.sleep(6.5)  # noqa: ASYNC251 - the fault under test
            await shared.count.aio(job)

        async with consume(shared.jobs, handle, ttl_s=6, attempts=1):
            await until(lambda: work.state()[1] or work.failed())
    assert (runs, work.state(), work.failed()) == ([1], ([], 1), [])


def test_mistakes_are_refused_at_once(memory: MemoryClient) -> None:
    work, stranger = Work.on(memory), Work.in_memory()
    untyped: Any = consume
    with pytest.warns(RuntimeWarning, match="never started"):
        consume(work.jobs, str.upper)  # type: ignore[arg-type]  # mypy fails here unless it finds the wrong type
    with pytest.warns(RuntimeWarning, match="never started"):
        consume(work.jobs, work.count)
    for queue, handler, why in [
        ([1], print, "takes a queue of a replicated object"),
        (Work.jobs, print, "needs client="),
        (work.jobs, None, "takes a function"),
        (work.jobs, lambda: None, "with one item"),
        (work.jobs, work.settle, "with one item"),
        (work.jobs, work.state, "is a query"),
        (work.jobs, stranger.count, "the same client"),
    ]:
        with pytest.raises(TypeError, match=why):
            untyped(queue, handler)
    for name in ("concurrency", "attempts", "retry_s", "ttl_s", "stop_s", "time_limit_s"):
        with pytest.raises(ValueError, match=name):
            untyped(work.jobs, print, **{name: -1})
    with pytest.raises(ValueError, match="delay_s"):
        work.add(1, delay_s=float("nan"))
    for use in (len, list, Queue.peek, partial(Queue.append, item=1)):
        with pytest.raises(AttributeError, match="only through the `self`"):
            use(work.jobs)


async def test_each_command_of_a_batch_takes_effect_once_though_others_raise_lose_their_item_or_leave(
    quorate_servers: Servers, client: SyncClient
) -> None:
    raising, losing, leaving = 2, 4, 6
    troubled: set[int] = set()

    class Mixed(Work, name="work"):
        rows: Table[int, int] = Table(expiring=True)

        @command
        def handle(self, job: int) -> None:
            self.total.add(10**job)
            self.rows.set(-1 - job, job, ttl_s=3_600)
            self.jobs.append(job, delay_s=3_600)
            if job == leaving:  # Each read needs a fetch of its own.
                for row in range(20):
                    len([*self.rows.range(row, row + 1)])
            if job in troubled:
                return
            troubled.add(job)
            if job == raising:
                raise ValueError("once")
            if job == losing:
                claims = client.kv.list(state_prefix(queue, "claimed")).items
                client.kv.delete(next(one.key for one in claims if one.value == b"%d" % losing))

    queue = "replicated/work/mixed/jobs/"
    async with Client(*quorate_servers.addresses, timeout_s=30) as own:
        work = Mixed.on(own, "mixed")
        await work.add.aio(*range(8))
        async with consume(work.jobs, work.handle, concurrency=8, retry_s=0.01, ttl_s=60), asyncio.timeout(60):
            async for _, total in work.state.watch():
                if total >= 11_101_111:
                    break
        delayed = (await own.kv.list(state_prefix(queue, "delayed"))).items

        assert await work.state.aio() == ([], 11_101_111)
        assert sorted(int(one.value) for one in delayed) == [job for job in range(8) if job != losing]
