"""One `SyncClient` wherever programs have one: in threads, under signals, beside event loops, at the program's end."""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from quorate import Client, OutcomeUnknown, SyncClient, Unreachable
from storage.kv.messages.protocol import put
from tests.ports import free_ports
from tests.support.command import environment
from tests.support.waiting import wait_until
from tests.unit.transport.client.fakes import HANG_UP, FakeServer, Script, Served, count, row
from transport.protocol import Request


def test_threads_share_a_client() -> None:
    """Each gets its own answers, and their calls share requests and one session."""
    port, callers = free_ports(1), 32
    all_wait = threading.Barrier(callers + 1)

    def work(number: int) -> list[bytes]:
        all_wait.wait()
        found = []
        for value in range(5):
            client.kv.put(f"k{number}", f"{number}-{value}")
            one = client.kv.get(f"k{number}")
            found.append(one.value if one else b"")
        return found

    with SyncClient(f"127.0.0.1:{port}", timeout_s=60) as client, ThreadPoolExecutor(callers) as pool:
        answers = [pool.submit(work, number) for number in range(callers)]
        all_wait.wait()
        wait_until("all calls wait for a server", lambda: len(client._thread().client._calls._all_queues[0]) == callers)
        with FakeServer(Script(), port) as server:
            for number, answer in enumerate(answers):
                assert answer.result() == [f"{number}-{value}".encode() for value in range(5)]
            assert count(server, "session.open") == 1
            assert len(next(r for r in server.requests if r.op == "session.propose").payload) > 16 * callers


def test_a_write_that_was_applied_without_an_answer_is_applied_once() -> None:
    """The leader applied it and died before it said so: the client asks the other server, and a thread only waits."""
    script = Script()

    def apply_and_die(request: Request) -> Served:
        script.apply(request)
        return HANG_UP

    dying = Script(apply_and_die, script.machine)
    with FakeServer(script) as one, FakeServer(dying) as two:
        script.rows = dying.rows = [row(one, "follower"), row(two, "leader")]
        with SyncClient(one.address, timeout_s=20) as client:
            inner = client._thread().client
            wait_until("the leader is known", lambda: inner._servers.leader and inner._servers.links[two.address].is_up)
            assert client.kv.put("a", "1") == 1
            assert client.kv.put("b", "2") == 2

        assert (count(one, "write"), count(two, "write")) == (2, 1)


def test_an_idle_client_writes_again_after_its_server_restarts() -> None:
    """The next write is made."""
    port, script = free_ports(1), Script()
    with SyncClient(f"127.0.0.1:{port}", timeout_s=20) as client:
        for revision in (1, 2, 3):
            with FakeServer(script, port):
                assert client.kv.put("a", "x") == revision


def test_an_operation_by_name_goes_to_the_first_address() -> None:
    """Also if the addresses are one setting."""
    with FakeServer(Script()) as first, FakeServer(Script()) as other:
        client = SyncClient(f" {first.address}, {other.address}")
        assert client.call("info") == {"op": "info"}
        assert (count(first, "info"), count(other, "info")) == (1, 0)


def test_connecting_is_within_the_time_of_a_call() -> None:
    """A program that begins before its servers waits for them, and no longer than it wants to."""
    address = f"127.0.0.1:{free_ports(1)}"
    with SyncClient(address, timeout_s=3600) as client, pytest.raises(Unreachable, match=address):
        client.kv.put("a", "1", timeout_s=0.2)


def test_closing_ends_the_calls_of_other_threads() -> None:
    """Nobody is left waiting, and nothing can be asked afterwards, unless it is opened again."""
    with FakeServer(Script(lambda _: None)) as server, ThreadPoolExecutor(1) as pool:
        client = SyncClient(server.address, timeout_s=60)
        waiting = pool.submit(client.kv.put, "a", "1")
        wait_until("the write is under way", lambda: count(server, "write") == 1)
        client.close()
        with pytest.raises(OutcomeUnknown):
            waiting.result()
        with pytest.raises(Unreachable, match="closed"):
            client.kv.get("a")
        client.close()
        with client:
            assert client.kv.get("a") is None


def _descriptors() -> int:
    return len(os.listdir("/dev/fd"))


def test_a_client_that_is_dropped_ends_by_itself() -> None:
    """With its connections and its thread, as soon as nobody has it, its `kv`, or a watch of it."""
    with FakeServer(Script()) as server:
        gc.collect()
        before = _descriptors()
        kv = SyncClient(server.address).kv
        assert kv.get("a") is None
        assert _descriptors() > before
        del kv
        wait_until("everything is closed", lambda: _descriptors() <= before)


@pytest.mark.filterwarnings("ignore:Unclosed context:ResourceWarning")
def test_an_asyncio_client_that_is_dropped() -> None:
    """Its sockets are collected together with their context, which would wait for them for ever."""

    async def forget(address: str) -> None:
        client = Client(address)
        await client.connect()
        await client.kv.get("a")

    with FakeServer(Script()) as server:
        asyncio.run(forget(server.address))
        gc.collect()


async def test_a_blocking_call_works_inside_a_running_event_loop() -> None:
    """A notebook is one: its cells call from inside of a running loop."""
    with FakeServer(Script()) as server, SyncClient(server.address) as client:
        assert client.kv.put("a", "1") == 1
        assert client.kv.get("a") is not None


class Interrupted(Exception):  # noqa: N818 - raised by a signal, as Celery's SoftTimeLimitExceeded
    """By the handler of a signal."""


