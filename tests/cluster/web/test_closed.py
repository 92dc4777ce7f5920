"""A closed server answers only the probes without a key or a token, and `page` shows it to the holder of a key."""

import asyncio
import re

import pytest
from grpclib import GRPCError
from grpclib.client import Channel, StreamStreamMethod
from grpclib.health.v1.health_grpc import HealthStub
from grpclib.health.v1.health_pb2 import HealthCheckRequest

from actors.config import ConfigError, NodeConfig
from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.methods import METHODS
from actors.web.http.openapi import PATHS
from quorate import Node
from quorate.settings.server_options import SERVER, closed_by_default, config_of
from tests.ports import free_ports
from tests.support import certificates
from tests.support.api_adapters import Grpc, Secured
from tests.support.page_link import fetch, page_link
from tests.support.pages import commands
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until
from transport import keys

pytestmark = pytest.mark.cluster


@pytest.fixture
def terminal(cluster, tmp_path):
    """In a folder with cluster.key."""
    made = Terminal(tmp_path / "terminal", cluster)
    cluster.key = made.folder / "cluster.key"
    keys.save(cluster.key, keys.generate())
    return made


def closed_server(cluster, *options):
    """It is ready, and has two keys."""
    server = cluster.add("--closed", *options)
    server.start()
    server.wait_ready()
    server.put("shop/a", "1")
    server.put("till", "2")
    return server


@pytest.mark.usefixtures("terminal")
def test_only_the_probes_answer_and_they_tell_no_details(cluster):
    """Every route of HTTP and of etcd's API is tried."""
    etcd = f"127.0.0.1:{cluster.port(0) + 5}"
    server = closed_server(cluster, "--etcd", etcd)
    routes = [(verb.upper(), re.sub(r"{\w+}", "1", path)) for path in PATHS for verb in PATHS[path]]
    routes = [route for route in routes if route[0] != "PARAMETERS"] + [("GET", "/"), ("GET", "/page/api.js")]
    assert {path for verb, path in routes if fetch(server.http, path, method=verb)[0] != 401} == {"/health", "/ready"}
    served = {one.paths[0] for one in METHODS if one.paths and fetch(etcd, one.paths[0], method="POST")[0] == 200}
    assert served == {"/v3/auth/status"}
    assert "user name is empty" in fetch(etcd, "/metrics")[1]
    assert "quorate" not in fetch(etcd, "/version")[1]
    for path in ("/health", "/ready"):
        assert server.name not in wait_until(path, lambda path=path: _if_ok(fetch(server.http, path)))


@pytest.mark.usefixtures("terminal")
def test_a_key_alone_closes_http(cluster):
    """Its page says how to get in."""
    (server,) = cluster.form(1).servers
    assert [fetch(server.http, path)[0] for path in ("/v1/kv", "/metrics", "/ready")] == [401, 401, 200]
    assert fetch(server.http, "/v1/kv/a", method="PUT")[0] == 401
    assert "<code>quorate page</code>" in fetch(server.http, "/")[1]


async def test_grpc_serves_only_its_health_check_and_a_login_without_a_token(tmp_path):
    """Every method is tried, on a connection of its own and on one that a token has used."""
    server = Secured(tmp_path)
    async with server.stack:
        await server.start(closed=True)
        adapter = await server.connect(Grpc, "ann")
        await adapter.put("seat", b"ann")
        assert await adapter.get("seat") == b"ann"

        async def ask(channel, route, request, answered):
            async with StreamStreamMethod(channel, route, type(request), answered).open() as call:
                await call.send_message(request, end=True)
                return await call.recv_message()

        async with Channel("127.0.0.1", server.port + 2) as fresh:
            for channel in (fresh, adapter.channel):
                outcomes = {}
                for method in (one for one in METHODS if one.handler and not one.name.startswith("Quorate/")):
                    asked, answered = messages_of(method.route)
                    request = asked(key=b"seat") if "key" in asked.DESCRIPTOR.fields_by_name else asked()
                    try:
                        await ask(channel, method.route, request, answered)
                        outcomes[method.name] = "served"
                    except GRPCError as error:
                        outcomes[method.name] = error.message
                others = {name: text for name, text in outcomes.items() if "user name is empty" not in text}
                assert others.keys() == {"Auth/AuthStatus", "Auth/Authenticate"}, others
                assert others["Auth/AuthStatus"] == "served"
            health = await HealthStub(fresh).Check(HealthCheckRequest())
            assert health.status == health.SERVING


