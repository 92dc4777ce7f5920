"""Each call has its own fate, whatever happens to the calls beside it and to its own thread."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest

from quorate import Client, Conflict, NoLeader, OutcomeUnknown, SyncClient
from quorate.replicated.calls import batchers, links, thread_batcher
from quorate.replicated.calls import call as calls
from quorate.replicated.calls.runner import runner_of
from quorate.replicated.calls.thread_batcher import ThreadBatcher
from quorate.replicated.transactions.transaction import Transaction
from quorate.testing import Servers
from storage.kv.messages import protocol as kv
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.support.command import environment

Method = Callable[[Transaction], Any]


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """A server for all tests."""
    with Servers() as servers:
        yield servers.addresses[0]


@pytest.fixture
def client(address: str) -> Iterator[SyncClient]:
    """A patient client of that server."""
    with SyncClient(address, timeout_s=30) as client:
        yield client


@pytest.fixture
def on_signal() -> Iterator[Callable[[Any], object]]:
    """Sets the handler of SIGUSR1."""
    before = signal.getsignal(signal.SIGUSR1)
    yield lambda handler: signal.signal(signal.SIGUSR1, handler)
    signal.signal(signal.SIGUSR1, before)


def run(client: SyncClient, method: Method) -> Any:
    """The result of a blocking call."""
    return runner_of(client).run(method).value


def steps(*parts: Method) -> Method:
    """A method that does these in order, and returns the last one's result."""
    return lambda tx: [part(tx) for part in parts][-1]


class Slow(Client):
    """A client of a store in memory. Its requests take `request_s` by a clock of its own, or wait for `gate`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, request_s: float = 0.0) -> None:
        super().__init__(timeout_s=1)
        self.store, self.now, self.request_s = KeyValueStore(), 1e12, request_s
        self.store.at_cluster_level(LEVEL)
        self.gate, self.is_asked = asyncio.Event(), asyncio.Event()
        self.gate.set()
        monkeypatch.setattr(calls, "monotonic", lambda: self.now)

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        await self._travel(timeout_s)
        return self.store.read(query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        await self._travel(timeout_s)
        self.store.advance(self.store.time_ms + 10)
        return self.store.apply(command)

    async def _travel(self, timeout_s: float | None) -> None:
        assert timeout_s is not None
        self.is_asked.set()
        await self.gate.wait()
        self.now += min(self.request_s, timeout_s)
        if timeout_s < self.request_s:
            raise OutcomeUnknown("no answer in time")

    async def run(self, method: Method) -> Any:
        return (await runner_of(self).run_async(method)).value


# --- interrupts -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "stride"),
    [
        pytest.param("threads", 23, marks=pytest.mark.slow),
        pytest.param("tasks", 23, marks=pytest.mark.slow),
        *(pytest.param(kind, 1, marks=pytest.mark.long) for kind in ("threads", "tasks")),
    ],
)
def test_calls_survive_an_interrupt_at_any_line(kind: str, stride: int, address: str, seed: int) -> None:
    """Each ends with its own outcome and in time, and the next call works. Greenlets: tests/recipes/test_gevent.py."""
    command = [sys.executable, "-m", "tests.support.interrupter", kind, address, str(seed), str(stride)]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=850, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, asyncio.CancelledError])
async def test_a_methods_own_exit_goes_to_its_caller(
    kind: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other calls of its batch are committed."""
    client = Slow(monkeypatch)

    def leave(_: Transaction) -> None:
        raise kind

    async def call(method: Method) -> object:
        try:
            return await client.run(method)
        except kind:
            return kind

    methods: list[Method] = [lambda tx: tx.put("a", b""), leave, lambda tx: tx.put("b", b"")]
    assert await asyncio.gather(*map(call, methods)) == [None, kind, None]
    assert len(client.store) == 2


@pytest.mark.usefixtures("by_port")
def test_a_time_limit_is_not_dropped_with_a_run_on_old_rows(client: SyncClient, on_signal: Any) -> None:
    """A method's own exception would be: the method runs again on the present rows."""
    key = uuid4().hex

    def ring(*_: object) -> None:
        raise TimeoutError

    def method(tx: Transaction) -> None:
        if tx.get(key) == b"old":
            signal.raise_signal(signal.SIGUSR1)

    on_signal(ring)
    run(client, steps(lambda tx: tx.get(key), lambda tx: tx.put(key, b"old")))
    client.kv.put(key, "new")
    with pytest.raises(TimeoutError):
        run(client, method)


