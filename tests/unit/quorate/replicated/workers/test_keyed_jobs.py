"""A key has one waiting job and one claim, and `Retry` uses up no attempt."""

import asyncio
import threading
from contextlib import suppress
from itertools import count
from random import Random
from uuid import uuid4

import pytest

from actors.edge.gateway.admission.permissions import keys_in, missing_right
from quorate import Client, Queue, Replicated, Retry, command, consume, delete_instance, savepoint, schedule
from quorate.memory import memory_of
from quorate.testing import MemoryClient, count_requests
from storage.kv.messages.catalog_protocol import Browse
from storage.kv.messages.commit_protocol import Commit, KeyedCommit
from storage.kv.messages.job_keys import locator_key, tag_for
from storage.kv.messages.protocol import decode_result, encode
from storage.kv.state.claims import state_prefix
from storage.kv.state.overdue import EXPIRED_KEYS_MAX
from storage.kv.store import KeyValueStore
from storage.usage.growth import growth_of
from tests.support.claims import LONG_MS, QUEUE, end, send, take
from tests.support.keyed_jobs import Pages, job_keys
from tests.support.waiting import DEADLINE_S, wait_until


class Scripted(Pages, name="pages"):
    @command
    def run(self, script):
        return script(self)

    @command
    def count_down(self, job: str) -> None:
        assert not self.jobs.cancel("a")
        self.done[job] = None
        if left := int(job.split()[1]):
            self.add(f"a {left - 1}")

    @command
    def put_off(self, job: str) -> None:
        self.done[job] = None
        raise Retry(delay_s=30)


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def pages(client):
    return Scripted.on(client)


def change_at_random(state, rng, waiting, depth=0):
    """Change the queue and its model, which has the job and the delay of each key; returns the model."""
    waiting = waiting.copy()
    for _ in range(rng.randrange(6)):
        key, action = rng.choice("abcd"), rng.randrange(7)
        if action < 3:
            job, delay_s = waiting[key] = f"{key} {rng.random()}", rng.choice((0, 0, 600))
            state.add(job, delay_s=delay_s)
        elif action == 3:
            assert state.jobs.cancel(key) == bool(waiting.pop(key, None))
        elif action == 4 and state.jobs:
            job = state.jobs.peek()
            assert (state.jobs.popleft(), 0) == waiting.pop(job[0])
        elif action == 5 and state.jobs:
            del waiting[list(state.jobs)[-1][0]], state.jobs[-1]
        elif depth < 2:
            with suppress(ZeroDivisionError), savepoint(state):
                waiting, _ = change_at_random(state, rng, waiting, depth + 1), 1 / rng.randrange(2)
        if rng.random() < 0.5:
            ready = sorted(job for job, delay_s in waiting.values() if not delay_s)
            assert (sorted(state.jobs), len(state.jobs), bool(state.jobs)) == (ready, len(ready), bool(ready))
    return waiting


def test_a_command_sees_what_it_commits_and_savepoints_undo_it(client, pages):
    def script(state):
        return change_at_random(state, Random(seed), waiting), list(state.jobs)

    waiting = {}
    for seed in range(300):
        waiting, seen = pages.run(script)
        assert (pages.ready(), len(job_keys(client))) == (seen, 2 * len(waiting)), seed
    client.advance(600)
    assert sorted(pages.ready()) == sorted(job for job, _ in waiting.values())


