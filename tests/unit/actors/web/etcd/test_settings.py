"""--etcd: what a start refuses, which URL clients are told, and the line for one more server."""

import pytest

from actors.config import ConfigError, NodeConfig
from actors.server.process import banner
from actors.shared.identity import Identity


@pytest.mark.parametrize(
    ("etcd", "given", "url"),
    [
        ("0.0.0.0:2379", "", "http://db1.example:2379"),
        ("[::]:2379", "", "http://db1.example:2379"),
        ("10.0.0.1:2379", "", "http://db1.example:2379"),
        ("10.9.0.1:2379", "", "http://10.9.0.1:2379"),
        ("[::1]:2379", "", "http://[::1]:2379"),
        ("127.0.0.1:2379", "https://kv.example/", "https://kv.example"),
    ],
)
def test_the_url_for_clients(etcd, given, url):
    """A wildcard, and the host of --bind, give way to the advertised host."""
    config = NodeConfig("d", bind="10.0.0.1:7946", advertise="db1.example:80", insecure=True, etcd=etcd, etcd_url=given)
    config.check()
    assert config.all_tags == {"etcd-url": url}


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"etcd": "0.0.0.0:2379"}, "refusing to serve etcd's API"),
        ({"etcd": "127.0.0.1:7947"}, "for both HTTP and --etcd"),
        ({"etcd": "127.0.0.1:0"}, "choose a fixed port"),
        ({"etcd_url": "http://a:1"}, "add --etcd"),
        ({"etcd": "127.0.0.1:2379", "etcd_url": "a:1"}, "not the URL"),
    ],
)
def test_what_a_start_refuses(settings, words):
    """Each gets one line."""
    with pytest.raises(ConfigError, match=words):
        NodeConfig("d", **settings).check()


def test_the_first_lines_name_the_open_door_and_a_port_for_the_next_server(monkeypatch):
    """It is as far from this server's as the next --bind is."""
    monkeypatch.setattr("actors.server.process.why_not_free", lambda _: None)
    config = NodeConfig("d", etcd="127.0.0.1:2379", insecure_http=True)

    text = banner(config, Identity("1", "a", config.bind, 1))

    assert "can read and write through etcd's API" in text
    assert text.endswith(" --etcd 127.0.0.1:2389")
