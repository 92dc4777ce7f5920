"""`start`: every option reaches the configuration, from the command line, the environment and a file; logs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from actors.config import ConfigError, NodeConfig
from actors.server import process
from commands import start as start_module
from tests.ports import HOST, free_ports
from tests.unit.commands.fakes import Play
from transport.errors import LinkError


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[NodeConfig]:
    """The configurations of servers that would have run."""
    configs: list[NodeConfig] = []

    async def run(config: NodeConfig, reload_settings, on_start) -> int:
        configs.append(config)
        return 0

    monkeypatch.setattr(process, "run", run)
    monkeypatch.setattr(start_module, "configure_logs", lambda level, form: None)
    return configs


EVERYTHING = NodeConfig(
    data_dir=Path("d1"),
    name="one",
    bind="127.0.0.1:17946",
    advertise="127.0.0.2:17946",
    peers=("127.0.0.1:1", "127.0.0.1:2"),
    key_file=Path("k"),
    insecure=True,
    http="off",
    monitor_port=20_101,
    tags={"zone": "b", "rack": "7"},
    profile="wan",
    bootstrap_expect=3,
    max_voters=3,
    min_voters=2,
    dead_server_timeout=600.0,
    log_level="debug",
    log_format="json",
    app="examples.counter:Counter",
    http_hosts=("kv.example.org", "kv:8443"),
)


def test_every_option_on_the_command_line(play: Play, started: list[NodeConfig]) -> None:
    """What is typed is what the server is told."""
    play.text(
        "start", "--data-dir", "d1", "--name", "one", "--bind", "127.0.0.1:17946", "--advertise", "127.0.0.2:17946",
        "--peer", "127.0.0.1:1", "--peer", "127.0.0.1:2", "--key", "k", "--insecure", "--http", "off",
        "--monitor-port", "20101", "--tag", "zone=b", "--tag", "rack=7", "--profile", "wan", "--max-voters", "3",
        "--bootstrap-expect", "3", "--min-voters", "2", "--dead-server-timeout", "600",
        "--log-level", "debug", "--log-format", "json", "--app", "examples.counter:Counter",
        "--http-host", "kv.example.org", "--http-host", "kv:8443",
    )  # fmt: skip

    assert started == [EVERYTHING]


def test_every_option_in_a_file(play: Play, started: list[NodeConfig], tmp_path: Path) -> None:
    """The keys are the long options; tags are a table; the table of the other commands is left alone."""
    file = tmp_path / "q.toml"
    file.write_text(
        """
        data-dir = "d1"
        name = "one"
        bind = "127.0.0.1:17946"
        advertise = "127.0.0.2:17946"
        peer = ["127.0.0.1:1", "127.0.0.1:2"]
        key = "k"
        insecure = true
        http = "off"
        monitor-port = 20101
        profile = "wan"
        bootstrap-expect = 3
        max-voters = 3
        min-voters = 2
        dead-server-timeout = 600
        log-level = "debug"
        log-format = "json"
        app = "examples.counter:Counter"
        http-host = ["kv.example.org", "kv:8443"]
        [tag]
        zone = "b"
        rack = 7
        [client]
        timeout = 9
        """
    )
    play.text("start", "--config", str(file))

    assert started == [EVERYTHING]


def test_every_option_in_the_environment(play: Play, started: list[NodeConfig]) -> None:
    """QUORATE_ and the option's name; what may be given several times is separated by blanks."""
    environment = {
        "QUORATE_DATA_DIR": "d1",
        "QUORATE_NAME": "one",
        "QUORATE_BIND": "127.0.0.1:17946",
        "QUORATE_ADVERTISE": "127.0.0.2:17946",
        "QUORATE_PEER": "127.0.0.1:1 127.0.0.1:2",
        "QUORATE_KEY": "k",
        "QUORATE_INSECURE": "1",
        "QUORATE_HTTP": "off",
        "QUORATE_MONITOR_PORT": "20101",
        "QUORATE_TAG": "zone=b rack=7",
        "QUORATE_PROFILE": "wan",
        "QUORATE_BOOTSTRAP_EXPECT": "3",
        "QUORATE_MAX_VOTERS": "3",
        "QUORATE_MIN_VOTERS": "2",
        "QUORATE_DEAD_SERVER_TIMEOUT": "600",
        "QUORATE_LOG_LEVEL": "debug",
        "QUORATE_LOG_FORMAT": "json",
        "QUORATE_APP": "examples.counter:Counter",
        "QUORATE_HTTP_HOST": "kv.example.org kv:8443",
    }
    assert play.run("start", env=environment).exit_code == 0

    assert started == [EVERYTHING]


def test_the_defaults(play: Play, started: list[NodeConfig]) -> None:
    """No option is needed to start a first server."""
    play.text("start")

    assert started == [NodeConfig(data_dir=Path("quorate-data"))]


