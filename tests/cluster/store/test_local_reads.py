"""A read by the local socket goes straight to Raft, and is admitted, counted and traced like a read at the port."""

import subprocess
import sys
from time import monotonic

import pytest

from quorate import Refused, Replicated, SyncClient, Table, command, query
from quorate.internals import async_client, has_local_socket
from quorate.testing import Servers
from storage.kv.messages.commit_protocol import Fetch
from storage.kv.messages.protocol import decode_result, encode
from tests.support.command import environment
from tests.support.waiting import DEADLINE_S, wait_until
from transport import keys
from transport.protocol import LINEARIZABLE, OVER_RATE, Code, ForStore, Request, decode_payload, encode_payload

pytestmark = pytest.mark.cluster


@pytest.fixture
def start(cluster, tmp_path):
    """Starts a server with a key, and returns it with a client that may only read `shop/`."""
    keys.save(tmp_path / "key", keys.generate())
    keys.save(tmp_path / "reader", keys.limited_client(keys.load(tmp_path / "key"), "read", ("shop/",)))
    cluster.key = tmp_path / "key"

    def started(*options):
        server = cluster.add(*options)
        server.start()
        cluster.leader()
        server.put("shop/a", "1")
        client = SyncClient(server.address, key=tmp_path / "reader", timeout_s=DEADLINE_S)
        wait_until("the client has a local socket", lambda: has_local_socket(client))
        return server, client

    return started


def ask(client, fetch):
    """The server's response at the local socket. The client's own route would hide a refusal."""
    request = Request(
        0, "read", encode_payload((encode(fetch), LINEARIZABLE)), 1000 * round(DEADLINE_S), for_store=True
    )
    return async_client(client)._local._exchange(request, monotonic() + DEADLINE_S)


def reads_of(server):
    return server.ask("requests")["reads"]["requests"]


def rows(response):
    assert response.code == Code.OK, response.message
    return decode_result(decode_payload(response.payload)[0])


def test_a_short_read_skips_the_gateway_and_is_in_the_metrics(start):
    server, client = start()
    with client:
        handled, counted = server.actor("gateway")["handled"], reads_of(server)
        for _ in range(100):
            assert rows(ask(client, Fetch(["shop/a"], [], []))).rows[0][0] == b"1"
        assert server.actor("gateway")["handled"] - handled < 50
        assert reads_of(server) - counted >= 100


def test_a_long_read_still_waits_in_the_gateway(start):
    server, client = start()
    with client:
        handled = server.actor("gateway")["handled"]
        for _ in range(50):
            assert rows(ask(client, Fetch([], [("shop/", "shop/z", False, 1_000)], []))).pages[0][0] == [
                ("shop/a", b"1")
            ]
        assert server.actor("gateway")["handled"] - handled >= 100


def test_a_limited_key_is_refused_in_the_same_words_as_at_the_port(start):
    _, client = start()
    fetch = Fetch(["shop/a", "till/a"], [], [])
    with client:
        response = ask(client, fetch)
        with pytest.raises(Refused) as at_port:
            client.read(ForStore(encode(fetch)))
    assert (response.code, response.payload) == (Code.REFUSED, b"")
    assert response.message in str(at_port.value)


def test_reads_at_the_port_and_by_the_local_socket_share_one_rate_limit(start):
    _, client = start("--rate-limit", "1")
    fetch = Fetch(["shop/a"], [], [])

    def is_refused_after_a_read_at_the_port():
        client.read(ForStore(encode(fetch)))
        return (response := ask(client, fetch)).code == Code.OVERLOADED and response

    with client:
        response = wait_until("the second read within a second is refused", is_refused_after_a_read_at_the_port)
    assert (response.payload, "--rate-limit of 1" in response.message) == (OVER_RATE, True)


TRACED = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
spans, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(spans))
trace.set_tracer_provider(provider)

from quorate import Replicated, SyncClient, query
from quorate.internals import has_local_socket
from quorate.testing import Servers
from tests.support.waiting import wait_until
from transport.client import own_server

own_server.PATIENCE_S = 60

class Shop(Replicated, name="shop"):
    total: int = 0

    @query
    def look(self):
        return self.total

with Servers() as servers, SyncClient(*servers.addresses, timeout_s=240) as client:
    wait_until("it has a local socket", lambda: has_local_socket(client))
    Shop.on(client).look()
    by_id = {span.context.span_id: span for span in spans.get_finished_spans()}
    (call,) = (span for span in by_id.values() if span.name == "quorate Shop.look")
    traced = (span for span in by_id.values() if span.context.trace_id == call.context.trace_id)
    (read,) = (span for span in traced if span.name == "gateway read")
    assert by_id[read.parent.span_id].parent.span_id == call.context.span_id
    print(read.attributes["quorate.role"], client._thread().client._local._pool._idle != [])
"""


@pytest.mark.slow
def test_the_servers_span_is_below_that_of_the_query():
    said = subprocess.check_output([sys.executable, "-c", TRACED], env=environment({}), timeout=DEADLINE_S)
    assert said.split() == [b"leader", b"True"]


def test_a_query_runs_twice_only_when_it_first_outgrows_one_fetch(monkeypatch):
    # After a late answer the client does without the local socket, and then queries take another path.
    monkeypatch.setattr("transport.client.own_server.PATIENCE_S", DEADLINE_S)
    runs = []

    class Chain(Replicated, name="chain"):
        links: Table[int, int]

        @command
        def fill(self) -> None:
            self.links.update({key: (key * 7 + 13) % 97 for key in range(97)})

        @query
        def follow(self, steps: int) -> int:
            runs.append(steps)
            key = 2
            for _ in range(steps):
                key = self.links[key]
            return key

    with Servers(1) as servers, SyncClient(*servers.addresses, timeout_s=DEADLINE_S) as client:
        wait_until("the client has a local socket", lambda: has_local_socket(client))
        chain = Chain.on(client)
        chain.fill()
        assert [chain.follow(steps) for steps in (3, 3, 1, 1, 3, 3, 1, 3)] == [69, 69, 27, 27, 69, 69, 27, 69]
    assert runs == [3, 3, 1, 1, 3, 3, 3, 1, 3]


class Register(Replicated, name="register"):
    values: Table[int, int]

    @command
    def set(self, value: int) -> None:
        self.values[0] = value

    @query
    def get(self) -> int:
        return self.values.get(0, 0)


@pytest.mark.slow
def test_a_query_beside_a_leader_that_was_cut_off_sees_the_new_leaders_write(cluster):
    old, others = cluster.form().leader(), cluster.followers()
    with SyncClient(old.address, timeout_s=DEADLINE_S) as client:
        wait_until("the client has a local socket", lambda: has_local_socket(client))
        register = Register.on(client)
        register.set(1)
        assert [register.get(), register.get()] == [1, 1]  # The second call takes the short path.
        cluster.isolate(old)
        with SyncClient(cluster.leader(others).address, timeout_s=DEADLINE_S) as writer:
            Register.on(writer).set(2)
        assert register.get() == 2
