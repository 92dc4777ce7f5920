"""A duration or a size that was probably meant otherwise is accepted, with a warning that says how it was read."""

import os

import click
import pytest

from actors.config import NodeConfig
from commands.root import root
from quorate.settings.doubts import doubts_of
from quorate.settings.option_types import Seconds, Size
from quorate.settings.server_options import SERVER, read_settings


@pytest.fixture(autouse=True)
def no_settings(monkeypatch):
    for name in [name for name in os.environ if name.startswith("QUORATE_")]:
        monkeypatch.delenv(name)


def parsed(option, text):
    context = SERVER.make_context("start", [f"--{option}", text])
    return context.params[option.replace("-", "_")], doubts_of(context)


@pytest.mark.parametrize(
    ("option", "text", "value", "read_as", "clear"),
    [
        ("backup-retain", "30", 30, "30 seconds", ["30d", "30s"]),
        ("backup-retain", "365", 365, "6.083 minutes", ["365d", "365s"]),
        ("backup-retain", "6m", 360, "6 minutes", ["180d", "6min"]),
        ("backup-every", "1", 1, "1 second,", ["1h", "1s"]),
        ("compact-after", "8", 8, "8 seconds", ["8h", "8s"]),
        ("history-age", "24", 24, "24 seconds", ["24h", "24s"]),
        ("dead-server-timeout", "72", 72, "1.2 minutes", ["72h", "72s"]),
        ("ship-every", "250", 250, "4.167 minutes", ["250ms", "250s"]),
        ("stop-timeout", "3000", 3000, "50 minutes", ["3000ms", "3000s"]),
        ("quota", "2", 2, "2 bytes", ["2MiB", "2B"]),
    ],
)
def test_the_warning_offers_spellings_that_get_none(option, text, value, read_as, clear):
    found, (warning,) = parsed(option, text)
    assert found == value
    assert warning.startswith(f"--{option} '{text}' is read as {read_as}")
    for spelling in clear:
        assert spelling in warning
        assert parsed(option, spelling)[1] == []


@pytest.mark.parametrize(
    ("option", "text", "value", "advice"),
    [
        ("quota", "1.500MB", 1_500_000, "Write 1500 for thousands, or else 1.5"),
        ("history-size", "1.024 GB", 1_024_000_000, "Write 1024 for thousands, or else 1.0240"),
        ("history-age", "3.600s", 3.6, "Write 3600 for thousands, or else 3.6"),
    ],
)
def test_a_point_before_three_digits_may_separate_thousands(option, text, value, advice):
    found, (warning,) = parsed(option, text)
    assert (found, warning.endswith(advice)) == (value, True)


@pytest.mark.parametrize(
    ("option", "texts"),
    [
        ("backup-retain", "0 0m 604800 7d 1h30m inf"),
        ("backup-every", "300 5m 1d"),
        ("ship-every", "0.125 1 10 3600"),
        ("quota", "0 1.5GB 0.500GB 1.0240GB 1024.000MB 2147483648 100k"),
    ],
)
def test_plausible_values_are_taken_in_silence(option, texts):
    assert [warning for text in texts.split() for warning in parsed(option, text)[1]] == []


def test_a_variable_a_file_and_a_node_config_warn_too(monkeypatch, tmp_path, caplog):
    (file := tmp_path / "quorate.toml").write_text("backup-retain = 14")
    assert read_settings(file).backup_retain == 14
    assert read_settings(NodeConfig(data_dir=tmp_path, backup_retain=7)).backup_retain == 7
    monkeypatch.setenv("QUORATE_BACKUP_RETAIN", "30")
    assert read_settings(None).backup_retain == 30
    starts = ["--backup-retain '14'", "NodeConfig(backup_retain=7) keeps", "QUORATE_BACKUP_RETAIN '30'"]
    assert [" ".join(message.split()[:2]) for message in caplog.messages] == starts


def test_a_command_without_a_log_warns_on_stderr(play):
    done = play.run("lease", "grant", "10000", "--timeout", "5000")
    assert (done.exit_code, done.stdout, play.timeouts) == (0, "1\n", [5000])
    assert sorted(line.partition(",")[0] for line in done.stderr.splitlines()) == [
        "warning: --timeout '5000' is read as 1.389 hours",
        "warning: the argument '10000' is read as 2.778 hours",
    ]


def test_no_default_gets_a_warning(capsys):
    commands, defaults = [root], 0
    for command in commands:
        context = click.Context(command)
        if isinstance(command, click.Group):
            commands += [command.get_command(context, name) for name in command.list_commands(context)]
        for option in command.params:
            if isinstance(option.type, Seconds | Size) and isinstance(option.default, int | float):
                option.type.convert(option.default, option, context)
                defaults += 1
        assert (doubts_of(context), capsys.readouterr().err) == ([], "")
    assert defaults
