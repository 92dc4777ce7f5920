"""A long duration or a size that could mean something else is refused, with spellings that are accepted."""

import os
import shlex

import click
import pytest

from actors.config import ConfigError, NodeConfig
from actors.server.process import _shared_options
from commands.root import root
from quorate.settings.option_types import Seconds, Size
from quorate.settings.server_options import SERVER, read_settings


@pytest.fixture(autouse=True)
def no_settings(monkeypatch):
    for name in [name for name in os.environ if name.startswith("QUORATE_")]:
        monkeypatch.delenv(name)


def parsed(option, text):
    return SERVER.make_context("start", [f"--{option}", text]).params[option.replace("-", "_")]


@pytest.mark.parametrize(
    ("option", "text", "clear"),
    [
        ("backup-retain", "30", {"30d": 30 * 86_400, "30s": 30}),
        ("backup-retain", "3599", {"3599s": 3599}),
        ("backup-retain", "6m", {"180d": 180 * 86_400, "6min": 360}),
        ("backup-every", "1", {"1h": 3600, "1s": 1}),
        ("compact-after", "8", {"8h": 8 * 3600, "8s": 8}),
        ("history-age", "24", {"24h": 86_400, "24s": 24}),
        ("history-age", "3.600s", {"3600": 3600}),
        ("dead-server-timeout", "72", {"72h": 72 * 3600, "72s": 72}),
        ("quota", "2", {"2MiB": 2 << 20, "2B": 2}),
        ("history-size", "512", {"512MiB": 512 << 20}),
    ],
)
def test_the_refusal_offers_spellings_that_are_accepted(option, text, clear):
    with pytest.raises(click.BadParameter) as refused:
        parsed(option, text)
    assert all(spelling in refused.value.message for spelling in clear)
    assert {spelling: parsed(option, spelling) for spelling in clear} == clear


def test_a_point_before_three_digits_may_separate_thousands():
    with pytest.raises(click.BadParameter, match=r"Write 1500 for thousands, or 1\.5000 for a fraction"):
        parsed("quota", "1.500MB")


@pytest.mark.parametrize(
    ("option", "values"),
    [
        ("backup-retain", {"0": 0, "0m": 0, "3600": 3600, "604800": 604_800, "1h30m": 5400, "inf": float("inf")}),
        ("backup-every", {"60": 60, "5m": 300}),
        ("ship-every", {"1.125": 1.125, "250": 250}),
        ("stop-timeout", {"3": 3, "3000": 3000}),
        ("quota", {"0": 0, "0.500GB": 5 * 10**8, "1.5000MB": 1_500_000, "1048576": 1 << 20, "100k": 102_400}),
    ],
)
def test_a_value_with_one_meaning_is_accepted(option, values):
    assert {text: parsed(option, text) for text in values} == values


def test_a_file_a_node_config_and_a_variable_are_refused_too(monkeypatch, tmp_path):
    (file := tmp_path / "quorate.toml").write_text("backup-retain = 14")
    with pytest.raises(ConfigError, match=r"'14' needs a unit.*quorate\.toml"):
        read_settings(file)
    with pytest.raises(ConfigError, match=r"7 \* 86_400"):
        read_settings(NodeConfig(data_dir=tmp_path, backup_retain=7))
    monkeypatch.setenv("QUORATE_BACKUP_RETAIN", "30")
    with pytest.raises(ConfigError, match=r"'30' needs a unit.*QUORATE_BACKUP_RETAIN"):
        read_settings(None)
    monkeypatch.setenv("QUORATE_BACKUP_RETAIN", "7s")
    assert read_settings(NodeConfig(data_dir=tmp_path, backup_retain=7)).backup_retain == 7


def test_the_options_that_a_server_prints_for_its_peers_are_accepted(tmp_path):
    settings = {"quota": 1000, "history_size": 9 << 20, "history_age": 1.125, "compact_after": 8, "backup_every": 5}
    settings |= {"dead_server_timeout": 6, "backup_retain": float("inf")}
    line = "".join(_shared_options(NodeConfig(data_dir=tmp_path, **settings)))
    found = SERVER.make_context("start", shlex.split(line)).params
    assert {name: found[name] for name in settings} == settings


def test_every_default_is_accepted():
    commands, defaults = [root], 0
    for command in commands:
        context = click.Context(command)
        if isinstance(command, click.Group):
            commands += [command.get_command(context, name) for name in command.list_commands(context)]
        for option in command.params:
            if isinstance(option.type, Seconds | Size) and isinstance(option.default, int | float):
                assert option.type.convert(option.default, option, context) == option.default
                defaults += 1
    assert defaults