def test_a_signal_that_breaks_a_call_off_breaks_nothing_else() -> None:
    """Wherever it comes, the next calls are answered: a worker with a time limit goes on with its next task."""

    def interrupt(number: int, frame: object) -> None:
        raise Interrupted

    broken_off = 0
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with FakeServer(Script()) as server, SyncClient(server.address, timeout_s=20) as client:
            client.kv.put("a", "0")
            for step in range(300):
                try:
                    signal.setitimer(signal.ITIMER_REAL, 0.0001 + step * 0.000005)
                    for _ in range(50):
                        client.propose(put("a", b"1"))
                except Interrupted:
                    broken_off += 1
                signal.setitimer(signal.ITIMER_REAL, 0)
                with suppress(Interrupted):
                    client.propose(put("a", b"2"))
            assert client._thread().client._calls._under_way <= 0
    finally:
        signal.signal(signal.SIGALRM, before)
    assert broken_off > 100


def test_a_signal_as_an_early_answer_is_noticed_leaves_the_connection_working(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine each answer may be there before `send` returns, and then the socket wakes nobody."""
    with FakeServer(Script()) as server, SyncClient(server.address, timeout_s=20) as client:
        client.kv.put("a", "0")
        loop, caller = client._thread().loop, threading.get_ident()
        (link,) = client._thread().client._servers.links.values()
        send, call_soon = link._socket_send, loop.call_soon

        def send_slowly(frame, flags):
            send(frame, flags)
            link._socket.poll()

        def interrupted_once(callback, *arguments, **options):
            if callback == link._read and threading.get_ident() == caller:
                monkeypatch.setattr(loop, "call_soon", call_soon)
                raise Interrupted
            return call_soon(callback, *arguments, **options)

        loop.enter(loop.remove_reader, link._fds[0])
        loop.enter(monkeypatch.setattr, link, "_socket_send", send_slowly)
        monkeypatch.setattr(loop, "call_soon", interrupted_once)
        with pytest.raises(Interrupted):
            list(map(client.kv.get, ["a"] * 1_000))

        client.kv.put("a", "1")
        assert client.kv.get("a").value == b"1"


def test_a_call_from_a_finalizer_is_refused() -> None:
    """Python may run it in the midst of a call, whose end it would wait for."""
    with FakeServer(Script()) as server, SyncClient(server.address) as client:
        client.kv.put("a", "1")
        with pytest.raises(RuntimeError, match="cannot be used in __del__"):
            client._thread().loop.enter(lambda: client.kv.get("a"))
        assert client.kv.get("a") is not None


def test_a_client_is_passed_to_a_process_that_was_not_forked() -> None:
    """Pickled, as `multiprocessing` does it: the other process has a client of its own, with the same settings."""
    with FakeServer(Script()) as server, SyncClient(server.address, timeout_s=20, exactly_once=False) as client:
        client.kv.put("a", "1")
        with pickle.loads(pickle.dumps(client)) as other:  # noqa: S301 - our own
            assert other.kv.put("a", "2") == 2
        assert count(server, "session.open") == 0


FORKS_IN_C = """
import ctypes, os, sys
from quorate import SyncClient
with SyncClient(sys.argv[1], timeout_s=20) as client:
    client.kv.put("a", "parent")
    child = ctypes.PyDLL(None).fork()
    if not child:
        try:
            client.kv.put("a", "child")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    print(client.kv.get("a").value.decode())
"""


def test_a_child_forked_from_c_connects_anew() -> None:
    """A server in C may fork its workers without telling: the child's client connects anew all the same.

    It runs in a process of its own, since a thread of another test could hold Python's lock at the fork.
    """
    with FakeServer(Script()) as server:
        command = [sys.executable, "-c", FORKS_IN_C, server.address]
        run = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
    assert (run.returncode, run.stdout) == (0, "child\n"), run.stderr


FORGETS = """
import os, sys, threading
from quorate import SyncClient
client = SyncClient(sys.argv[1], timeout_s=60)
client.kv.put("a", "1")
threading.Thread(target=lambda: client.kv.put("wait", "1"), daemon=True).start()
print("done", flush=True)
"""


def test_a_program_that_closes_nothing_ends() -> None:
    """Though a daemon thread of it waits for an answer still."""
    script = Script()
    script.propose = lambda request: None if b"wait" in request.payload else script.apply(request)
    with FakeServer(script) as server:
        command = [sys.executable, "-c", FORGETS, server.address]
        run = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
    assert (run.returncode, run.stdout, run.stderr) == (0, "done\n", "")


@pytest.mark.filterwarnings("ignore:Unclosed context:ResourceWarning")
def test_a_client_whose_loop_has_ended() -> None:
    """A program that runs several loops and closes nothing can connect it again, or close it."""

    async def use(client: Client) -> None:
        await client.connect()
        await client.kv.put("a", "1")

    def use_twice(address: str) -> None:
        client = Client(address)
        asyncio.run(use(client))
        asyncio.run(use(client))
        asyncio.run(client.close())
        assert not client.is_open

    with FakeServer(Script()) as server:
        use_twice(server.address)
        gc.collect()


async def test_a_client_refuses_calls_from_another_loop_or_thread() -> None:
    """It says whose it is, and what to take instead; it would wait for ever."""
    with FakeServer(Script()) as server:
        async with Client(server.address) as client:
            with pytest.raises(RuntimeError, match="create a Client for each loop, or use a SyncClient from threads"):
                await asyncio.to_thread(asyncio.run, client.kv.get("a"))
            assert await client.kv.get("a") is None
