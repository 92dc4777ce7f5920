"""What a program gives NodeConfig (actors/config.py): a setting of another type is refused in one line, by its name."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from actors.config import ConfigError, NodeConfig
from actors.server.node import Node


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"data_dir": 5}, "data_dir takes a path, not int"),
        ({"data_dir": None}, "data_dir takes a path, not NoneType"),
        ({"key_file": 5}, "key_file takes a path, not int"),
        ({"http_tokens": b"t"}, "http_tokens takes a path, not bytes"),
        ({"bind": 5}, "bind takes text, not int"),
        ({"name": None}, "name takes text, not NoneType"),
        ({"http": False}, "http takes text, not bool"),
        ({"peers": 5}, "peers takes texts, not int"),
        ({"peers": [("127.0.0.1", 1)]}, "peers takes texts, not tuple"),
        ({"event_handlers": [None]}, "event_handlers takes texts, not NoneType"),
        ({"insecure": "no"}, "insecure takes True or False, not str"),
        ({"max_voters": "x"}, "max_voters takes a whole number, not str"),
        ({"max_voters": True}, "max_voters takes a whole number, not bool"),
        ({"monitor_port": 1.5}, "monitor_port takes a whole number, not float"),
        ({"dead_server_timeout": "9"}, "dead_server_timeout takes a number, not str"),
        ({"tags": ["a=b"]}, "tags takes a mapping of strings, not list"),
    ],
)
def test_a_setting_of_another_type(settings: dict[str, Any], line: str) -> None:
    """It is said when a Node is made of it, before anything is done."""
    with pytest.raises(ConfigError) as refused:
        Node(NodeConfig(**{"data_dir": "data", **settings}))

    assert str(refused.value) == f"NodeConfig: {line}"


def test_what_stands_for_a_type() -> None:
    """A text for a path, one text or any list for several, a whole number for seconds."""
    config = NodeConfig("data", peers=["127.0.0.1:1"], event_handlers="notify", key_file="k", dead_server_timeout=9)
    config.check()

    assert (config.data_dir, config.key_file) == (Path("data"), Path("k"))
    assert (config.peers, config.event_handlers) == (("127.0.0.1:1",), ("notify",))


@pytest.mark.parametrize(
    "name",
    [
        "https://kv.example.org",
        "kv.example.org/quorate",
        "*.example.org",
        "kv example",
        "kv:99999",
        "kv:",
        "",
        "küche.example",
    ],
)
def test_a_site_has_a_name_and_no_more(name: str) -> None:
    """Anything else would match no request, and nobody would know why."""
    with pytest.raises(ConfigError, match=r"--http-host .* write it as browsers send it"):
        NodeConfig("data", http_hosts=name).check()


def test_names_of_sites() -> None:
    """One or several, with the port if browsers show one."""
    NodeConfig("data", http_hosts="kv").check()
    NodeConfig("data", http_hosts=("kv.example.org:8443", "192.0.2.1", "[2001:db8::1]", "[2001:db8::1]:80")).check()
