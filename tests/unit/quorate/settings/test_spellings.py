"""Every setting has its one meaning in each spelling, by flag, variable and file.  Two meanings are refused by name."""

import json
import os
from pathlib import Path
from unittest.mock import patch

import click
import pytest

from actors.config import ConfigError
from commands.root import root
from commands.run import server
from commands.run.command import run
from commands.status import status
from quorate.settings.config_file import SERVER_AND_CLIENT_KEYS
from quorate.settings.environment import environment
from quorate.settings.server_options import SERVER, read_settings
from storage.backup.location import Bucket, anchored, parse_location

ADDRESS = "127.0.0.1:7001"
VALUES = {
    **dict.fromkeys(("name", "cluster-name", "app"), ("shop", "shop")),
    **dict.fromkeys(("bind", "advertise", "http", "etcd", "address"), (ADDRESS, ADDRESS)),
    **dict.fromkeys(("peer", "http-host"), (ADDRESS, (ADDRESS,))),
    **dict.fromkeys(("data-dir", "key", "http-tokens"), ("my shop", Path("my shop"))),
    **dict.fromkeys(("backup-key", "old-backup-key"), ("my shop", Path("my shop"))),
    **dict.fromkeys(("tls-cert", "tls-key", "tls-client-ca"), ("a#b.pem", Path("a#b.pem"))),
    **dict.fromkeys(("bootstrap-expect", "monitor-port", "max-voters", "min-voters"), ("7", 7)),
    **dict.fromkeys(("rate-limit", "snapshot-count", "backup-keep", "max-level"), ("7", 7)),
    **dict.fromkeys(("grace", "timeout", "stop-timeout", "backup-every", "ship-every"), ("1hr 30 mins", 5400)),
    **dict.fromkeys(("dead-server-timeout", "compact-after", "history-age", "backup-retain"), ("1w", 604_800)),
    **dict.fromkeys(("quota", "history-size"), ("2 GiB", 2 << 30)),
    **dict.fromkeys(("log-format", "format"), ("JSON", "json")),
    "etcd-url": (f"http://{ADDRESS}", f"http://{ADDRESS}"),
    "profile": ("WAN", "wan"),
    "log-level": ("Debug", "debug"),
    "backup-to": ("s3://bucket/app", Bucket("bucket", "app")),
    "turn-off": ("backup-to", ("backup-to",)),
    "tag": ("zone=b", ({"zone": "b"},)),
    "event-handler": ("user=echo a", ("user=echo a",)),
}
"""A text and its meaning for each setting that is no switch."""
SPELLINGS = ("{}", "{} ", "\t{}", "{}\r", "{}\n", "{}\xa0", "\ufeff{}", '"{}"', "'{}' \r", "\u201c{}\u201d", '"{}" #a')
COMMENTS = ("{} # it's production", "{}\t# a, b\r")
SETTINGS = {
    f"{command.name} {option.opts[0]}": (command, option)
    for command in (run, status)
    for option in command.params
    if option.envvar and option.expose_value
}
everywhere = pytest.mark.parametrize("way", ["flag", "variable", "file"])


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(way, key, text, command=run):
    """What a command makes of one setting.  Nothing is started."""
    arguments = {"flag": [f"--{key}={text}"], "variable": [], "file": ["--config", "q.toml"]}[way]
    if way == "file":
        Path("q.toml").write_text(f"{'client.' if command is status else ''}{key} = {json.dumps(text)}")
    with patch.dict(os.environ, {environment(key): text} if way == "variable" else {}):
        context = command.make_context(command.name, arguments + (["app"] if command is run else []))
    value = context.params[SETTINGS[f"{command.name} --{key}"][1].name]
    return parse_location(anchored(value)) if key == "backup-to" else value


def from_file(content):
    """The settings that `hosted` takes from such a file."""
    Path("q.toml").write_text(content)
    return read_settings("q.toml")


@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize("step", [pytest.param(8, id="some"), pytest.param(1, id="all", marks=pytest.mark.slow)])
def test_every_setting_means_the_same_in_each_spelling(setting, step):
    """A new setting needs a line in VALUES."""
    command, option = SETTINGS[setting]
    key = option.opts[0][2:]
    for way in ("variable", "file") if option.is_flag else ("flag", "variable", "file"):
        for text, meant in [("True", True), ("off", False)] if option.is_flag else [VALUES[key]]:
            for spelling in (SPELLINGS + (() if key in ("tag", "event-handler") else COMMENTS))[::step]:
                assert read(way, key, spelling.format(text), command) == meant, (way, spelling)


def test_the_file_is_found_in_each_spelling(monkeypatch):
    """It is the one setting that a file cannot have."""
    Path("q.toml").write_text("max-voters = 7")
    for spelling in SPELLINGS + COMMENTS:
        monkeypatch.setenv("QUORATE_CONFIG", spelling.format("q.toml"))
        assert read_settings(None).max_voters == 7


@everywhere
def test_no_peer_of_a_list_is_dropped(way):
    """Whatever stands between them, or before them."""
    for text in "a:1,b", "a:1, b:7946,", "a:1;b", "tcp://a:1/ TCP://b", '["a:1", "b"]', "a:1 # one\r\nb #two":
        assert read(way, "peer", text) == ("a:1", "b:7946"), text
    assert read(way, "peer", "[::1],[::2]") == ("[::1]:7946", "[::2]:7946")


