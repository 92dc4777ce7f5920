"""Traces of real servers and programs, sent by OpenTelemetry's SDK as OTLP.

This process never imports the SDK: clients of other tests would begin to trace.
"""

import asyncio
import json
import socket
import subprocess
import sys
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from secrets import token_hex
from threading import Thread
from urllib.request import Request, urlopen

import pytest
from google.protobuf.wrappers_pb2 import BytesValue
from grpclib.client import Channel, UnaryUnaryMethod
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.support.cluster import Cluster
from tests.support.command import ROOT, environment
from tests.support.waiting import wait_until

pytestmark = pytest.mark.operating

STATE = "shop=1,ot=th:8"

PROGRAM = """
import asyncio, contextlib, sys
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, export
from quorate import Client, ClientError, Node, NodeConfig, SyncClient
from storage.kv.messages.protocol import put

provider = TracerProvider()
provider.add_span_processor(export.BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
span = trace.get_tracer("shop").start_as_current_span
address, folder, bind = sys.argv[1:]

async def order(client, number):
    with span(f"order {number}"):
        await client.kv.put("secret-key", "secret-value")

async def main():
    async with Client(address, timeout_s=60) as client:
        await asyncio.gather(*(order(client, number) for number in range(20)))
        with span("look"):
            await client.kv.get("secret-key")
        with span("mistake"), contextlib.suppress(ClientError):
            await client.call("members", {"why": "secret-name"})
    async with Node(NodeConfig(data_dir=folder, bind=bind, http="off")) as node:
        with span("embedded"):
            await node.propose(put("secret-key", b""), timeout_s=60)

asyncio.run(main())
with SyncClient(address, timeout_s=60) as client, span("thread"):
    client.kv.put("secret-key", "secret-value")
"""

WORKER = """
import asyncio, sys, threading
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, export
from quorate import SyncClient, consume
from tests.support.consumer import Tally
from tests.support.waiting import wait_until

provider = TracerProvider()
provider.add_span_processor(export.BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
span = trace.get_tracer("shop").start_as_current_span

async def fail(job):
    with span("coroutine"):
        await asyncio.sleep(0)
    raise KeyError("secret-text")

with SyncClient(*sys.argv[1:], timeout_s=60) as client:
    tally, done = Tally.on(client, "secret-name"), []
    tally.add(*range(40))
    with consume(tally.jobs, span("function")(lambda job: done.append(job))):
        wait_until("all are done", lambda: len(done) == 40)
    tally.add(1)
    with consume(tally.jobs, tally.count):
        wait_until("it is done", tally.counted)
    tally.add(2)
    with consume(tally.jobs, fail, attempts=2, retry_s=0):
        wait_until("it is dead-lettered", tally.failed)
    tally.add(3)
    with consume(tally.jobs, lambda job: threading.Event().wait(), attempts=1, time_limit_s=0.05):
        wait_until("it is dead-lettered", lambda: len(tally.failed()) == 2)
"""


