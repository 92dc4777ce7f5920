"""Threads reach the server on their host by its local socket, and do without it when it fails."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from math import inf
from threading import Thread

import pytest

from quorate import Client, ClientError, NodeConfig, OutcomeUnknown, SyncClient, hosted
from quorate.internals import (
    async_client,
    has_local_socket,
    propose_own,
    propose_own_blocking,
    read_from_local_server,
    read_from_local_server_blocking,
)
from storage.kv.messages.protocol import decode_result, get, put
from tests.cluster.harness import generate, lose, recover
from tests.laptops import harness as laptops
from tests.support.bank import Bank
from tests.support.local_reader import LOCAL_READER
from tests.support.server import HOST
from tests.support.waiting import DEADLINE_S, PERIOD_S, wait_until
from transport.client import local_route, own_server
from transport.protocol import LINEARIZABLE, ForStore
from transport.telemetry import tracing

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def patient(monkeypatch):
    """A busy machine does not pass for a silent server."""
    monkeypatch.setattr(own_server, "PATIENCE_S", DEADLINE_S)


def connected(server):
    """A client that has a session and a local socket."""
    client = SyncClient(server.address, key=server.key, timeout_s=4 * DEADLINE_S)
    client.kv.put("first", "")
    ready(client)
    return client


def ready(client):
    def answers():
        with suppress(local_route.NotSentError):
            return has_local_socket(client) and async_client(client)._local.read(get("first"), LINEARIZABLE, DEADLINE_S)

    wait_until("the local socket answers", answers)


def write(client, key, value=b""):
    """The revision of a put.  One that is applied twice takes two."""
    return decode_result(propose_own_blocking(client, put(key, value))).revision


def read(client, key):
    return read_from_local_server_blocking(client, get(key)[:], LINEARIZABLE)


def local_requests(server):
    return server.ask("links")["local_requests"]


def once_sent(monkeypatch, action):
    """Run an action between the next request and the reading of its answer."""
    receive = local_route._receive

    def after_action(socket, until):
        monkeypatch.setattr(local_route, "_receive", receive)
        action(socket)
        return receive(socket, until)

    monkeypatch.setattr(local_route, "_receive", after_action)


@pytest.mark.usefixtures("patient")
def test_short_lived_threads_share_one_session_and_few_connections(shared):
    own = shared.followers()[0]
    with connected(own) as client:
        inner, before, revision = async_client(client), local_requests(own), write(client, "a")
        session, pool = inner._calls.session, inner._local._pool
        for _ in range(40):
            thread = Thread(target=write, args=(client, "a"))
            thread.start()
            thread.join()
        assert local_requests(own) > before
        assert len(pool._open) == 1

        with ThreadPoolExecutor(40) as threads:
            revisions = sorted(threads.map(write, [client] * 200, map(str, range(200))))

        assert revisions == [*range(revision + 41, revision + 241)]
        assert (inner._calls.session, session._first_open) == (session, session._next)
    wait_until("all are closed", lambda: not pool._open)


@pytest.mark.usefixtures("patient")
def test_large_commands_and_answers_arrive_whole(shared):
    with connected(shared.leader()) as client:
        for size in (100_000, 1_000_000):
            write(client, "large", value := os.urandom(size))
            assert value in wait_until("it answers", lambda: read(client, "large"))


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, TimeoutError])
def test_an_interrupt_reaches_the_caller_and_leaves_no_answer_to_the_next_call(shared, monkeypatch, interrupt):
    """A TimeoutError is an OSError, like the socket's own errors."""

    def handler(*_):
        raise interrupt

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with connected(shared.leader()) as client:
            client.kv.put_many({"ann": "for ann", "bob": "for bob"})
            for call in (read, write):
                once_sent(monkeypatch, lambda one: one.wait(DEADLINE_S) and signal.raise_signal(signal.SIGUSR1))
                with pytest.raises(interrupt):
                    call(client, "ann")
                assert b"for bob" in wait_until("it answers", lambda: read(client, "bob"))
                ready(client)
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.usefixtures("patient")
def test_closing_the_client_leaves_a_sent_command_in_doubt(shared, monkeypatch):
    with connected(shared.leader()) as client:
        once_sent(monkeypatch, lambda one: (one.wait(DEADLINE_S), one.recv(1_000), client.close()))
        with pytest.raises(OutcomeUnknown):
            write(client, "closed", b"applied")
    assert shared.leader().get("closed") == b"applied"


FORKS = f"""{LOCAL_READER}
(socket,) = async_client(client)._local._pool._idle
if not os.fork():
    assert socket.fileno() == -1
    check("bob")
    client.close()
    os._exit(0)
assert os.wait()[1] == 0
check("ann")
assert async_client(client)._local._pool._idle == [socket]
"""
TRACES = f"""
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
spans, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(spans))
trace.set_tracer_provider(provider)
{LOCAL_READER}
from storage.kv.messages.protocol import put
pool, sent = async_client(client)._local._pool, []
pool.ask = lambda body, until, ask=pool.ask: sent.append(body) or ask(body, until)
spans.clear()
check("ann")
propose_own_blocking(client, put("ann", b""))
for span, body in zip(spans.get_finished_spans(), sent, strict=True):
    assert b"%016x" % span.context.span_id in body
print(len(sent))
"""


