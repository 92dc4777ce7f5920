"""A process without a server reaches the store that its environment means, and no other."""

import asyncio
import os
import pickle
import sys

import pytest

from quorate import Client, ClientError, ClusterReplaced, ConfigError, SyncClient, Unreachable, hosted
from quorate.testing import MemoryClient
from tests.support.command import run, typed
from tests.support.resolver import Resolver
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until
from transport.keys import generate

pytestmark = pytest.mark.cluster

TASK = """
import os, time
from quorate import hosted
store = hosted(timeout_s=60)
client = store.start()
if os.fork() == 0:
    while not store.is_ready():
        time.sleep(0.05)
    client.kv.put("task", "done")
    os._exit(0)
os.wait()
raise SystemExit(7)
"""


class Site:
    """Servers with one key and one port, and a name that lists some of them."""

    def __init__(self, cluster, monkeypatch):
        self._cluster, self._resolver = cluster, Resolver(monkeypatch)
        self.key = cluster.folder / "cluster.key"
        self.key.touch(0o600)
        self.key.write_text(generate())
        self.lists()
        monkeypatch.setenv("QUORATE_KEY", str(self.key))
        monkeypatch.setenv("QUORATE_PEER", f"app.test:{cluster.port(0)}")
        monkeypatch.setenv("QUORATE_CLIENT_ONLY", "true")

    def start(self, name, host, *options):
        server = Server(self._cluster.folder, name, self._cluster.port(0), "--http", "off", *options, key=self.key)
        server.address = f"127.0.0.{host}:{server.port}"
        self._cluster.servers.append(server)
        server.start()
        server.wait_status("it has a quorum", lambda status: status["quorum"])
        return server

    def lists(self, *hosts):
        self._resolver.names["app.test"] = [f"127.0.0.{host}" for host in hosts]


