"""A server says so if a name in its settings leads to loopback while its peers may be elsewhere."""

import re
import socket

import pytest

from actors.config import NodeConfig
from actors.server.loopback_names import warn_of_loopback_names
from actors.server.node import Node
from tests.unit.transport.links.harness import until
from transport import address_choice
from transport.address import Address

HOSTS = {"app0": "127.0.1.1", "app1": "10.0.0.2", "sound": "10.0.0.1", "localhost": "127.0.0.1"}
PEERS = ("app0:7946", "app1:7946")


@pytest.fixture(autouse=True)
def _debian(monkeypatch):
    def resolve(name):
        if name.host not in HOSTS:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [Address(HOSTS[name.host], name.port)]

    monkeypatch.setattr(address_choice, "addresses_of", resolve)


@pytest.mark.parametrize(
    ("settings", "members", "options"),
    [
        ({"bind": "app0:7946", "peers": PEERS}, [], ["--bind"]),
        ({"bind": "app0:7946"}, [], ["--bind"]),
        ({"bind": "app0:7946", "peers": ("unknown:7946",)}, [], ["--bind"]),
        ({"bind": "app0:7946", "peers": ("app0:7956",)}, ["10.0.0.2:7946"], ["--bind", "--peer"]),
        ({"bind": "0.0.0.0:7946", "advertise": "app0:7946", "peers": PEERS}, [], ["--advertise"]),
        ({"bind": "10.0.0.1:7946", "peers": PEERS}, [], ["--peer"]),
        ({"bind": "sound:7946", "http": "app0:7947", "etcd": "app0:2379"}, ["app1:7946"], ["--http", "--etcd"]),
        ({"bind": "0.0.0.0:7946", "advertise": "10.0.0.1:7946", "peers": PEERS}, [], []),
        ({"bind": "app0:7946", "peers": ("app0:7946", "app0:7956", "127.0.0.1:7966")}, [], []),
        ({"bind": "app0:7946"}, ["app0:7946", "app0:7956"], []),
        ({"bind": "localhost:7946"}, [], []),
    ],
)
async def test_each_option_that_leads_to_loopback_is_named(caplog, tmp_path, settings, members, options):
    await warn_of_loopback_names(NodeConfig(data_dir=tmp_path, **settings), members)

    assert re.findall(r"(--\w+) app0:\d+ leads to the loopback address 127\.0\.1\.1", caplog.text) == options
    assert caplog.text.count("correct app0 in /etc/hosts") == caplog.text.count("WARNING") == len(options)


async def test_the_server_warns_and_starts_anyway(caplog, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    config = NodeConfig(bind=f"127.0.0.1:{port}", advertise=f"app0:{port}", http="off", data_dir=tmp_path)

    async with Node(config):
        await until(lambda: f"--advertise app0:{port} leads to the loopback" in caplog.text, "the name is reported")
