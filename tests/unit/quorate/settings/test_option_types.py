"""Options as people write them: in capitals, with ~, and in variables that are almost right."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from actors.config import NodeConfig
from actors.server import process
from commands import start as start_module
from commands.root import root
from quorate.settings.environment import CLIENT_OPTIONS, environment
from quorate.settings.option_types import Size
from quorate.settings.server_options import SERVER
from quorate.version import __version__
from tests.support.command import run as run_command
from tests.unit.commands.fakes import Play
from transport import keys


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[NodeConfig]:
    """The configurations of servers that would have run, in an empty folder, beside one that is a home."""
    configs: list[NodeConfig] = []

    async def run(config: NodeConfig, reload_settings, on_start) -> int:
        configs.append(config)
        return 0

    monkeypatch.setattr(process, "run", run)
    monkeypatch.setattr(start_module, "configure_logs", lambda level, form: None)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return configs


def options_of(command: click.Command) -> Iterator[click.Parameter]:
    """Those of a command and of all below it."""
    yield from command.params
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            yield from options_of(inner)


def test_words_may_have_capitals(play: Play, started: list[NodeConfig]) -> None:
    """Of every command, in options, files and variables."""
    play.text("start", "--profile", "LAN", "--log-level", "Warning", "--http", "OFF")
    assert (started[0].profile, started[0].log_level, started[0].http) == ("lan", "warning", "off")

    Path("q.toml").write_text('profile = "Wan"\n')
    assert play.run("start", "--config", "q.toml", env={"QUORATE_LOG_FORMAT": "JSON\r"}).exit_code == 0
    assert (started[1].profile, started[1].log_format) == ("wan", "json")

    choices = [option.type for option in options_of(root) if isinstance(option.type, click.Choice)]
    assert len(choices) > 10
    assert not any(choice.case_sensitive for choice in choices)


def test_options_of_seconds_take_a_unit(play: Play, started: list[NodeConfig]) -> None:
    """Wherever seconds are wanted."""
    Path("q.toml").write_text('dead-server-timeout = "72h"\n[client]\ntimeout = "10 s"\n')
    play.text("start", "--config", "q.toml")
    play.answers["members"] = []
    play.text("members", "--config", "q.toml")
    assert play.run("members", env={"QUORATE_TIMEOUT": "5min"}).exit_code == 0

    assert started[0].dead_server_timeout == 72 * 3600
    assert play.timeouts == [10, 300]


def test_a_tilde_in_a_path_is_the_home_folder(play: Play, started: list[NodeConfig], tmp_path: Path) -> None:
    """No shell has put it in place of ~ in a file, a variable, or behind =."""
    Path("q.toml").write_text('data-dir = "~/shop"\nkey = "~/shop.key"\n')
    play.text("start", "--config", "q.toml")
    play.text("start", "--data-dir=~/shop")
    assert play.run("start", env={"QUORATE_DATA_DIR": "~/shop"}).exit_code == 0

    assert [config.data_dir for config in started] == [tmp_path / "home" / "shop"] * 3
    assert started[0].key_file == tmp_path / "home" / "shop.key"


def test_node_config_expands_a_tilde_too(started: list[NodeConfig], tmp_path: Path) -> None:
    """Python does not know ~ either."""
    (tmp_path / "home").mkdir()
    key = keys.generate()
    (tmp_path / "home" / "shop.key").write_text(key)

    assert NodeConfig("~/shop").data_dir == tmp_path / "home" / "shop"
    assert keys.to_text(keys.load("~/shop.key")) == key


def test_an_existing_folder_named_tilde_is_kept(play: Play, started: list[NodeConfig]) -> None:
    """A server may have its data there from before."""
    Path("~/shop").mkdir(parents=True)
    play.text("start", "--data-dir=~/shop")
    play.text("start", "--data-dir=~backup")

    assert [config.data_dir for config in started] == [Path("~/shop"), Path("~backup")]


def test_a_tilde_is_refused_without_a_home_folder(
    play: Play, started: list[NodeConfig], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a container whose user has no name: the server does not make a folder ~."""
    monkeypatch.setattr(os.path, "expanduser", str)

    assert "--data-dir ~/shop: this user has no home folder" in play.run("start", "--data-dir=~/shop").stderr
    assert started == []


