"""Watches, leases and locks of a program without asyncio, and the servers that `quorate.testing` gives its tests."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, islice
from types import FrameType

import pytest

from actors.raft.core.membership_changes import MembershipChanges
from quorate import Found, LeaseLost, LockBusy, Put, SyncClient, Unreachable, held_locks
from quorate.testing import Servers
from storage.kv.messages.protocol import decode_result, get
from storage.levels import LEVEL
from tests.support.command import environment
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def client(quorate_servers: Servers) -> SyncClient:
    """A client that nobody closes."""
    return SyncClient(*quorate_servers.addresses, timeout_s=20)


@pytest.mark.parametrize("quorate_servers", [3], indirect=True)
def test_servers_of_a_test_have_their_votes(client: SyncClient) -> None:
    """From the beginning: what a test says of a majority would otherwise depend on luck."""
    assert [row["voter"] for row in client.call("raft.peers")] == [True] * 3
    assert client.kv.put("a", "1") > 0


@pytest.mark.slow
def test_servers_of_a_test_begin_at_the_highest_level(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replicated calls would be refused below it, so it does not wait for the founders' answers to their leader."""
    raise_level, ticks = MembershipChanges.raise_level, count()
    monkeypatch.setattr(MembershipChanges, "raise_level", lambda changes: next(ticks) > 5 and raise_level(changes))
    with Servers(2) as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        assert client.status()["level"] == LEVEL


@pytest.mark.parametrize("quorate_servers", [3], indirect=True)
def test_operations_by_their_names(quorate_servers: Servers) -> None:
    """They are for the server at the first address: programs have one leave, or look at each."""
    for address in quorate_servers.addresses:
        client = SyncClient(address, *quorate_servers.addresses)
        client.kv.put("a", "1")
        assert client.call("status")["address"] == address
        answer, _, _ = client.call("read", [get("a"), "linearizable"])
        assert isinstance(decode_result(answer), Found)


def test_answered_calls_are_freed_without_a_garbage_collection(client: SyncClient) -> None:
    query = get("a")[:]
    before = sys.getrefcount(query)
    gc.disable()
    try:
        for _ in range(20):
            client.read(query)
        assert sys.getrefcount(query) < before + 10
    finally:
        gc.enable()


def test_a_watch_is_an_iterator(client: SyncClient) -> None:
    """It tells each change once, and goes on where it was left."""
    watch = client.kv.watch("watched/", prefix=True)
    with ThreadPoolExecutor(1) as pool:
        seen = pool.submit(lambda: [update.changes[0].value for update in islice(watch, 2)])
        for value in "123":
            client.kv.put("watched/a", value)
        assert seen.result() == [b"1", b"2"]
    assert next(iter(watch)).changes[0].value == b"3"
    assert watch.revision == client.kv.list("watched/").items[0].revision


def test_a_watch_ends_with_its_client(client: SyncClient) -> None:
    """A thread that follows keys for ever can be ended from outside."""
    watch = client.kv.watch("nothing/", prefix=True)
    with ThreadPoolExecutor(1) as pool:
        following = pool.submit(next, iter(watch))
        wait_until("it waits", lambda: not client._thread().client._calls.is_idle)
        client.close()
        with pytest.raises(Unreachable):
            following.result()


def test_a_key_lives_as_long_as_its_lease(client: SyncClient) -> None:
    """It is there inside of the `with`, and gone after it."""
    lease = client.lease(ttl_s=5)
    for _ in range(2):
        with lease:
            client.kv.put("leased", "1", lease=lease.id)
            assert lease.is_held
            with pytest.raises(RuntimeError, match="already in use"), lease:
                pass
        assert client.kv.get("leased") is None


def test_threads_hold_a_lock_one_at_a_time(client: SyncClient) -> None:
    """One at a time, each with a higher token; who does not want to wait for ever says so."""
    inside, tokens = threading.Lock(), []

    def work(number: int) -> None:
        with client.lock("shared", value=f"thread {number}") as lock:
            assert inside.acquire(blocking=False), "there are two holders"
            assert lock.is_held
            holder = client.holder("shared")
            assert holder is not None
            assert (holder.value, holder.revision) == (b"thread %d" % number, lock.token)
            assert client.kv.txn([lock.guard()], [Put("shared/done", b"%d" % number)]).succeeded
            tokens.append(lock.token)
            if number == 0:
                for timeout_s in (0, 0.2):
                    with pytest.raises(LockBusy), client.lock("shared", timeout_s=timeout_s):
                        pass
            inside.release()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert tokens == sorted(tokens)
    assert client.holder("shared") is None
    with client.lock("shared", timeout_s=0) as lock:
        assert lock.is_held