def test_each_request_has_a_span_and_carries_it_to_the_server(shared):
    command = [sys.executable, "-c", TRACES, shared.leader().address]
    assert subprocess.check_output(command, timeout=DEADLINE_S).split() == [b"2"]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("circumstance", ["traced", "socket lost"])
def test_a_stale_query_fetches_a_row_that_the_copy_lacks(shared, monkeypatch, circumstance):
    """In both circumstances the request for the local socket also becomes an ordinary call of the client."""

    def lost(*_):
        raise local_route.NotSentError

    monkeypatch.setattr(tracing, "is_on", lambda: circumstance == "traced")
    with connected(shared.leader()) as client:
        bank = Bank.on(client, circumstance)
        bank.set(dict.fromkeys(range(1_500), 7))
        if circumstance == "socket lost":
            monkeypatch.setattr(async_client(client)._local, "read", lost)

        assert bank.balances.stale(1, 1_400).answer == [7, 7]


@pytest.mark.usefixtures("patient")
async def test_a_task_can_send_its_own_server_a_query_that_is_marked_for_the_store(shared):
    async with Client(shared.leader().address, timeout_s=DEADLINE_S) as client:
        await client.kv.put("marked", "found")
        while not (answer := await read_from_local_server(client, ForStore(get("marked")), LINEARIZABLE)):  # noqa: ASYNC110
            await asyncio.sleep(PERIOD_S)
        assert b"found" in answer


def test_a_hosted_program_has_the_socket_on_macos_and_under_a_long_path(cluster):
    source = f"""
import sys, quorate
host = quorate.hosted(quorate.NodeConfig(sys.argv[2], bind=sys.argv[1]), timeout_s=60)
host.start()
{LOCAL_READER}
print(async_client(client)._local._pool._ticket.name.decode())
client.close()
host.__exit__(None, None, None)
"""
    command = [sys.executable, "-c", source, f"{HOST}:{cluster.port(0)}", cluster.folder / ("long" * 40)]
    name = subprocess.check_output(command, env=os.environ | laptops.AS_MACOS, timeout=DEADLINE_S).strip()
    assert os.path.isabs(name)
    wait_until("its file is removed", lambda: not os.path.exists(name))


def test_a_child_gets_its_own_answers_and_leaves_its_parents_connection_open(shared):
    subprocess.run([sys.executable, "-c", FORKS, shared.followers()[0].address], check=True, timeout=DEADLINE_S)


def test_a_command_is_applied_once_whatever_becomes_of_the_hosts_server(cluster, monkeypatch):
    """The socket is used again when the server is back."""
    own = cluster.form().followers()[0]

    def after_its_commit(fail):
        def action(socket):
            assert socket.wait(DEADLINE_S)
            socket.recv(1_000)  # The answer is lost.
            fail()

        return lambda: once_sent(monkeypatch, action)

    faults = [
        (after_its_commit(own.kill), own.start),
        (after_its_commit(lambda: own.crash("links")), bool),
        (lambda: own.crash("gateway"), bool),
        (own.pause, own.resume),  # It forwards its copy when it wakes up.
        (lambda: cluster.isolate(own), cluster.heal),
    ]
    with connected(own) as client:
        for fail, repair in faults:
            revision = write(client, "a")
            ready(client)
            fail()
            assert write(client, "a") == revision + 1
            repair()
            ready(client)
            assert write(client, "a") == revision + 2


@pytest.mark.usefixtures("patient")
def test_a_command_in_doubt_is_not_sent_to_a_recovered_cluster(cluster, monkeypatch):
    lost, address = cluster.form(1).leader(), f"{HOST}:{cluster.port(1)}"
    host = hosted(NodeConfig(cluster.folder / "a", name="a", bind=address, peers=(lost.address,)), timeout_s=DEADLINE_S)
    with host as client:
        wait_until("it votes", host.is_ready)
        write(client, "first")
        ready(client)

        def recover_meanwhile(socket):
            assert socket.wait(DEADLINE_S)
            socket.recv(1_000)
            lose(lost)
            assert recover(address).code == 0
            ready(client)

        once_sent(monkeypatch, recover_meanwhile)
        with pytest.raises(ClientError, match="recovered") as raised:
            write(client, "a")
        assert not raised.value.certainly_not_applied
        assert write(client, "a") + 1 == write(client, "a")


def test_a_client_gets_a_ticket_in_each_stage_of_a_rotation(cluster, tmp_path):
    cluster.key, new = generate(tmp_path / "old"), generate(tmp_path / "new")
    own = cluster.form(1).leader()
    with connected(own) as client:
        revision = write(client, "a")
        for number, step in enumerate((str(new), "--finish"), 1):
            assert own.cli("keys", "rotate", step).code == 0
            cluster.key.write_text(new.read_text())
            assert write(client, "a") == revision + number
            ready(client)


async def test_a_tasks_command_goes_to_the_leader_when_the_hosts_follower_is_frozen(shared, monkeypatch):
    monkeypatch.setattr(local_route.CommitTimes, "tries_follower", lambda _: True)
    own = shared.followers()[0]
    async with Client(own.address, timeout_s=DEADLINE_S) as client, asyncio.timeout(2 * DEADLINE_S):
        while min(client._local.commit_times._by_follower) == inf:
            revision = decode_result(await propose_own(client, put("a", b""))).revision
        own.pause()
        try:
            assert decode_result(await propose_own(client, put("a", b""))).revision == revision + 1
        finally:
            own.resume()
