"""Jobs outlast stops, killers, hung jobs and a full store, in a worker that stays small."""

import asyncio
import gc
import signal
import subprocess
import sys
import threading
import time
import weakref
from contextlib import AsyncExitStack, ExitStack

import pytest

from quorate import Client, LeaseLost, NoLeader, StoreFull, SyncClient, command, consume
from quorate.replicated.calls.fence import FENCE
from quorate.replicated.workers import claims, consumers, full_store, handler_threads, renewals, stops, suspects
from quorate.testing import MemoryClient
from tests.support.command import ROOT, environment
from tests.support.consumer import Tally
from tests.support.waiting import DEADLINE_S, wait_until

ERRORS = "replicated/tally/default/~queue/jobs/errors/"


@pytest.fixture
def memory():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def client(quorate_servers):
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        yield client


def ready(client, name="default"):
    """The ready items, each with the marks of its failures."""
    found = client.kv.list(f"replicated/tally/{name}/jobs/").items
    return [one.value.decode() + one.key.partition("~")[2] for one in found]


def claimed(client, name="default"):
    return len(client.kv.list(f"replicated/tally/{name}/~queue/jobs/claimed/").items)


def put(client, job, marks):
    client.kv.put(f"replicated/tally/default/jobs/{job:024}{marks}", str(job))


def is_stopping(consumer):
    return consumer._consumer._is_stopping


async def hang(_):
    await asyncio.Event().wait()


# --- stops ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["stop", "close"])
def test_a_consumer_that_ends_finishes_its_job_and_takes_no_more(quorate_servers, client, way):
    began = threading.Event()

    def handle(job):
        began.set()
        wait_until("it stops", lambda: is_stopping(consumer))
        tally.count(job)

    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as own:
        tally = Tally.on(own, way)
        consumer = consume(tally.jobs, handle, stop_s=DEADLINE_S).start()
        tally.add(1, 2)
        assert began.wait(DEADLINE_S)
        consumer.stop() if way == "stop" else own.close()
        assert (Tally.on(client, way).counted(), ready(client, way), claimed(client, way)) == (1, ["2"], 0)


async def test_closing_an_async_client_lets_its_jobs_finish(memory):
    began = asyncio.Event()

    async def handle(job):
        began.set()
        await asyncio.to_thread(wait_until, "it stops", lambda: is_stopping(consumer))
        await tally.count.aio(job)

    async with memory.async_client() as own:
        tally = Tally.on(own)
        async with consume(tally.jobs, handle, stop_s=DEADLINE_S) as consumer:
            await tally.add.aio(1, 2)
            await began.wait()
            await own.close()
    assert (Tally.on(memory).counted(), ready(memory), claimed(memory)) == (1, ["2"], 0)


def test_a_function_keeps_its_item_beyond_its_closed_client(quorate_servers, client):
    began, release = threading.Event(), threading.Event()
    Tally.on(client, "outlives").add(1)
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as own:
        consume(Tally.on(own, "outlives").jobs, lambda _: began.set() or release.wait(DEADLINE_S), stop_s=0).start()
        assert began.wait(DEADLINE_S)
    assert claimed(client, "outlives") == 1
    release.set()
    wait_until("its claim has ended", lambda: not claimed(client, "outlives"))
    assert ready(client, "outlives") == []


EXITING = """
import asyncio, sys, threading, time
from quorate import SyncClient, consume
from tests.support.consumer import Tally

client, began = SyncClient(*sys.argv[1:], timeout_s=60), threading.Semaphore(0)
sound, hung = Tally.on(client, "exit"), Tally.on(client, "exit-hung")

async def handle(job):
    began.release()
    while not consumer._consumer._is_stopping:
        await asyncio.sleep(0.01)
    await asyncio.to_thread(sound.count, job)

consumer = consume(sound.jobs, handle, stop_s=60).start()
consume(hung.jobs, lambda _: began.release() or time.sleep(600), stop_s=0).start()
sound.add(1, 2), hung.add(3), began.acquire(), began.acquire()
"""