def test_a_lock_that_is_lost(client: SyncClient) -> None:
    """The thread cannot be stopped as a task is: the lock says so at once, and the end of the `with` raises it."""
    lock = client.lock("lost", ttl_s=3)
    lock.__enter__()
    client.kv.revoke(int(lock.key.rpartition("/")[2], 16))
    wait_until("the loss is noticed", lambda: not lock.is_held)
    with pytest.raises(LeaseLost):
        lock.__exit__(None, None, None)


class Interrupted(Exception):  # noqa: N818 - raised by a signal, as Celery's SoftTimeLimitExceeded
    """By the handler of a signal."""


def test_a_thread_that_is_interrupted_while_it_waits_leaves_the_queue(client: SyncClient) -> None:
    """The next in line does not wait for it."""

    def interrupt(number: int, frame: object) -> None:
        raise Interrupted

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with client.lock("busy"):
            signal.setitimer(signal.ITIMER_REAL, 0.3)
            with pytest.raises(Interrupted), client.lock("busy"):
                pass
            wait_until("its key is gone", lambda: len(client.kv.list("lock/busy/").items) == 1)
    finally:
        signal.signal(signal.SIGALRM, before)


@pytest.mark.parametrize("leaves", [False, True], ids=["enter", "leave"])
def test_a_thread_that_is_interrupted_at_any_step_holds_no_lock(client: SyncClient, leaves: bool) -> None:
    """Python runs the handlers of signals where a call begins, or returns from C: each such step is tried."""
    lock = client.lock("steps", ttl_s=3600)
    begin = partial(lock.__exit__, None, None, None) if leaves else lock.__enter__
    # Before `__exit__` has begun, it can do nothing.
    for step in count(2):
        if leaves:
            lock.__enter__()
        steps = count(1)

        def interrupt(frame: FrameType, event: str, arg: object) -> None:
            if event in ("call", "c_return") and next(steps) == step:  # noqa: B023 - it is called in this round
                raise Interrupted

        sys.setprofile(interrupt)
        try:
            begin()
        except Interrupted:
            pass
        else:
            break
        finally:
            sys.setprofile(None)
        wait_until(f"nobody holds the lock after step {step}", lambda: client.holder("steps") is None)
        assert not lock.is_held
        assert not held_locks.HOLDS.get(), "the thread's later commands would be refused"
    assert step > 10
    if not leaves:
        lock.__exit__(None, None, None)


def test_a_child_does_not_release_its_parents_lock(client: SyncClient) -> None:
    """It leaves the same `with`, holds nothing, and can wait for the lock itself."""
    with client.lock("forked") as lock:
        child = os.fork()
        if not child:
            code = 1
            try:
                if not lock.is_held:
                    lock.__exit__(None, None, None)
                    with pytest.raises(TimeoutError), client.lock("forked", timeout_s=0.5):
                        pass
                    code = 0
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert lock.is_held
        assert client.kv.txn([lock.guard()], [Put("forked", b"1")]).succeeded


HOLDS = """
import sys, threading
from quorate import SyncClient
client = SyncClient(*sys.argv[1:])
held = threading.Event()

def hold():
    with client.lock("daemon", ttl_s=3600):
        held.set()
        threading.Event().wait()

threading.Thread(target=hold, daemon=True).start()
held.wait()
"""


def test_the_end_of_a_program_gives_its_locks_back(client: SyncClient, quorate_servers: Servers) -> None:
    """Though a daemon thread holds one, and nobody would have it for an hour."""
    command = [sys.executable, "-c", HOLDS, *quorate_servers.addresses]
    run = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
    assert (run.returncode, run.stderr) == (0, "")
    assert client.holder("daemon") is None