@pytest.mark.parametrize(
    ("variable", "meant"),
    [
        ("QUORATE_PEERS", "QUORATE_PEER"),
        ("QUORATE_PEER_LIST", "QUORATE_PEER"),
        ("QUORATE_Peer", "QUORATE_PEER"),
        ("QUORATE_CONFIG_FILE", "QUORATE_CONFIG"),
        ("QUORATE_BACKUPKEY", "QUORATE_BACKUP_KEY"),
        ("QUORATE_BACKUP_URL", "QUORATE_BACKUP_TO"),
        ("QUORATE_DATADIR", "QUORATE_DATA_DIR"),
        ("QUORATE_KEY_FILE", "QUORATE_KEY"),
        ("QUORATE_CLIENTONLY", "QUORATE_CLIENT_ONLY"),
    ],
)
@pytest.mark.parametrize("arguments", [(), ("--peer", "127.0.0.1:1")])
def test_a_misspelt_variable_starts_no_server(
    play: Play, started: list[NodeConfig], variable: str, meant: str, arguments: tuple[str, ...]
) -> None:
    """It would found a second cluster, keep its data elsewhere, or make no backups or unencrypted ones."""
    result = play.run("start", *arguments, env={variable: "127.0.0.1:1"})

    assert (result.exit_code, started) == (2, [])
    assert f"{variable} is not a setting: did you mean {meant}?" in result.stderr


def test_a_server_starts_despite_a_variable_that_resembles_no_setting(
    play: Play, started: list[NodeConfig], caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "quorate"):
        play.run("start", env={"QUORATE_VERSION": "1", "QUORATE_SEED": "1"})

    assert len(started) == 1
    assert caplog.messages == ["QUORATE_SEED is not a setting", "QUORATE_VERSION is not a setting"]


def test_an_emptied_variable_stops_no_server(play: Play, started: list[NodeConfig]) -> None:
    """Compose makes one of `${PEERS:-}`, and a container cannot unset what its image sets."""
    assert play.run("start", env={"QUORATE_PEERS": ""}).exit_code == 0
    assert len(started) == 1


@pytest.mark.parametrize("top", ["", "backup-to = 'backups'"])
def test_a_backup_key_for_commands_is_refused_only_if_the_server_has_none(
    play: Play, started: list[NodeConfig], top: str
) -> None:
    """The target and the server's key need not be in the file."""
    Path("q.toml").write_text(f"{top}\n[client]\nbackup-key = 'backup.key'")
    Path("backup.key").write_text(keys.generate())
    refused = play.run("start", "--config=q.toml", env={} if top else {"QUORATE_BACKUP_TO": "backups"})
    assert (refused.exit_code, started) == (2, [])
    assert "backup-key is under [client]" in refused.stderr

    play.run("start", "--config=q.toml", env={"QUORATE_BACKUP_TO": "backups", "QUORATE_BACKUP_KEY": "backup.key"})
    assert [config.backup_key for config in started] == [Path("backup.key")]


def test_variables_of_kubernetes_are_ignored(
    play: Play, started: list[NodeConfig], caplog: pytest.LogCaptureFixture
) -> None:
    """Those for services named quorate, quorate-monitor and quorate-peer; and those that `lock` sets."""
    told = {
        "QUORATE_SERVICE_HOST": "10.0.0.1",
        "QUORATE_SERVICE_PORT": "7946",
        "QUORATE_SERVICE_PORT_HTTP": "7947",
        "QUORATE_PORT": "tcp://10.0.0.1:7946",
        "QUORATE_PORT_7946_TCP": "tcp://10.0.0.1:7946",
        "QUORATE_PORT_7946_TCP_PROTO": "tcp",
        "QUORATE_PORT_7946_TCP_PORT": "7946",
        "QUORATE_PORT_7946_TCP_ADDR": "10.0.0.1",
        "QUORATE_MONITOR_PORT": "tcp://10.0.0.2:80",
        "QUORATE_MONITOR_PORT_80_TCP_ADDR": "10.0.0.2",
        "QUORATE_PEER_SERVICE_HOST": "10.0.0.3",
        "QUORATE_LOCK_KEY": "lock/a/1",
    }
    with caplog.at_level(logging.WARNING, "quorate"):
        assert play.run("start", env=told).exit_code == 0

    assert started == [NodeConfig("quorate-data")]
    assert caplog.records == []
    play.answers["status"] = {"monitor_port": None}
    assert "has no console" in play.run("console", env=told).stderr