class Collector(ThreadingHTTPServer):
    """Keeps the spans that it is sent."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Export)
        self.spans, self.services = [], set()

    def ways(self):
        """For each span, the names from the first known span of its trace down to it, and the id of the trace."""
        by_id = {span.span_id: span for span in list(self.spans)}

        def way(span):
            return (*way(by_id.get(span.parent_span_id)), span.name) if span else ()

        return {(way(span), span.trace_id.hex()): span for span in by_id.values()}

    def wait(self, *names, trace=""):
        """The span at the end of this way."""

        def found():
            return [span for (way, of), span in self.ways().items() if way == names and trace in ("", of)]

        return wait_until(" > ".join(names), found)[0]


class _Export(BaseHTTPRequestHandler):
    def do_POST(self):
        size = int(self.headers["Content-Length"])
        for part in ExportTraceServiceRequest.FromString(self.rfile.read(size)).resource_spans:
            self.server.services.add(attribute(part.resource, "service.name"))
            self.server.spans.extend([span for scope in part.scope_spans for span in scope.spans])
        self.send_response_only(200)
        self.end_headers()


def attribute(span, name):
    """Its text."""
    return next(one.value.string_value for one in span.attributes if one.key == name)


@pytest.fixture
def collector(monkeypatch):
    """Processes that are started from now on export to it."""
    with Collector() as server:
        Thread(target=server.serve_forever, args=[0.02]).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "600")
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
        yield server
        server.shutdown()


def send(method, url, body, flags="01"):
    """Make a request within a new trace; returns the id of that."""
    trace = token_hex(16)
    headers = {"traceparent": f"00-{trace}-{token_hex(8)}-{flags}", "TraceState": STATE}
    urlopen(Request(f"http://{url}", body, headers, method=method)).close()
    return trace


def http_put(server, flags="01"):
    """A put by HTTP."""
    server.wait_log("HTTP: http")
    return send("PUT", f"{server.http}/v1/kv/secret-key?timeout=60", b"secret-value", flags)


async def grpc_put(port):
    """A put by gRPC."""
    trace = token_hex(16)
    async with Channel("127.0.0.1", port) as channel:
        # On the wire this is a PutRequest without a value.
        put = UnaryUnaryMethod(channel, "/etcdserverpb.KV/Put", BytesValue, BytesValue)
        metadata = {"traceparent": f"00-{trace}-{token_hex(8)}-01", "tracestate": STATE}
        await put(BytesValue(value=b"secret-key"), metadata=metadata)
    return trace


def run_program(cluster, server):
    """A program that traces itself."""
    arguments = [server.address, cluster.folder / "embedded", f"127.0.0.1:{cluster.port(4)}"]
    subprocess.run([sys.executable, "-c", PROGRAM, *arguments], cwd=ROOT, env=environment(), check=True)


async def test_a_request_is_one_trace_across_servers(collector, cluster):
    """By every way in, also where requests share a batch.  No span has a key or a value."""
    for index in range(3):
        cluster.add("--etcd", f"127.0.0.1:{cluster.port(index) + 2}").start()
    cluster.agree()
    leader, follower = cluster.leader(), cluster.followers()[0]
    follower.wait_log("etcd: http")
    hops = "gateway write", "leader write"

    unsampled = http_put(follower, flags="00")
    trace = http_put(follower)
    assert attribute(collector.wait("PUT /v1/kv/{key}", hops[0], trace=trace), "quorate.server") == follower.name
    last = collector.wait("PUT /v1/kv/{key}", *hops, trace=trace)
    assert (attribute(last, "quorate.server"), last.status.code, last.trace_state) == (leader.name, 0, STATE)
    collector.wait("PUT /v1/kv/{key}", trace=trace)
    assert {of for _, of in collector.ways()} == {trace}, f"nothing of {unsampled}, and nothing of looks"
    http_put(follower, flags="nonsense")

    body = json.dumps({"key": b64encode(b"secret-key").decode()}).encode()
    by_json = send("POST", f"127.0.0.1:{follower.port + 2}/v3/kv/put", body)
    for trace in (by_json, *await asyncio.gather(*(grpc_put(follower.port + 2) for _ in range(20)))):
        assert collector.wait("etcdserverpb.KV/Put", *hops, trace=trace).trace_state == STATE
    follower.put("secret-key", "of a client that does not trace")
    collector.wait(*hops)
    assert collector.services == {"quorate"}

    run_program(cluster, follower)
    for name in ("thread", *(f"order {number}" for number in range(20))):
        collector.wait(name, "quorate write", "gateway write")
    collector.wait("look", "quorate read", "gateway read")
    collector.wait("embedded", "gateway write")
    assert collector.wait("mistake", "quorate members").status.code == 2
    assert "secret" not in str(collector.spans)


def test_each_attempt_at_a_job_is_a_trace(collector, cluster):
    """With each kind of handler, also for quick items that share a request and for a function that never ends."""
    (server := cluster.add()).start()
    subprocess.run([sys.executable, "-c", WORKER, server.address], cwd=ROOT, env=environment(), check=True)
    job = "quorate process tally.jobs"
    ways = [way for way, _ in collector.ways()]
    assert [ways.count((job, child)) for child in ("function", "coroutine", "quorate Tally.count")] == [40, 2, 1]
    failed = [attribute(span, "error.type") for span in collector.spans if span.name == job and span.status.code]
    assert failed == ["KeyError", "KeyError", "TimeoutError"]
    assert "secret" not in str(collector.spans)


def test_the_release_before_works_with_traced_servers_and_clients(collector, cluster, previous):
    """As leader, as follower and as client."""
    cluster.program = previous
    (before,) = cluster.form(1).servers
    run_program(cluster, before)
    collector.wait("thread", "quorate write")
    cluster.program = Cluster.program
    today = cluster.form(1).servers[1]
    collector.wait("PUT /v1/kv/{key}", "gateway write", trace=wait_until("a put", lambda: http_put(today)))

    wait_until("a handover", lambda: cluster.leader() is today or not today.ask("raft.transfer", {"name": today.name}))
    for server in (before, today):
        put = [*previous, "kv", "put", "k", server.name, "--address", server.address]
        wait_until("a put", lambda put=put: subprocess.run(put, env=environment(), check=False).returncode == 0)
    collector.wait("gateway write")


@pytest.mark.parametrize(("propagators", "is_continued"), [("baggage", False), ("pigeon", True)])
def test_the_propagators_choose_the_headers(collector, cluster, monkeypatch, propagators, is_continued):
    """With an unknown one, the server warns and takes traceparent."""
    monkeypatch.setenv("OTEL_PROPAGATORS", propagators)
    (server,) = cluster.form(1).servers
    trace = http_put(server)
    assert (collector.wait("PUT /v1/kv/{key}").trace_id.hex() == trace) == is_continued
    assert ("OTEL_PROPAGATORS" in server.log_text()) == is_continued


@pytest.mark.parametrize("headers", ["Authorization: Bearer hush", "authorization=Bearer%0Ahush"])
def test_a_malformed_header_for_the_collector_is_not_quoted(collector, cluster, monkeypatch, headers):
    """The log names the variable."""
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", headers)
    (server,) = cluster.form(1).servers
    http_put(server)
    server.stop()
    assert "OTEL_EXPORTER_OTLP_HEADERS" in server.log_text()
    assert "hush" not in server.log_text()


def test_a_silent_collector_holds_nothing_up(cluster, monkeypatch):
    """Its queue overflows, writes go on, and the server ends while an export still waits."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
        monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "4")
        monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4")
        (server,) = cluster.form(1).servers
        for _ in range(20):
            http_put(server)
        server.wait_log("Queue.* full")
        assert server.stop() == 0
    server.wait_log("the last spans are lost")


@pytest.mark.parametrize(
    ("variable", "value", "line"),
    [("OTEL_TRACES_EXPORTER", "pigeon", "'pigeon' is not installed"), ("OTEL_BSP_MAX_QUEUE_SIZE", "-1", "OTEL_")],
)
def test_a_server_runs_despite_wrong_settings(collector, cluster, monkeypatch, variable, value, line):
    """It says that it does not trace."""
    monkeypatch.setenv(variable, value)
    (server,) = cluster.form(1).servers
    http_put(server)
    server.wait_log(f"no traces: .*{line}")


def test_without_a_collector_nothing_of_it_is_imported(cluster, monkeypatch):
    """Although it is installed."""
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    (server,) = cluster.form(1).servers
    http_put(server)
    assert "aiohttp" in server.log_text()
    assert "opentelemetry" not in server.log_text()