@pytest.mark.slow
async def test_batched_calls_see_each_other_and_appends_read_nothing(quorate_servers):
    def script_for(seed):
        def script(state):
            stored = state.running.items()
            waiting = {key: (job.rstrip("!"), 600 * job.count("!")) for key, job in stored}
            state.running.clear()
            for key, (job, delay_s) in change_at_random(state, Random(seed), waiting).items():
                state.running[key] = job + "!" * bool(delay_s)

        return script

    async with Client(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        pages = Scripted.on(client)
        for first in range(0, 120, 6):
            await asyncio.gather(*(pages.run.aio(script_for(first + at)) for at in range(6)))
        with count_requests() as cost:
            await pages.run.aio(lambda state: state.add("a", *(uuid4().hex for _ in range(50))))
        assert cost.requests == 1
        assert [await pages.cancel.aio("a"), await pages.cancel.aio("a")] == [True, False]
        assert not await pages.run.aio(lambda state: state.jobs.cancel(uuid4().hex))


@pytest.mark.parametrize("seed", range(2))
def test_claims_follow_a_model(client, pages, seed):
    rng, now, waiting, claimed = Random(seed), 0, {}, {}
    cancelled = set()
    for number in range(700):
        key, action, delay_s = rng.choice("abc"), rng.randrange(9), rng.choice((0, 0, 2))
        if action < 2:
            pages.add(job := f"{key} {number}", delay_s=delay_s)
            waiting[key] = job, now + delay_s
        elif action == 2:
            cancelled |= {claimed[key][1]} if key in waiting and key in claimed else set()
            assert pages.cancel(key) == bool(waiting.pop(key, None))
        elif action < 6:
            claim, job = take(client, 3_000)
            assert job in ([job for key, (job, due) in waiting.items() if due <= now and key not in claimed] or [""])
            if job:
                claimed[job[0]] = claim, waiting.pop(job[0])[0], now + 3
        elif action == 6:
            client.advance(1)
            now += 1
            for key in [key for key, (_, _, until) in claimed.items() if until <= now]:
                if (job := claimed.pop(key)[1]) not in cancelled:
                    waiting.setdefault(key, (job, now))
        elif key in claimed:
            (claim, job, _), how = claimed.pop(key), rng.choice(("done", "commit", "retry", "give_back", "set_aside"))
            end(client, claim, how, 1_000 * delay_s)
            pages.resend()
            if how == "set_aside":
                cancelled.discard(job)  # It was resent.
            if how not in ("done", "commit") and job not in cancelled:
                waiting.setdefault(key, (job, now + delay_s * (how != "set_aside")))
        assert len(job_keys(client)) == len(waiting) + len(claimed) + len(waiting | claimed)


@pytest.mark.slow
def test_a_timer_that_is_moved_10_000_times_is_one_job(client, pages):
    pages.add(*["a early"] * 10_000, delay_s=1)
    for number in range(10_000):
        pages.add(f"a {number}", delay_s=number + 1)
    assert [key.split("/")[5] for key in job_keys(client)] == ["delayed", "keys"]
    assert memory_of(client).store.keyspace.stored_values.timed_count == 1
    with consume(pages.jobs, (handled := []).append):
        client.drain(9_999)
        assert handled == []
        client.drain(1)
    assert (handled, job_keys(client)) == (["a 9999"], [])


def test_jobs_keep_their_order_and_a_replaced_job_keeps_its_place(client, pages):
    client.kv.put(f"{QUEUE}{10**15:019d}00000", '"restored"')
    pages.run(lambda state: (state.add("a 1"), state.jobs.append("plain"), state.add("b")))
    pages.add(*"cdef", delay_s=1)
    client.advance(1)
    for job in "g", "h", "a 2":
        pages.add(job)
    assert pages.ready() == ["restored", "a 2", "plain", *"bcdefgh"]
    assert max(map(len, job_keys(client))) < 120


def test_a_command_as_handler_appends_its_own_key(client, pages):
    pages.add("a 2")
    with consume(pages.jobs, pages.count_down, concurrency=3):
        client.drain()
    assert (pages.outcome()[0], job_keys(client)) == (["a 0", "a 1", "a 2"], [])


def test_a_slow_periodic_job_neither_overlaps_nor_piles_up(client, pages):
    started, may_end = [], threading.Event()

    def handle(job):
        started.append(job)
        assert job == "other" or may_end.wait(DEADLINE_S)

    with schedule(pages.jobs, "sync", cron="* * * * *", key="sync"), consume(pages.jobs, handle, concurrency=3):
        for _ in range(5):
            client.advance(60)
            wait_until("a job runs", lambda: started)
        pages.add("other")
        wait_until("the other key is not held up", lambda: "other" in started)
        may_end.set()
        client.drain()
    assert started == ["sync", "other", "sync"]


def test_a_blocked_job_returns_if_the_claim_is_deleted_by_hand_but_not_with_its_instance(client, pages):
    pages.add("a 1")
    claim, _ = take(client)
    pages.add("a 2")
    assert take(client) == ("", "")
    client.kv.delete(state_prefix(QUEUE, "claimed") + claim)
    client.advance(60)
    assert take(client)[1] == "a 2"
    pages.add("a 3", "b", "c")
    assert take(client)[1] == "b"
    groups = decode_result(client.read(encode(Browse(of="queues", prefix="replicated/", within=[""])))).groups
    assert {group.kind: group.count for group in groups} == {"ready": 1, "claimed": 2, "delayed": 1}
    delete_instance(pages)
    client.advance(LONG_MS / 1_000)
    assert job_keys(client) == []


def test_a_ready_job_that_was_deleted_by_hand_is_no_longer_waiting(client, pages):
    pages.add("a 1")
    client.kv.delete(job_keys(client)[0])
    assert not pages.cancel("a")
    assert pages.run(lambda state: state.add("a 2", delay_s=1) or len(state.jobs)) == 0


def test_an_earlier_release_cannot_resend_a_job_without_its_key(client, pages):
    pages.add("a")
    end(client, take(client)[0], "set_aside")
    stored = job_keys(client)
    assert "0.8.0" in send(client, Commit(writes=dict.fromkeys(stored), appends=[(QUEUE, b'"a"')])).message
    assert job_keys(client) == stored
    pages.run(lambda state: (state.jobs.drop(state.failed()[0].id), state.jobs.append("plain")))
    assert (pages.failed(), pages.ready()) == ([], ["plain"])


def test_a_saved_store_in_memory_has_its_running_jobs_as_waiting(client, pages):
    started, may_end = [], threading.Event()
    pages.add("a 1", "b 1", "c 1")
    with consume(pages.jobs, lambda job: (started.append(job), may_end.wait(DEADLINE_S)), concurrency=4):
        wait_until("all run", lambda: len(started) == 3)
        pages.add("a 2", "c 2")
        assert pages.cancel("c")
        wait_until("it is blocked", lambda: not pages.ready())
        saved = memory_of(client).save()
        may_end.set()
    memory_of(client).roll_back(saved)
    assert (pages.ready(), [*map(pages.cancel, "ab")], job_keys(client)) == (["b 1", "a 2"], [True, True], [])


def test_moving_a_timer_needs_no_room_and_works_while_it_is_overdue():
    store, numbers = KeyValueStore(), count(1_000)
    store.at_cluster_level(8)
    store.advance_wall(1_000)

    def timer(key):
        job = f"{state_prefix(QUEUE, 'delayed')}{next(numbers)}/{tag_for(key)}"
        return KeyedCommit(writes={job: b"1"}, expiries={job: 5}, jobs={locator_key(QUEUE, tag_for(key)): job})

    keys = [*map(str, range(EXPIRED_KEYS_MAX + 9))]
    for key in keys:
        store.apply(encode(timer(key)))
    assert growth_of(timer("0"), store.keyspace).added == 0 < growth_of(timer("new"), store.keyspace).added
    store.advance_wall(1_005)
    assert store.has_overdue
    store.apply(encode(timer(keys[-1])))
    assert len(store) == 2 * len(keys)


def test_the_store_checks_a_commits_jobs_and_rights(client):
    locator = locator_key(QUEUE, tag_for("a"))
    for jobs in ({"other": None}, {locator: 1}, {locator: 0}, {locator: "other"}, {locator: "unwritten"}):
        assert send(client, KeyedCommit(writes={"other": b""}, appends=[("q/", b"")], jobs=jobs)).code == "bad_request"
    assert client.kv.list("").items == []
    named = keys_in(KeyedCommit(jobs={locator: None}))
    rights = ["replicated/pages/default/"], [QUEUE], [QUEUE, locator]
    assert [not missing_right("write", prefixes, "write", named) for prefixes in rights] == [True, False, False]


def test_any_text_is_a_key_and_no_log_shows_it(client, pages, caplog):
    keys = ["secret", "Secret", "a/b", "~lost", "\0\n", "\ud800", "\U0010ffff" * 1_024]
    pages.run(lambda state: [state.jobs.append("job", key=key) for key in keys])
    with consume(pages.jobs, int):
        client.drain()
    assert ("has failed" in caplog.text, "secret" in caplog.text) == (True, False)
    assert all(map(pages.cancel, keys))


@pytest.mark.parametrize(
    ("key", "error"), [(7, TypeError), (b"a", TypeError), ("", ValueError), ("a" * 1_025, ValueError)], ids=range(4)
)
def test_a_bad_key_is_refused(client, pages, key, error):
    with pytest.raises(error, match=r"the key of \w+.jobs.append must"):
        pages.run(lambda state: (state.add("a"), state.jobs.append("b", key=key)))
    with pytest.raises(error, match=r"the key of \w+.jobs.cancel must"):
        pages.cancel(key)
    with pytest.raises(error, match="the key of a schedule must"):
        schedule(pages.jobs, "a", cron="@daily", key=key)
    assert job_keys(client) == []


@pytest.mark.parametrize("delay_s", ["30", None, True, float("nan"), float("inf")])
def test_a_bad_delay_is_refused(client, pages, delay_s):
    with pytest.raises((TypeError, ValueError), match="the delay_s of Retry must"):
        Retry(delay_s=delay_s)
    with pytest.raises((TypeError, ValueError), match="the delay_s of"):
        pages.add("a", delay_s=delay_s)
    assert job_keys(client) == []


@pytest.mark.parametrize("key", [None, "a"])
def test_retry_waits_and_uses_up_no_attempt(client, pages, key, caplog):
    errors = [Retry(delay_s=30), ExceptionGroup("", [Retry(1), Retry(30)]), Retry(-1), KeyError()]

    def handle(_):
        raise errors.pop(0)

    pages.run(lambda state: state.jobs.append("a", key=key))
    with consume(pages.jobs, handle, attempts=1):
        client.drain(59)
        assert (len(errors), caplog.text) == (2, "")
        client.drain(2)
    assert [(failed.error, failed.attempts) for failed in pages.failed()] == [("KeyError", 1)]


def test_a_command_that_raises_retry_changes_nothing(client, pages):
    pages.add("a")
    with consume(pages.jobs, pages.put_off, attempts=1):
        client.drain(100)
    assert (pages.outcome()[0], pages.failed(), pages.cancel("a")) == ([], [], True)


class Mails(Replicated, name="mails"):
    urgent: Queue[str]
    bulk: Queue[str]

    @command
    def submit(self, mail: str, is_urgent: bool) -> None:
        (self.urgent if is_urgent else self.bulk).append(mail)


def test_an_urgent_mail_passes_the_backlog_of_another_queue(client):
    mails, is_sent = Mails.on(client), threading.Event()
    for mail in ["news"] * 20 + ["password"]:
        mails.submit(mail, mail == "password")
    consume(mails.urgent, lambda _: is_sent.set()).start()
    consume(mails.bulk, lambda _: is_sent.wait(DEADLINE_S), concurrency=2).start()
    assert is_sent.wait(DEADLINE_S)
    client.drain()


def test_a_new_job_runs_although_two_attempts_at_an_earlier_job_with_its_key_hang(client, pages, monkeypatch):
    monkeypatch.setattr("quorate.replicated.workers.overdue.HUNG_LIMITS", 0)
    started, may_end = [], threading.Event()

    def hang(job):
        started.append(job)
        may_end.wait(DEADLINE_S)

    with consume(pages.jobs, hang, attempts=3, time_limit_s=0.05, retry_s=0, stop_s=0):
        pages.add("a 1")
        wait_until("the first job is dead-lettered", pages.failed)
        pages.add("a 2")
        wait_until("the second job is dead-lettered", lambda: len(pages.failed()) == 2)
    may_end.set()
    assert sorted(started) == ["a 1", "a 1", "a 2", "a 2"]


def test_a_keyed_job_that_was_undone_is_not_appended(pages):
    def script(state):
        with suppress(KeyError), savepoint(state):
            state.add("a")
            raise KeyError
        state.jobs.append("plain")

    pages.run(script)
    assert pages.ready() == ["plain"]