def test_a_client_refuses_a_misspelt_variable(play: Play) -> None:
    """The command would ask another server; those of `start` are no business of it."""
    play.answers["members"] = []
    result = play.run(
        "members", env={"QUORATE_ADRESS": "127.0.0.1:1", "QUORATE_LOG_FORMAT": "json", "QUORATE_TAG": "a"}
    )

    assert result.exit_code == 2
    assert "QUORATE_ADRESS is not a setting: did you mean QUORATE_ADDRESS?" in result.stderr


def test_a_client_takes_no_variable_of_a_server_for_a_misspelt_one(play: Play) -> None:
    play.answers["members"] = []
    names = {environment(option) for one in SERVER.params for option in one.opts if option not in CLIENT_OPTIONS}

    assert play.run("members", env=dict.fromkeys(names, "1")).stderr == ""


def test_a_folder_with_quotes_in_its_name_is_used_and_reported(
    play: Play, started: list[NodeConfig], caplog: pytest.LogCaptureFixture
) -> None:
    """Docker's --env-file keeps them.  So an earlier release may have made such a folder."""
    Path('"shop"').mkdir()
    with caplog.at_level(logging.WARNING, "quorate"):
        assert play.run("start", env={"QUORATE_DATA_DIR": '"shop"', "QUORATE_NAME": "'one'"}).exit_code == 0
    assert (started[0].data_dir, started[0].name) == (Path('"shop"'), "one")
    assert caplog.messages == [
        """--data-dir '"shop"' is used exactly as you typed it, because a path with that name exists"""
    ]


def test_a_wrong_value_is_named_with_its_origin(play: Play, started: list[NodeConfig]) -> None:
    """Nobody has typed the option that the message is about."""
    Path("q.toml").write_text('profile = "moon"\n')

    assert "is not one of 'lan', 'wan', 'local' (from q.toml)" in play.run("start", "--config", "q.toml").stderr
    assert "(from QUORATE_MAX_VOTERS)" in play.run("start", env={"QUORATE_MAX_VOTERS": "many"}).stderr
    assert "(from" not in play.run("start", "--profile", "moon").stderr
    logged = play.run("start", "--log-format", "JSON", env={"QUORATE_MAX_VOTERS": "many"}).stderr
    assert "(from QUORATE_MAX_VOTERS)" in json.loads(logged)["message"]


@pytest.mark.parametrize(
    ("words", "meant"),
    [("kv ls", "list"), ("tags sett", "set")],
)
def test_an_unknown_command_gets_a_suggestion(play: Play, words: str, meant: str) -> None:
    result = play.run(*words.split())

    assert result.exit_code == 2
    assert f"did you mean '{meant}'?" in result.stderr


def test_the_option_version_prints_the_version(play: Play) -> None:
    """As every program says it."""
    assert play.text("--version") == f"quorate {__version__}\n"


def test_sizes_are_read_with_decimal_and_binary_units() -> None:
    """As people and other programs write them."""
    sizes = {
        "2GiB": 2 << 30,
        "2Gi": 2 << 30,
        "2g": 2 << 30,
        "2gb": 2 * 10**9,
        "1.5 MB": 1_500_000,
        "7B": 7,
        7 << 20: 7 << 20,
    }
    assert {text: Size()(text) for text in sizes} == sizes
    for text in ("", "-1", "2 apples", "1,5G", "inf", "9" * 400):
        with pytest.raises(click.BadParameter, match="is not a size"):
            Size()(text)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("words", "is_optional"),
    [
        (("replicas", "keep", ""), False),
        (("join", ""), False),
        (("restore", ""), False),
        (("members", "--why", ""), True),
        (("members", "--config", ""), True),
    ],
)
def test_only_an_optional_value_may_be_left_out(words: tuple[str, ...], is_optional: bool) -> None:
    """The advice for an empty text or path can be followed."""
    error = run_command(*words).err

    assert "empty" in error
    assert ("leave it out" in error) == is_optional
