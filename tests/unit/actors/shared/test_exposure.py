"""Which doors of a server are open: a start refuses, says or warns of what nobody may have meant."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import pytest

from actors.config import ConfigError, NodeConfig
from actors.server.process import banner
from actors.shared.exposure import PortAccess, api_access, console_access, port_access, unprotected, warn_of_exposure
from actors.shared.identity import Identity
from commands.start import start

KEY: dict[str, Any] = {"key_file": Path("my key")}
TOKENS: dict[str, Any] = {"http_tokens": Path("tokens")}
OPEN: dict[str, Any] = {"insecure_http": True}
PORT: dict[str, Any] = {"bind": "192.0.2.1:7946"}
HTTP: dict[str, Any] = {"http": "192.0.2.1:80"}


@pytest.mark.parametrize(
    ("settings", "refused"),
    [
        ({}, ""),
        (PORT, "--insecure-port"),
        (PORT | KEY, ""),
        (PORT | {"insecure_port": True}, ""),
        (PORT | {"insecure_http": True}, "--insecure-port"),
        (HTTP, "--insecure-http"),
        (HTTP | KEY, "--insecure-http"),
        (KEY | {"http": "127.0.0.1:80"}, "^--http is set"),
        (KEY | {"etcd": "127.0.0.1:2379"}, "^--etcd is set"),
        (KEY | {"http_hosts": ("kv.test",)}, "^--http-host is set"),
        (KEY | {"http": "off", "monitor_port": 5000}, ""),
        *((KEY | {"etcd": "127.0.0.1:2379"} | cure, "") for cure in (TOKENS, {"closed": True}, {"secure": True}, OPEN)),
        (HTTP | TOKENS, ""),
        (HTTP | {"insecure_http": True}, ""),
        (HTTP | {"insecure_port": True}, "--insecure-http"),
        (PORT | HTTP | {"insecure": True}, ""),
        ({"secure": True}, "keys generate"),
        (PORT | HTTP | KEY | {"secure": True}, ""),
        (KEY | {"secure": True, "insecure": True}, "contradict"),
        (KEY | {"secure": True, "insecure_http": True}, "contradict"),
    ],
)
def test_what_a_start_refuses(settings: dict[str, Any], refused: str) -> None:
    """A door beyond this machine opens by its own word, or by `insecure`, which opens both."""
    config = NodeConfig("data", **settings)
    if refused:
        with pytest.raises(ConfigError, match=refused):
            config.check()
    else:
        config.check()


@pytest.mark.parametrize(
    ("settings", "doors"),
    [
        ({}, []),
        (KEY, []),
        (KEY | OPEN, ["every user of this machine can read and write through HTTP: use --http-tokens"]),
        ({"closed": False}, ["every user of this machine can read and write through HTTP"]),
        ({"insecure_port": True}, ["every user of this machine can control the server at 127.0.0.1:7946: use --key"]),
        (OPEN | {"http_hosts": ("kv.test", "kv")}, ["anyone who can reach kv.test or kv can read and write"]),
        (
            PORT | HTTP | {"insecure": True},
            ["anyone on the network can control", "anyone on the network can read"],
        ),
        (KEY | TOKENS, []),
        (KEY | {"secure": True}, []),
    ],
)
def test_what_a_start_says(settings: dict[str, Any], doors: list[str]) -> None:
    """Each door that asks for nothing, and how to close it."""
    said = list(unprotected(NodeConfig("data", **settings)))
    assert len(said) == len(doors)
    assert all(door in line for door, line in zip(doors, said, strict=True))


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({}, "can use the server."),
        (KEY | {"monitor_port": 5000}, "console"),
        ({"insecure_port": True}, "--http-tokens"),
        (KEY, ""),
    ],
)
def test_a_kernel_that_names_no_owner_is_warned_of(monkeypatch, caplog, settings, line):
    """The ports that it leaves open are served to every user."""
    monkeypatch.setattr("actors.shared.exposure.can_name_owners", lambda: False)
    config = NodeConfig("data", **settings)
    warn_of_exposure(config)

    assert PortAccess.OWN_USER not in (port_access(config), api_access(config), console_access(config))
    assert line in caplog.text
    assert len(caplog.records) == bool(line)


def test_one_more_server_is_secured_like_this_one() -> None:
    """Without one of these options it would serve the same store to others."""
    for settings in (
        KEY | TOKENS | {"secure": True},
        PORT | HTTP | {"insecure": True},
        PORT | {"insecure_port": True, "http": "off"},
        TOKENS,
        HTTP | {"insecure_http": True},
        {"app": "shop:Carts", "profile": "wan", "max_voters": 7, "min_voters": 1, "dead_server_timeout": 1_234_567.5},
    ):
        config = NodeConfig("data", **settings)
        line = banner(config, Identity("f" * 32, "one", config.bind, boot=1)).splitlines()[-1]
        words = shlex.split(line)
        given = start.make_context("start", words[words.index("start") + 1 :], resilient_parsing=True).params
        other = NodeConfig("data", **{name: given[name] for name in ("bind", "key_file", "http_tokens")})
        assert (other.key_file, other.http_tokens) == (config.key_file, config.http_tokens)
        for name in ("secure", "insecure", "insecure_port", "insecure_http", "max_voters", "dead_server_timeout"):
            assert given[name] == getattr(config, name), line
        assert (given["app"] or "", given["profile"] or "") == (config.app, config.profile)
        assert (given["http"] == "off") == (config.http == "off")


def test_one_more_server_needs_the_newest_key() -> None:
    """A rotation has retired that of the key file, and nobody would let the next server in with it."""
    line = banner(NodeConfig("data", **KEY), Identity("f" * 32, "one", "127.0.0.1:1", boot=1), newer_key="abcd")

    assert line.endswith(" --key 'the file with key abcd'")


def test_what_others_can_change_is_warned_of(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The folder of the data, and the file of the tokens; and a word that opens two doors."""
    tokens, data = tmp_path / "tokens", tmp_path / "data"
    tokens.touch()
    data.mkdir()
    config = NodeConfig(data, http_tokens=tokens)
    warn_of_exposure(config)
    assert not caplog.records

    tokens.chmod(0o666)
    data.chmod(0o770)
    warn_of_exposure(NodeConfig(data, http_tokens=tokens, insecure=True))
    assert [word in caplog.text for word in ("--insecure-port", f"go-w {tokens}", f"go-w {data}")] == [True] * 3


@pytest.mark.parametrize(
    ("settings", "cure", "line"),
    [
        (KEY | {"secure": True}, TOKENS, "use --http-tokens"),
        (HTTP | TOKENS, {"tls_cert": "c"}, "unencrypted"),
        ({"tls_cert": "c", "etcd_url": "http://a:1"}, {"etcd_url": "https://a:1"}, "change the URL to https://"),
    ],
)
def test_a_missing_option_is_named(caplog, settings, cure, line):
    """The warning is gone once its advice is taken."""
    warn_of_exposure(NodeConfig("data", **settings | cure))
    assert not caplog.records
    warn_of_exposure(NodeConfig("data", **settings))
    assert line in caplog.text