def _if_ok(answer):
    return answer[1] if answer[0] == 200 else None


@pytest.mark.slow
def test_a_token_for_prometheus_reads_metrics_and_no_keys(cluster, terminal):
    """The page's files are served then, so that a person can give a token."""
    token = terminal.type(
        "quorate tokens generate tokens.toml --name scraper --role read --prefix metrics-only/"
    ).strip()
    server = closed_server(cluster, "--http-tokens", str(terminal.folder / "tokens.toml"))
    assert [fetch(server.http, path, token)[0] for path in ("/metrics", "/v1/kv", "/v1/kv/till")] == [200, 403, 403]
    assert [fetch(server.http, path)[0] for path in ("/", "/metrics")] == [200, 401]
    assert server.name in fetch(server.http, "/health", token)[1]
    assert server.name not in fetch(server.http, "/health", "wrong")[1]


async def test_a_client_certificate_opens_a_closed_server(tmp_path):
    """It is a credential, as it is without --closed."""
    keys.save(tmp_path / "key", keys.generate())
    files = certificates.issue(tmp_path / "tls")
    settings = {"closed": True, "key_file": tmp_path / "key", "tls_client_ca": files / "ca"}
    async with certificates.serving(tmp_path, files, **settings) as (_, http, _):
        assert (await certificates.ask(http, "/v1/status", certificates.client(issuer=certificates.CA)))[0] == 200


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
async def test_a_wildcard_bind_lets_a_probe_in_at_another_address(wildcard, tmp_path):
    """An open server keeps its HTTP on loopback."""
    keys.save(tmp_path / "key", keys.generate())
    port = free_ports(2)
    settings = {"bind": f"{wildcard}:{port}", "advertise": f"127.0.0.1:{port}", "key_file": tmp_path / "key"}
    assert NodeConfig(tmp_path, **settings).http_address == f"127.0.0.1:{port + 1}"
    async with Node(NodeConfig(tmp_path / "data", closed=True, **settings)):
        assert "]leader: " in (await asyncio.to_thread(fetch, f"127.0.0.2:{port + 1}", "/ready"))[1]
        assert (await asyncio.to_thread(fetch, f"127.0.0.2:{port + 1}", "/v1/kv"))[0] == 401


@pytest.mark.parametrize(
    ("line", "outcome"),
    [
        ("", None),
        ("--key k", True),
        ("--key k --no-closed", False),
        ("--key k --insecure-http", None),
        ("--closed", "needs --key"),
        ("--key k --closed --insecure-http", "contradict"),
        ("--key k --monitor-port 5000", True),
    ],
)
def test_a_key_closes_by_default_unless_a_setting_opens(line, outcome):
    """What cannot be closed is refused."""
    options = closed_by_default(SERVER.make_context("run", line.split()).params)
    if isinstance(outcome, str):
        with pytest.raises(ConfigError, match=outcome):
            config_of(**options)
    else:
        assert config_of(**options).closed is outcome


@pytest.mark.slow
def test_the_link_of_the_page_reads_until_its_command_ends(cluster, terminal):
    """It writes nothing, nobody gets in without it, and it opens neither the server nor the next command."""
    server = closed_server(cluster)
    (line,) = commands("docs/operations/monitoring.md", "The status page")
    with page_link(terminal, line) as link:
        address, token = link.groups()
        assert "till" in wait_until("the keys", lambda: _if_ok(fetch(address, "/v1/kv", token)))
        assert fetch(address, "/v1/kv/till", token, "PUT")[0] == 403
        assert {fetch(address, path)[0] for path in ("/v1/kv", "/v1/status", "/metrics", "/health")} == {401}
        assert fetch(server.http, "/v1/kv", token)[0] == 401
    with page_link(terminal, line) as link:
        assert fetch(link["address"], "/v1/kv", token)[0] == 401
    assert token not in server.log_text()


@pytest.mark.slow
def test_a_limited_key_keeps_its_limits_on_the_page(cluster, terminal):
    """The server needs no HTTP port for it."""
    closed_server(cluster, "--http", "off")
    terminal.type("quorate keys generate shop.key --client-of cluster.key --role read --prefix shop/")
    with page_link(terminal, "quorate page --key shop.key") as link:
        address, token = link.groups()
        wait_until("its own key", lambda: _if_ok(fetch(address, "/v1/kv/shop/a", token)))
        for path in ("/v1/kv", "/v1/kv/till", "/v1/watch?key=till", "/v1/events", "/v1/info"):
            assert "this key file" in fetch(address, path, token)[1], path