@everywhere
def test_handlers_and_tags_keep_their_quotes_commas_and_hashes(way):
    """They are a part of the command or the value."""
    for handler in "user,query=notify '#ops' a,b # c", '"/my tools/alert"', "'sh' 'a b'":
        assert read(way, "event-handler", handler) == (handler,)
    for value in "#f00", "a,b", '"b"', "it's":
        assert read(way, "tag", f"x={value}") == ({"x": value},)


@everywhere
@pytest.mark.parametrize("key", ["data-dir", "backup-to"])
def test_a_folder_with_data_opens_under_its_odd_name(way, key):
    """Also beside one with the plain name."""
    for name in "shop", "shop ", '"shop"', "shop # old", "shop #2", "shop\r":
        Path(name).mkdir()
        Path(name, "data").touch()
        assert read(way, key, name).name == name
    assert read(way, key, "shop # old/new").parts[-2:] == ("shop # old", "new")


@pytest.mark.parametrize(
    ("variables", "line"),
    [
        ({"QUORATE_PEER": "a", "QUORATE_BIND": ADDRESS}, r"default 7946 or 7001 .*QUORATE_PEER"),
        ({"QUORATE_PEER": "a 7946"}, "--peer 7946"),
        ({"QUORATE_PEER": "none"}, "--peer none"),
        ({"QUORATE_PEER": ","}, "--peer"),
        ({"QUORATE_PEER": "udp://a:1"}, "--peer udp"),
        ({"QUORATE_PEERS": "tcp://a:1"}, "did you mean QUORATE_PEER"),
        ({"\ufeffQUORATE_PEER": "a:1"}, "ufeff.*did you mean QUORATE_PEER"),
        ({"QUORATE_DATA_DIR": "shop #2"}, "may begin a comment.*QUORATE_DATA_DIR"),
        ({"QUORATE_KEY": "key #2"}, "QUORATE_KEY"),
        ({"QUORATE_BACKUP_EVERY": "1M"}, "QUORATE_BACKUP_EVERY"),
        ({"QUORATE_QUOTA": "1,500MB"}, "QUORATE_QUOTA"),
        ({"QUORATE_SECURE": "ture"}, "QUORATE_SECURE"),
        ({"QUORATE_BACKUP_TO": "s3://b?region=a&region=b"}, "two values for region"),
    ],
)
def test_a_text_without_one_meaning_is_refused_by_name(variables, line):
    """No server starts without the setting instead."""
    with patch.dict(os.environ, variables), pytest.raises(ConfigError, match=line):
        read_settings(None)


@pytest.mark.parametrize("table", ["client", "tag"])
@pytest.mark.parametrize("key", ["backup-to", "backup_to", "peers", "data-dir", "tls-cert", "quota"])
def test_a_setting_in_the_wrong_table_is_refused(table, key):
    """A line at the end of a file lands in its last table."""
    with pytest.raises(ConfigError, match=rf"{key} is under \[{table}\].*above the first table"):
        from_file(f"[{table}]\n{key} = 'x'")


@pytest.mark.parametrize("table", ["client", "tag"])
def test_a_backup_key_in_the_wrong_table_gives_no_unencrypted_backups(table):
    with pytest.raises(ConfigError, match=rf"backup-key is under \[{table}\].*above the first table"):
        from_file(f"backup-to = 'backups'\n[{table}]\nbackup-key = 'k'")


def test_usual_tags_and_the_keys_for_other_commands_are_accepted(caplog):
    config = from_file("grace = 25\n[client]\nkey = 'k'\nbackup-key = 'b'\n[tag]\napp = 'shop'")
    assert (config.tags, caplog.messages) == ({"app": "shop"}, [])
    assert from_file("tag = ['quota=1GB']").tags == {"quota": "1GB"}


def test_run_takes_its_grace_from_the_file_that_its_server_reads_too():
    """The server has no use for it."""
    assert read("file", "grace", 25) == 25
    assert "grace" not in server._serve.make_context("server", ["--config", "q.toml"]).params


def test_a_server_lets_every_option_of_a_client_stay_under_client():
    """Some have the name of a server's setting."""

    def options(command):
        if isinstance(command, click.Group):
            context = click.Context(command)
            return set().union(*(options(command.get_command(context, one)) for one in command.list_commands(context)))
        names = {name[2:] for option in command.params for name in option.opts if name.startswith("--")}
        return names if names >= {"address", "config"} else set()

    assert options(root) & {option.opts[0][2:] for option in SERVER.params} == SERVER_AND_CLIENT_KEYS | {"config"}


@pytest.mark.parametrize("name", ["NAME", "DATA_DIR", "BACKUP_TO", "TAG", "KEY"])
@pytest.mark.parametrize("end", ["\r", "\n"])
def test_a_variable_that_has_swallowed_the_next_line_of_its_env_file_is_refused(monkeypatch, name, end):
    """The server would start without its peers, and perhaps in a new folder."""
    monkeypatch.setenv(f"QUORATE_{name}", f"shop{end}QUORATE_PEER=db{end}QUORATE_KEY_TEXT=secret")
    with pytest.raises(ConfigError, match="includes the line of QUORATE_PEER") as refused:
        read_settings(None)
    assert f"QUORATE_{name}" in str(refused.value)
    assert "secret" not in str(refused.value)