def test_the_exit_lets_a_job_finish_with_its_pool_and_gives_a_hung_one_back(quorate_servers, client):
    line = [sys.executable, "-c", EXITING, *quorate_servers.addresses]
    ran = subprocess.run(line, cwd=ROOT, env=environment(), capture_output=True, timeout=DEADLINE_S, check=True)
    assert (Tally.on(client, "exit").counted(), ready(client, "exit"), ready(client, "exit-hung")) == (1, ["2"], ["3"])
    assert b"Traceback" not in ran.stderr


TERMINATED = """
import asyncio, os, signal, sys, time
from quorate import Client, SyncClient, consume
from tests.support.consumer import Tally

async def handle(job):
    for _ in range(2):  # as from systemd and from run
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(0.05)
    while not consumer._consumer._is_stopping:
        await asyncio.sleep(0.01)
    await tally.count.aio(job)

async def main():
    async with client, consumer:
        await tally.add.aio(1, 2)
        await asyncio.Event().wait()

client = globals()[sys.argv[1]](*sys.argv[2:], timeout_s=60)
tally = Tally.on(client, sys.argv[1])
consumer = consume(tally.jobs, handle, stop_s=60)
asyncio.run(main()) if isinstance(client, Client) else (consumer.start(), tally.add(1, 2), time.sleep(600))
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Client", "SyncClient"])
def test_a_sigterm_without_a_handler_ends_the_process_after_its_job(quorate_servers, client, kind):
    line = [sys.executable, "-c", TERMINATED, kind, *quorate_servers.addresses]
    ran = subprocess.run(line, cwd=ROOT, env=environment(), timeout=DEADLINE_S, check=False)
    assert (ran.returncode, Tally.on(client, kind).counted(), ready(client, kind)) == (-signal.SIGTERM, 1, ["2"])


def test_the_grace_stops_all_consumers_and_their_jobs_go_back_without_a_failure(memory, monkeypatch, caplog):
    one, other, began, release = Tally.on(memory), Tally.on(memory, "other"), threading.Event(), threading.Event()
    one.add(1)
    other.add(2)
    with consume(other.jobs, hang, stop_s=3_600):
        with consume(one.jobs, lambda _: began.set() or release.wait(DEADLINE_S)):
            wait_until("both run", lambda: began.is_set() and claimed(memory, "other"))
            monkeypatch.setattr(stops, "grace_left_s", lambda: 0.1)
        assert ready(memory) == ["1"]
        wait_until("the other has stopped too", lambda: ready(memory, "other") == ["2"])
    release.set()
    assert "did not finish within stop_s or the grace" in caplog.text


@pytest.mark.parametrize(("attempts", "counted"), [(2, 0), (1, 1)])
def test_a_recycled_worker_waits_long_only_for_a_last_attempt(memory, monkeypatch, attempts, counted):
    monkeypatch.setattr(stops, "_has_served_its_requests", lambda: True)
    monkeypatch.setattr(stops, "RECYCLED_S", 0)
    monkeypatch.setattr(stops, "STOP_S", DEADLINE_S)
    tally, began, looks = Tally.on(memory), threading.Event(), []
    monkeypatch.setattr(stops, "grace_left_s", lambda: looks.append(1))

    def handle(job):
        began.set()
        wait_until("the stop has waited or ended", lambda: len(looks) > 10 or consumer._ended.done())
        tally.count(job)

    with consume(tally.jobs, handle, attempts=attempts) as consumer:
        tally.add(1)
        assert began.wait(DEADLINE_S)
    assert (tally.counted(), tally.failed()) == (counted, [])


def test_nested_consumers_share_the_time_of_their_stop(memory, monkeypatch):
    now_s, one, other = [0], Tally.on(memory), Tally.on(memory, "other")
    monkeypatch.setattr(stops, "monotonic", lambda: now_s[0])

    def use_up_the_time(_):
        wait_until("it stops", lambda: is_stopping(inner))
        now_s[0] += stops.STOP_S

    with consume(one.jobs, hang), consume(other.jobs, use_up_the_time) as inner:
        one.add(1)
        other.add(2)
        wait_until("both run", lambda: claimed(memory) and inner._consumer._shutdown._functions())
    assert ready(memory) == ["1"]


@pytest.mark.parametrize("event", ["stop", "error", "late error"])
def test_a_stop_or_an_error_among_quick_functions_meets_the_right_item(client, monkeypatch, event):
    monkeypatch.setattr(consumers, "_AHEAD_S", 1_000)
    monkeypatch.setattr(consumers, "HELD_S", 1_000)
    name, fences, open_fences = f"quick-{event[:4]}", [], []
    tally = Tally.on(client, name)

    async def fail():
        raise OSError

    def handle(job):
        fences.append(FENCE.get())
        open_fences.append([at for at, one in enumerate(fences) if not one.is_over])
        if job == 10 and event == "stop":
            consumer.stop()
            wait_until("it stops", lambda: is_stopping(consumer))
        if job == 10 and event == "error":
            raise OSError
        return fail() if job == 10 and event == "late error" else None

    tally.add(*range(14))
    count = 11 if event == "stop" else 14
    consumer = consume(tally.jobs, handle, retry_s=600, ttl_s=600, stop_s=DEADLINE_S)
    with consumer:
        wait_until("no job runs", lambda: len(fences) >= count and not claimed(client, name))
    delayed = [one.value for one in client.kv.list(f"replicated/tally/{name}/~queue/jobs/delayed/").items]
    assert (ready(client, name), delayed) == ((["11", "12", "13"], []) if event == "stop" else ([], [b"10"]))
    assert open_fences == [[job] for job in range(count)]


def test_a_handler_can_stop_its_own_consumer(memory):
    tally = Tally.on(memory)
    consumer = consume(tally.jobs, lambda job: consumer.stop() or tally.count(job), stop_s=3_600).start()
    tally.add(1, 2)
    wait_until("it is done", lambda: tally.counted() and not claimed(memory))
    assert ready(memory) == ["2"]


# --- blame ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("attempts", "marks"), [(4, "~failures=1~lost"), (1, "~lost"), (3, "~failures=2~lost")])
def test_suspects_run_alone_in_their_process_and_pay_only_at_their_turn(memory, attempts, marks):
    """The one key that differs is the claim with its further failure, or the mark of a last attempt."""
    running, seen, other = set(), [], Tally.on(memory, "other")

    def handle(job):
        running.add(job)
        time.sleep(0.01)
        if job < 10:
            keys = [one.key for one in memory.kv.list("replicated/tally/default/").items]
            seen.append((running == {job}, claimed(memory, "other"), sum(not key.endswith(marks) for key in keys)))
        elif len(seen) < 3:
            other.add(job)
        running.remove(job)

    for job in range(3):
        put(memory, job, marks)
    other.add(10, 11)
    with consume(other.jobs, handle), consume(Tally.on(memory).jobs, handle, concurrency=8, attempts=attempts):
        memory.drain()
    assert seen == [(True, 0, 1)] * 3
    assert not memory.kv.list("replicated/tally/default/").items


def test_items_that_were_lost_once_run_together_and_a_killer_is_dead_lettered(memory):
    tally, together = Tally.on(memory), threading.Barrier(3, timeout=DEADLINE_S)
    for job in range(3):
        put(memory, job, "~lost")
    put(memory, 13, "~failures=2~lost")
    memory.kv.put(f"{ERRORS}alone-{13:024}", "{}")
    with consume(tally.jobs, lambda _: together.wait(), concurrency=3, attempts=3, retry_s=0):
        memory.drain()
    assert [(one.item, "ttl_s" in one.error) for one in tally.failed()] == [(13, True)]
    assert len(memory.kv.list(ERRORS).items) == 1


@pytest.mark.parametrize("trouble", ["stop", "full store"])
def test_a_suspect_whose_last_run_is_cut_short_is_not_taken_for_a_killer(memory, trouble):
    tally, began = Tally.on(memory), threading.Event()

    async def handle(job):
        began.set()
        if trouble == "full store":
            raise StoreFull("full")
        await hang(job)

    put(memory, 5, "~lost")
    with consume(tally.jobs, handle, attempts=1, stop_s=0):
        assert began.wait(DEADLINE_S)
        wait_until("it waits without a mark", lambda: trouble == "stop" or not memory.kv.list(ERRORS).items)
    with consume(tally.jobs, tally.count, attempts=1):
        memory.drain()
    assert (tally.counted(), len(memory.kv.list(ERRORS).items)) == (5, 0)


def test_a_hung_job_does_not_hold_up_a_suspect_for_ever(memory, monkeypatch):
    monkeypatch.setattr(suspects, "ALONE_S", 0.05)
    tally, other = Tally.on(memory), Tally.on(memory, "other")
    other.add(1)
    with consume(other.jobs, hang, stop_s=0), consume(tally.jobs, tally.count):
        wait_until("it hangs", lambda: claimed(memory, "other"))
        put(memory, 5, "~failures=1~lost")
        wait_until("the suspect is done", tally.counted)


async def test_an_outage_that_the_consumer_has_seen_costs_no_attempt(memory, monkeypatch):
    put(memory, 5, "~failures=2~lost")
    memory.kv.put(f"{ERRORS}alone-{5:024}", "{}")
    async with memory.async_client() as own:
        tally, propose, errors = Tally.on(own), own.propose, [NoLeader("away"), NoLeader("away")]

        async def fail_at_first(*arguments, **options):
            if errors:
                raise errors.pop()
            return await propose(*arguments, **options)

        monkeypatch.setattr(own, "propose", fail_at_first)
        async with consume(tally.jobs, tally.count, attempts=3):
            await memory.drain_aio()
        assert await tally.counted.aio() == 5


def test_a_full_store_costs_no_attempt_and_the_job_that_frees_room_gets_its_turn(memory, monkeypatch):
    monkeypatch.setattr(full_store, "_FULL_FIRST_S", 0.05)
    tally, has_room = Tally.on(memory), threading.Event()

    def handle(job):
        if not job:
            has_room.set()
        if not has_room.is_set():
            raise RuntimeError("cannot save") from StoreFull("full")
        tally.count(job)

    tally.add(*[1] * 30, 0)
    with consume(tally.jobs, handle, attempts=1):
        memory.drain()
    assert (tally.counted(), tally.failed()) == (30, [])


# --- long jobs --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["function", "coroutine", "command"])
def test_a_job_beyond_its_time_limit_fails_is_fenced_and_frees_its_place(client, kind):
    release, refused = threading.Event(), []

    class Hanging(Tally, name="tally"):
        @command
        def wait(self, job: int) -> None:
            release.wait(DEADLINE_S)

    def wait(job):
        release.wait(DEADLINE_S)
        try:
            tally.count(job)
        except LeaseLost:
            refused.append(job)

    tally = Hanging.on(client, f"limit-{kind}")
    tally.add(1, 2)
    handler = {"function": wait, "coroutine": hang, "command": tally.wait}[kind]
    with consume(tally.jobs, handler, attempts=1, time_limit_s=0.05):
        wait_until("both are dead-lettered", lambda: len(tally.failed()) == 2)
        release.set()
        wait_until("they are refused", lambda: kind != "function" or len(refused) == 2)
    assert {one.error for one in tally.failed()} == {"TimeoutError: it ran for longer than time_limit_s=0.05"}


async def test_the_wait_for_a_blocked_loop_is_no_part_of_the_time_limit(memory):
    tally = Tally.on(memory)
    async with consume(tally.jobs, hang, attempts=1, time_limit_s=0.05):
        tally.add(1)
        wait_until("it is taken", lambda: not ready(memory))
        time.sleep(0.2)  # noqa: ASYNC251 - the fault under test
        assert tally.failed() == []
        await memory.drain_aio()
    assert len(tally.failed()) == 1


def test_the_log_tells_failed_items_apart_and_says_where_they_hung(memory, caplog):
    def is_logged(job):
        return any(f"jobs/{job:024} has failed" in line and f"hang ({__file__}:" in line for line in caplog.messages)

    put(memory, 1, "")
    put(memory, 2, "~failures=1")
    with consume(Tally.on(memory).jobs, hang, concurrency=2, attempts=10_000, retry_s=0, time_limit_s=0.05, stop_s=0):
        wait_until("both are logged", lambda: is_logged(1) and is_logged(2))


@pytest.mark.parametrize("kind", ["function", "blocking coroutine"])
def test_the_log_says_where_a_long_job_blocks(memory, monkeypatch, caplog, kind):
    monkeypatch.setattr(renewals, "LONG_S", 0.01)
    tally, release = Tally.on(memory), threading.Event()

    def block(_):
        release.wait(DEADLINE_S)

    async def block_loop(job):
        block(job)

    tally.add(1)
    with consume(tally.jobs, block if kind == "function" else block_loop, ttl_s=2):
        wait_until("it is logged", lambda: f"called by block ({__file__}:" in caplog.text)
        release.set()


def test_a_long_job_shows_in_the_log(memory, monkeypatch, caplog):
    monkeypatch.setattr(renewals, "LONG_S", 0.01)
    tally = Tally.on(memory)
    tally.add(1)
    with consume(tally.jobs, hang, ttl_s=2, stop_s=0):
        wait_until("it is logged", lambda: "has been running for" in caplog.text)


def test_an_item_that_was_lost_while_the_process_stood_still_gets_a_longer_claim(memory, monkeypatch, caplog):
    tally, now_s, ttls_s = Tally.on(memory), [0], []
    for module in (claims, renewals):
        monkeypatch.setattr(module, "monotonic", lambda: now_s[0])

    def handle(job):
        ttls_s.append((fence := FENCE.get()).ttl_s)
        if len(ttls_s) == 1:
            now_s[0] += 700
            put(memory, job, "~lost")
            memory.kv.delete(fence.guard.key)

    put(memory, 1, "")
    with consume(tally.jobs, handle, ttl_s=600, retry_s=0):
        memory.drain()
    assert (ttls_s, "GIL" in caplog.text) == ([600, 1_400], True)


# --- a small worker ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_consumers_share_the_threads_of_their_client(memory, is_coroutine):
    threads = set()

    def note(_):
        threads.add(threading.current_thread())

    async def note_async(job):
        note(job)

    with ExitStack() as stack:
        for name in "abcdefghijkl":
            tally = Tally.on(memory, name)
            stack.enter_context(consume(tally.jobs, note_async if is_coroutine else note))
            tally.add(1)
            memory.drain()
    assert len(threads) == (8 if is_coroutine else 1)
    wait_until("they end with the last consumer", lambda: not any(thread.is_alive() for thread in threads))


async def test_idle_consumers_of_an_async_client_need_one_thread(quorate_servers):
    async with Client(*quorate_servers.addresses, timeout_s=DEADLINE_S) as own, AsyncExitStack() as stack:
        before, tally = set(threading.enumerate()), Tally.on(own, "idle")
        for _ in range(20):
            await stack.enter_async_context(consume(tally.jobs, hang))
        await tally.counted.aio()
        assert len(set(threading.enumerate()) - before) == 1


def test_the_threads_of_a_burst_end(memory, monkeypatch):
    monkeypatch.setattr(handler_threads, "_IDLE_S", 0.01)
    tally, threads, together = Tally.on(memory), [], threading.Barrier(24, timeout=DEADLINE_S)
    tally.add(*range(24))
    with consume(tally.jobs, lambda _: threads.append(threading.current_thread()) or together.wait(), concurrency=24):
        memory.drain()
        wait_until("16 are left", lambda: sum(thread.is_alive() for thread in threads) == 16)


@pytest.mark.parametrize("is_coroutine", [False, True])
@pytest.mark.parametrize("end", ["returns", "raises", "is late"])
def test_what_a_job_has_held_is_freed_without_the_garbage_collector(memory, monkeypatch, is_coroutine, end):
    monkeypatch.setattr(claims.log, "disabled", True)  # pytest keeps the records, with their tracebacks
    tally, held = Tally.on(memory), []

    def handle(_):
        held.append(weakref.ref(large := set()))
        if end == "is late":
            wait_until("it is fenced", lambda: FENCE.get().is_over)
        if end != "returns":
            raise ValueError(large)
        return large

    async def handle_async(job):
        if end == "is late":
            held.append(weakref.ref(large := set()))
            await hang(large)
        return handle(job)

    tally.add(1)
    options = {"time_limit_s": 0.1, "retry_s": 0} if end == "is late" else {}
    gc.disable()
    try:
        with consume(tally.jobs, handle_async if is_coroutine else handle, stop_s=0, **options):
            wait_until("it is freed", lambda: held and held[0]() is None)
    finally:
        gc.enable()