@pytest.fixture
def site(cluster, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    return Site(cluster, monkeypatch)


async def put_through(opened, key):
    async with opened as client:
        await client.kv.put(key, "1")


@pytest.mark.slow
def test_the_environment_leads_clients_to_its_server_and_hosted_makes_no_second_store(site, monkeypatch):
    server = site.start("one", 1)
    monkeypatch.delenv("QUORATE_CLIENT_ONLY")
    monkeypatch.delenv("QUORATE_PEER")
    monkeypatch.setenv("QUORATE_ADDRESS", f" {server.address} ")
    monkeypatch.setenv("QUORATE_BIND", f"127.0.0.1:{server.port + 2}")
    asyncio.run(put_through(Client(timeout_s=DEADLINE_S), "async"))
    pickled = pickle.dumps(SyncClient(timeout_s=DEADLINE_S))

    monkeypatch.setenv("QUORATE_KEY", "missing.key")
    with pickle.loads(pickled) as copy, SyncClient(key=site.key, timeout_s=DEADLINE_S) as keyed:  # noqa: S301
        copy.kv.put("pickled", "1")
        keyed.kv.put("keyed", "1")
    assert set(server.state()) == {"async", "pickled", "keyed"}
    SyncClient(server.address).close()  # Neither reads the missing key.
    MemoryClient().close()

    with pytest.raises(ConfigError, match=r"QUORATE_CLIENT_ONLY=true.*QUORATE_DATA_DIR"):
        hosted().start()
    assert not os.path.exists("quorate-data")


def test_a_client_only_process_without_address_and_peers_is_refused(site, monkeypatch):
    monkeypatch.delenv("QUORATE_PEER")
    for connect in (hosted().start, Client, SyncClient):
        with pytest.raises(ConfigError, match="Set QUORATE_ADDRESS or QUORATE_PEER"):
            connect()


def test_a_misspelt_switch_is_a_config_error(site, monkeypatch):
    monkeypatch.setenv("QUORATE_CLIENT_ONLY", "ture")
    for connect in (hosted().start, Client, SyncClient):
        with pytest.raises(ConfigError, match="QUORATE_CLIENT_ONLY"):
            connect()


@pytest.mark.slow
def test_a_plain_client_of_staging_refuses_the_address_of_production(site, monkeypatch):
    production = site.start("one", 1, "--cluster-name", "production")
    monkeypatch.delenv("QUORATE_CLIENT_ONLY")
    monkeypatch.setenv("QUORATE_ADDRESS", production.address)
    monkeypatch.setenv("QUORATE_CLUSTER_NAME", "staging")
    with SyncClient() as client:

        def names_production():
            with pytest.raises(Unreachable) as caught:
                client.kv.put("test", "1", timeout_s=0.3)
            return "production" in str(caught.value)

        wait_until("the error names the cluster", names_production)

    monkeypatch.setenv("QUORATE_CLUSTER_NAME", "production")
    asyncio.run(put_through(Client(timeout_s=DEADLINE_S), "real"))
    assert set(production.state()) == {"real"}


@pytest.mark.slow
def test_run_gives_a_task_its_peers_and_key_and_starts_no_server(site):
    server = site.start("one", 1)
    line = ["run", "--peer", server.address, "--key", str(site.key), "--", sys.executable, "-c", TASK]
    done = run(*line, env={"QUORATE_CLIENT_ONLY": "yes"})
    assert done.code == 7, done.err
    assert server.get("task") == b"done"
    assert len(server.ask("members")) == 1
    assert not os.path.exists("quorate-data")


@pytest.mark.slow
def test_a_worker_follows_its_cluster_past_a_stranger_at_the_old_address(site):
    store = hosted(timeout_s=DEADLINE_S)
    with store as client:
        assert not store.is_ready()
        production = site.start("production", 1)
        site.lists(1)
        wait_until("the worker is ready", store.is_ready)

        production.kill()
        staging = site.start("staging", 1)
        wait_until("the worker is not ready", lambda: not store.is_ready())
        with pytest.raises(ClusterReplaced, match=r"restart the program.*QUORATE_CLUSTER_NAME"):
            client.kv.put("lost", "1")
        assert not store.is_ready()
        with hosted(timeout_s=DEADLINE_S) as restarted:
            assert restarted.call("status")["cluster_id"] == staging.ask("status")["cluster_id"]
        with pickle.loads(pickle.dumps(client)) as copy, pytest.raises(ClientError):  # noqa: S301
            copy.kv.put("lost", "1", timeout_s=1)

        production = site.start("production", 2)
        site.lists(2)
        wait_until("the worker is ready again", store.is_ready)
        client.kv.put("order", "paid")
    assert (set(production.state()), staging.state()) == ({"order"}, {})


@pytest.mark.slow
def test_the_name_picks_the_cluster_of_a_worker_and_of_a_command_and_its_successor(site, monkeypatch):
    staging = site.start("staging", 1, "--cluster-name", "staging")
    production = site.start("production", 2, "--cluster-name", "production")
    site.lists(1, 2)
    with SyncClient(timeout_s=DEADLINE_S) as unnamed:

        def names_both():
            with pytest.raises(Unreachable) as caught:
                unnamed.kv.put("guess", "1", timeout_s=0.5)
            return "several clusters answer" in str(caught.value)

        wait_until("the error names the clusters", names_both)

    monkeypatch.setenv("QUORATE_CLUSTER_NAME", "production")
    asyncio.run(put_through(hosted(timeout_s=DEADLINE_S), "worker"))
    assert typed("kv", "put", "command", "1", "--timeout", "30").code == 0
    assert "Name the server with --address" in typed("leave").err
    assert set(production.state()) == {"worker", "command"}

    with hosted(timeout_s=DEADLINE_S) as client:
        client.kv.get("worker")
        production.kill()
        successor = site.start("successor", 3, "--cluster-name", "production")
        site.lists(1, 3)
        wait_until("the worker writes again", lambda: client.kv.put("next", "1"))
    assert (set(successor.state()), staging.state()) == ({"next"}, {})