async def test_a_signal_ends_the_task_whose_method_was_running(on_signal: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """As it would without batches. The calls before and after it are committed."""
    client = Slow(monkeypatch)

    def ring(*_: object) -> None:
        raise TimeoutError

    on_signal(ring)
    methods: list[Method] = [lambda tx: tx.add("n", 1)] * 2
    methods.insert(1, lambda _: signal.raise_signal(signal.SIGUSR1))
    got = await asyncio.gather(*map(client.run, methods), return_exceptions=True)
    assert [*map(type, got)] == [type(None), TimeoutError, type(None)]
    assert await client.run(lambda tx: tx.get("n")) == b"2"


def test_a_handler_can_call_in_the_midst_of_a_method(client: SyncClient, on_signal: Any) -> None:
    """The method itself cannot."""
    key = uuid4().hex
    on_signal(lambda *_: run(client, lambda tx: tx.add(key, 1)))
    run(client, steps(lambda _: signal.raise_signal(signal.SIGUSR1), lambda tx: tx.add(key, 1)))
    assert run(client, lambda tx: tx.get(key)) == b"2"
    with pytest.raises(RuntimeError, match="another transaction"):
        run(client, lambda _: run(client, lambda tx: tx.add(key, 1)))


def test_a_handler_can_call_in_the_midst_of_the_client(client: SyncClient, on_signal: Any) -> None:
    """The client's loop stands still meanwhile."""
    key = uuid4().hex
    on_signal(lambda *_: (client.kv.put(key, "1"), run(client, lambda tx: tx.add(key, 1))))
    client._thread().loop.enter(signal.raise_signal, signal.SIGUSR1)
    assert run(client, lambda tx: tx.get(key)) == b"2"


@pytest.mark.usefixtures("by_port")
def test_a_caller_runs_no_method_but_its_own(client: SyncClient) -> None:
    """So nothing that is aimed at its thread can end another call."""
    key = uuid4().hex

    def call(_: int) -> tuple[int, int]:
        # get_ident() will not do, because a new thread gets the same number as a thread that has just ended.
        thread = threading.get_native_id
        return thread(), run(client, steps(lambda tx: tx.add(key, 1), lambda _: thread()))

    with ThreadPoolExecutor(8) as pool:
        pairs = list(pool.map(call, range(200)))
    callers = {caller for caller, _ in pairs}
    assert all(runner == caller or runner not in callers for caller, runner in pairs)


# --- time -------------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("by_port")
def test_a_method_that_hangs_holds_up_no_other_call_for_good(client: SyncClient) -> None:
    """The next call takes over the batcher."""
    has_begun, may_end = threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        stuck = pool.submit(run, client, steps(lambda _: has_begun.set(), lambda _: may_end.wait()))
        try:
            has_begun.wait()
            run(client, lambda tx: tx.put(uuid4().hex, b""))
        finally:
            may_end.set()
        stuck.result()


@pytest.mark.usefixtures("by_port")
def test_a_call_leaves_a_batch_in_which_a_method_hangs(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It goes on alone after half its time, and is applied once."""
    key, now = uuid4().hex, [1e12]
    has_begun, may_start, may_end = threading.Event(), threading.Event(), threading.Event()
    monkeypatch.setattr(calls, "monotonic", lambda: now[0])
    monkeypatch.setattr(thread_batcher, "_SLEEP_MAX_S", 0.1)

    def hang(_: Transaction) -> None:
        if not may_end.is_set():
            now[0] += 16
        may_end.wait()

    with SyncClient(address, timeout_s=30) as client, ThreadPoolExecutor(3) as pool:
        batcher = runner_of(client)._batchers.of_commands(ThreadBatcher, "", None).own("")
        batcher._permit_s = 600
        try:
            pool.submit(run, client, steps(lambda _: has_begun.set(), lambda _: may_start.wait()))
            has_begun.wait()
            quick = pool.submit(run, client, lambda tx: tx.add(key, 1))
            stuck = pool.submit(run, client, hang)
            while len(batcher.queue) < 2:
                may_start.wait(0.001)
            may_start.set()
            quick.result()
        finally:
            may_start.set()
            may_end.set()
        stuck.result()
        assert run(client, lambda tx: tx.get(key)) == b"1"


async def test_the_timeout_bounds_the_sum_of_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each fetch alone would be in time."""
    client = Slow(monkeypatch, request_s=0.4)
    began = client.now
    with pytest.raises(NoLeader):
        await client.run(lambda tx: [tx.get(key) for key in "abcd"])
    assert client.now - began == pytest.approx(1, abs=0.01)


async def test_a_large_gather_may_take_longer_than_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its queue keeps moving, and no call waits for anything but the program's own work."""
    client, count = Slow(monkeypatch, request_s=0.2), 8 * batchers.BATCH_CALLS_MAX
    began = client.now
    await asyncio.gather(*(client.run(lambda tx: tx.add("n", 1)) for _ in range(count)))
    assert client.now - began > 1
    assert await client.run(lambda tx: tx.get("n")) == b"%d" % count


async def test_the_timeout_does_not_bound_running(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither that of slow methods on one loop, nor the fetches of a long one."""
    client = Slow(monkeypatch, request_s=0.02)

    def slow(tx: Transaction) -> None:
        client.now += 5
        tx.add("n", 1)

    def long(tx: Transaction) -> None:
        key = "start"
        for _ in range(200):
            key = f"{tx.get(key)!r}{uuid4().hex}"
        tx.add("n", 1)

    await asyncio.gather(*map(client.run, [slow] * 3))
    await client.run(long)
    assert await client.run(lambda tx: tx.get("n")) == b"4"


@pytest.mark.parametrize(
    ("method", "error"), [(lambda tx: tx.get("a"), NoLeader), (lambda tx: tx.put("a", b""), OutcomeUnknown)]
)
async def test_a_call_ends_in_time_though_its_batch_does_not(
    method: Method, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a commit that was sent leaves its outcome unknown."""
    client = Slow(monkeypatch)
    client.gate.clear()
    call = asyncio.create_task(client.run(method))
    await client.is_asked.wait()
    client.now += 2
    with pytest.raises(error):
        await call
    client.gate.set()


async def test_a_call_gets_no_conflict_for_what_another_has_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other one loses until its time is over."""
    client = Slow(monkeypatch, request_s=0.001)

    def loser(tx: Transaction) -> None:
        tx.put("total", tx.get("price") or b"")
        client.store.apply(kv.put_many({"price": uuid4().hex.encode()}))

    got = await asyncio.gather(client.run(loser), client.run(lambda tx: tx.add("visits", 1)), return_exceptions=True)
    assert [*map(type, got)] == [Conflict, type(None)]


async def test_calls_leave_the_default_pool_to_the_program(client: SyncClient) -> None:
    """A long call and the requests of a SyncClient end while that pool is full."""
    loop, may_end = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, may_end.wait)
    try:
        await runner_of(client).run_async(lambda tx: [tx.get(uuid4().hex) for _ in range(20)])
    finally:
        may_end.set()
        await busy


@pytest.mark.usefixtures("by_port")
def test_a_call_goes_on_at_once_if_no_thread_can_start(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python refuses new threads at exit, and so does a system at its limit. The call must not wait half its time."""

    def refuse(*_: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(thread_batcher, "_thread", SimpleNamespace(start_new_thread=refuse))
    monkeypatch.setattr(calls, "monotonic", lambda: 1e12)
    has_begun, may_end = threading.Event(), threading.Event()
    with SyncClient(address, timeout_s=30) as client, ThreadPoolExecutor(2) as pool:
        batcher = runner_of(client)._batchers.of_commands(ThreadBatcher, "", None).own("")
        batcher._permit_s = 600
        try:
            pool.submit(run, client, steps(lambda _: has_begun.set(), lambda _: may_end.wait()))
            has_begun.wait()
            second = pool.submit(run, client, lambda _: "done")
            while not batcher.queue:
                may_end.wait(0.001)
            may_end.set()
            assert second.result(10) == "done"
        finally:
            may_end.set()
            monkeypatch.setattr(calls, "monotonic", lambda: 2e12)


# --- crowds -----------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("by_port")
@pytest.mark.parametrize("waited_s", [0, 400])
def test_a_crowd_sleeps_through_an_election_and_shares_its_commits(
    waited_s: int, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One thread watches the permit. After half their time the calls stay together, since alone they would conflict."""
    key, now, threads = uuid4().hex, [1e12], 50
    has_leader, reviewed, commits = threading.Event(), list[calls.MethodCall](), list[bytes]()
    propose, review = links.BatchLink.propose, calls.MethodCall.review

    async def propose_later(link: links.BatchLink, command: bytes) -> bytes:
        commits.append(command)
        has_leader.wait()
        return await propose(link, command)

    def note_review(call: calls.MethodCall) -> None:
        if now[0] == 1e12 + waited_s:
            review(call)
            reviewed.append(call)

    monkeypatch.setattr(calls, "monotonic", lambda: now[0])
    monkeypatch.setattr(links.BatchLink, "propose", propose_later)
    monkeypatch.setattr(calls.MethodCall, "review", note_review)
    monkeypatch.setattr(thread_batcher, "_SLEEP_MAX_S", 0.1 if waited_s else 600)
    with SyncClient(address, timeout_s=600) as client, ThreadPoolExecutor(threads) as pool:
        batcher = runner_of(client)._batchers.of_commands(ThreadBatcher, "", None).own("")
        batcher._permit_s = 600
        try:
            answers = pool.map(run, [client] * threads, [lambda tx: tx.add(key, 1)] * threads)
            while len(batcher.queue) < threads - 1:
                has_leader.wait(0.001)
            now[0] += waited_s
            while len(reviewed) < (threads - 1 if waited_s else 3):
                has_leader.wait(0.001)
            assert waited_s or len(set(reviewed)) == 1
        finally:
            has_leader.set()
        list(answers)
        assert len(commits) == 2
        assert run(client, lambda tx: tx.get(key)) == b"%d" % threads


@pytest.mark.usefixtures("by_port")
def test_the_next_in_line_takes_over_from_each_batch_that_hangs(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has gone to sleep for half its time, since it was not the first when it came."""
    monkeypatch.setattr(batchers, "BATCH_CALLS_MAX", 1)
    monkeypatch.setattr(batchers, "PERMIT_MAX_S", 0.1)
    monkeypatch.setattr(thread_batcher, "_SLEEP_MAX_S", 600)
    all_run = threading.Barrier(4, timeout=30)
    with SyncClient(address, timeout_s=100) as client, ThreadPoolExecutor(4) as pool:
        run(client, lambda tx: tx.add(uuid4().hex, 1))
        method = steps(lambda tx: tx.add(uuid4().hex, 1), lambda _: all_run.wait())
        assert sorted(pool.map(run, [client] * 4, [method] * 4)) == [0, 1, 2, 3]


# --- forks ------------------------------------------------------------------------------------------------------------

FORKS_IN_CALLS = """
import asyncio, os, sys
from quorate import SyncClient, Unreachable
from quorate.replicated.calls.runner import runner_of

client, key, children = SyncClient(sys.argv[1], timeout_s=30), sys.argv[2], []

def fork_once():
    children[:] = children or [os.fork()]

async def task():
    call = asyncio.create_task(runner_of(client).run_async(lambda tx: tx.add(key, 1)))
    await asyncio.sleep(0)
    loop = asyncio.get_running_loop()
    fork_once()
    asyncio._set_running_loop(loop)
    await call

try:
    asyncio.run(task()) if sys.argv[3] == "task" else runner_of(client).run(lambda tx: (fork_once(), tx.add(key, 1)))
except Unreachable as error:
    print(error, flush=True)
if children == [0]:
    os._exit(0)
os.wait()
"""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("caller", ["thread", "task"])
def test_a_call_that_a_fork_has_copied_commits_in_the_parent_only(
    caller: str, address: str, client: SyncClient
) -> None:
    """The copy raises. Greenlets: tests/recipes/test_gevent.py."""
    key = uuid4().hex
    command = [sys.executable, "-c", FORKS_IN_CALLS, address, key, caller]
    assert "started before a fork" in subprocess.check_output(command, env=environment(), text=True, timeout=90)
    assert run(client, lambda tx: tx.get(key)) == b"1"