def test_one_value_in_a_file_is_a_list_of_one(play: Play, started: list[NodeConfig], tmp_path: Path) -> None:
    """`peer = "…"` means what it says."""
    file = tmp_path / "q.toml"
    file.write_text('peer = "127.0.0.1:1"\n')
    play.text("start", "--config", str(file))

    assert started[0].peers == ("127.0.0.1:1",)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("bnd = 1\n", "unknown key 'bnd': did you mean 'bind'?"),
        ("data_dir = 'x'\n", "did you mean 'data-dir'"),
        ("[bind]\nhost = 'x'\n", "bind takes one value"),
        ("profile = 'moon'\n", "moon"),
        ("max-voters = 'many'\n", "many"),
    ],
)
def test_a_file_is_read_strictly(play: Play, tmp_path: Path, content: str, words: str) -> None:
    """Wrong keys and wrong values are wrong usage, and named."""
    file = tmp_path / "q.toml"
    file.write_text(content)
    result = play.run("start", "--config", str(file))

    assert (result.exit_code, words in result.stderr) == (2, True), result.stderr


@pytest.mark.parametrize("exit_code", [0, 70])
def test_the_servers_exit_code_is_the_commands(play: Play, monkeypatch: pytest.MonkeyPatch, exit_code: int) -> None:
    """A server that gave up ends with 70."""

    async def run(config: NodeConfig, reload_settings, on_start) -> int:
        return exit_code

    monkeypatch.setattr(process, "run", run)
    monkeypatch.setattr(start_module, "configure_logs", lambda level, form: None)

    assert play.run("start").exit_code == exit_code


def test_a_server_that_cannot_start_says_why(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    """One line, no traceback."""

    async def run(config: NodeConfig, reload_settings, on_start) -> int:
        raise LinkError("address 127.0.0.1:7946 is in use")

    monkeypatch.setattr(process, "run", run)
    monkeypatch.setattr(start_module, "configure_logs", lambda level, form: None)
    result = play.run("start", "--bind", f"{HOST}:{free_ports(2)}")

    assert (result.exit_code, result.stderr) == (1, "error: address 127.0.0.1:7946 is in use\n")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--dead-server-timeout", "nan"), "not a number of seconds"),
        (("--dead-server-timeout", "-1"), "--dead-server-timeout"),
        (("--min-voters", "0"), "--min-voters"),
        (("--min-voters", "6"), "--min-voters 6 must not be above --max-voters 5"),
        (("--min-voters", "2", "--max-voters", "1"), "--min-voters 2 must not be above --max-voters 1"),
        (("--bootstrap-expect", "3"), "a --peer for each of the other 2 servers, but you gave 0"),
        (("--bootstrap-expect", "2", "--bind", "127.0.0.1:7", "--peer", "localhost:7"), "but you gave 0"),
        (("--bootstrap-expect", "1", "--peer", "127.0.0.1:1"), "remove --peer"),
        (("--bootstrap-expect", "65"), "--bootstrap-expect"),
    ],
)
def test_a_cluster_that_could_not_be_kept_or_started(
    play: Play, started: list[NodeConfig], options: tuple[str, ...], words: str
) -> None:
    """It is wrong usage, and said in a line."""
    result = play.run("start", *options)

    assert (result.exit_code, started) == (2, [])
    assert words in result.stderr


def test_voters_and_peers_that_can_be() -> None:
    """--max-voters alone may be below the default of --min-voters; with too many peers one may still join by them."""
    NodeConfig("d", max_voters=1).check()
    NodeConfig("d", bind="127.0.0.1:1", bootstrap_expect=2, peers=("127.0.0.1:1", "localhost:2", "127.0.0.1:2")).check()
    NodeConfig("d", bind="127.0.0.1:1", bootstrap_expect=2, peers=("10.0.0.1:1", "10.0.0.2:1")).check()


@pytest.mark.parametrize("tags", [{"a": 3}, {3: "a"}, {"a": None}, {"a": b"b"}])
def test_tags_that_are_no_texts(tags: Any) -> None:
    """A program's mistake is said in one line."""
    with pytest.raises(ConfigError, match=r"--tag: tag '.*' is invalid: both KEY and VALUE must be str"):
        NodeConfig("d", tags=tags).check()


def test_a_huge_configuration_file_is_refused_unread(play, started, tmp_path):
    with (path := tmp_path / "huge.toml").open("wb") as file:
        file.truncate(1 << 40)  # The file is sparse, so it takes no room.
    try:
        result = play.run("start", "--config", str(path))
    finally:
        path.unlink()
    assert (result.exit_code, "it is larger than" in result.stderr, started) == (2, True, [])
