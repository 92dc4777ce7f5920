"""`make reference`: write the reference pages in docs/, and the dashboard.

The pages about commands and configuration are made here, from the help texts in commands/.  Those about HTTP, etcd's
API, Python and limits are made in the files beside this one, and that about metrics in
actors/edge/gateway/operations/metrics.py.
"""

import inspect
import re
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Final

import click

from actors.edge.gateway.operations.metrics import reference as metrics_reference
from commands.common.remote import remote_command
from commands.root import root
from commands.start import start
from quorate.settings.config_file import CLIENT_TABLE
from quorate.settings.environment import environment
from scripts.dashboard import dashboard
from scripts.etcd_reference import etcd_reference
from scripts.http_reference import http_reference
from scripts.limits_reference import limits_reference
from scripts.python_reference import python_reference

DOCS: Final = Path(__file__).resolve().parent.parent / "docs/reference"
CLI_HEAD: Final = """\
# Command line

<!-- made by make reference -->

This page lists the commands of `quorate`. Run a command with `--help` to see its text with all of its options.

| Exit code | Meaning |
|---|---|
| 0 | success |
| 1 | failure |
| 2 | wrong usage |
| 3 | no server could be reached |
| 4 | no leader, no quorum, or the outcome of a write is unknown |
| 5 | the server or the cluster is unhealthy |
| 6 | the store is full |
| 70 | the server stopped on an error that it cannot recover from |
| 74 | the cluster has stopped without its [final backup](../operations/backups.md#the-final-backup) |
| 122 | the lock is held by someone else |
| 126, 127 | the application of `run` cannot be executed, or does not exist |
| 130 | interrupted |

## Client options

Every command takes these options, except for {others}."""
CONFIG_HEAD: Final = """\
# Configuration

<!-- made by make reference -->

You can set every option of `start` on the command line, in an environment variable, or in a TOML file that you name
with `--config FILE` or `QUORATE_CONFIG`. The command line overrides the environment, and the environment overrides the
file. An unknown key in the file is an error.

If an option can be repeated, write it as a list in the file. Tags are written as a table. In an environment variable,
separate tags with spaces or commas, and put each event handler on its own line. The file may also contain `grace`,
which only `run` uses. You can set [`QUORATE_CLIENT_ONLY`](../operations/deploy.md#workers-and-tasks) only as a
variable.

```toml
data-dir = "/var/lib/quorate"
bind = "10.0.0.1:7946"
peer = ["10.0.0.2:7946", "10.0.0.3:7946"]
key = "/etc/quorate/key"

[tag]
zone = "b"

[client]
address = "10.0.0.1:7946"
key = "/etc/quorate/key"
```

## Server settings

In the file, each option is a top-level key without the leading dashes. Write `N` as a whole number, `SECONDS` as a
number or as text, a switch as `true` or `false`, and anything else as text. A switch is off unless its text gives a
default."""
SUBJECTS: Final = {
    "The server and its cluster": "name cluster-name data-dir bind advertise peer bootstrap-expect profile tag app",
    "Voters and upgrades": "max-voters min-voters dead-server-timeout max-level",
    "Stopping": "stop-timeout leave-on-stop erase-on-stop",
    "Access": "key secure closed http-tokens insecure-port insecure-http insecure turn-off",
    "HTTP, etcd's API and TLS": "http http-host etcd etcd-url tls-cert tls-key tls-client-ca tls-client-names",
    "Memory, load and history": "quota memory-guard rate-limit history-age history-size compact-after snapshot-count",
    "Backups": (
        "backup-to ship-every backup-every backup-keep backup-retain backup-key old-backup-key restore-plain "
        "auto-recover"
    ),
    "Events, logs and the console": "event-handler replay log-level log-format monitor-port",
}
"""The headings of the server's settings, each with its options."""

CONFIG_TAIL: Final = """\
## Spellings

You write a value in the same way in a flag, a variable and the file. Quorate ignores spaces, line endings, a byte order
mark and quotes around the value, and a `# comment` that follows a space. A variable that contains nothing else counts
as not set. Inside an event handler or a tag, quotes, commas and `#` are kept.

| Value | Accepted | Refused |
|---|---|---|
| a server's address | `db:7946`, `tcp://db:7946`, `db` | `7946`; a peer without a port, if `--bind` has another port |
| peers, HTTP hosts | `a b`, `a,b`, `a;b`, `["a", "b"]` | |
| duration | `90`, `500ms`, `10 s`, `5min`, `1hr`, `1h30m`, `3d`, `1w` | `1M`, which may be a month |
| size | `4096B`, `500MB`, `2 GiB` | `1,500MB` |
| switch | `true`, `yes`, `on`, `1` and their opposites, in any case | |
| choice | `info`, `INFO` | |
| path | `~/shop`, `"shop #2"` | `shop #2` in a variable, unless it exists: `#2` may be a comment |

There is one exception, so that you never lose sight of existing data. If a folder or a bucket's prefix already holds
data under an odd name, such as a name that ends in a space, Quorate uses the name exactly as you typed it. Move the
data before you correct the setting. `NodeConfig` does not clean up its values at all, except for `backup_to`.

### Values that need a unit

A duration without a unit counts seconds, and a size without a unit counts bytes. For the following options, a small
number other than 0 is refused unless it has a unit, because `--backup-retain 30` hardly means 30 seconds.

| Option | Least number without a unit |
|---|---|
| `--backup-retain` | 3600 |
| `--dead-server-timeout`, `--compact-after` | 300 |
| `--backup-every`, `backup --every`, `--history-age` | 60 |
| `--quota`, `--history-size` | 1048576 |

These options also refuse three digits after a point, because `1.500MB` is 1500 MB in much of the world.
`--backup-retain` refuses `6m`, which could be minutes or months, so write `6min` or `180d`.

## Misplaced and misspelt settings

Write a server's settings above the first table, because in TOML every key below a table's heading belongs to that
table. A server refuses to start if a setting seems to have slipped under `[client]` or `[tag]`, and says what to write.
It cannot notice that for an option that client commands have too, or for the tags `name`, `app` and `profile`.

A server refuses to start if a variable resembles a setting, as `QUORATE_PEERS` or `QUORATE_KEY_FILE` does, because it
would run without that setting. Other commands do the same for their own settings. The server logs any other unknown
variable that begins with `QUORATE_`, except those that Kubernetes sets for a service named `quorate`. An empty variable
is never refused."""
CLIENT_HEAD: Final = f"""\
## Client settings

Commands that talk to a running server read the [client options](cli.md#client-options) from the table
`[{CLIENT_TABLE}]`, and from `QUORATE_ADDRESS`, `QUORATE_KEY`, `QUORATE_TIMEOUT` and `QUORATE_FORMAT`. You can also set
their other options in that table."""


@click.command()
@remote_command()
def _any_remote(remote: object) -> None:
    """A command with the options that all commands for a server have, and no others."""


REMOTE: Final = {parameter.name: parameter for parameter in _any_remote.params}


Option = tuple[str, str]
"""How an option is written, and its help."""


def cli_reference() -> str:
    """docs/reference/cli.md."""
    contexts = list(_commands(click.Context(root, info_name="quorate")))
    others = [_code(_name(one)) for one in contexts if _is_local(one.command) and not _is_in_local_group(one)]
    parts = [CLI_HEAD.format(others=_listed(others)), _list(_options(click.Context(_any_remote)))]
    described: dict[Option, str] = {}
    for context in contexts:
        parts += _section(context, described)
    return "\n\n".join(filter(None, parts)) + "\n"


def config_reference() -> str:
    """docs/reference/config.md."""
    return f"{CONFIG_HEAD}\n\n{_settings(start)}\n\n{CLIENT_HEAD}\n\n{CONFIG_TAIL}\n"


def _commands(context: click.Context) -> Iterator[click.Context]:
    """The context of each command, a group's before those in it."""
    group = context.command
    assert isinstance(group, click.Group), "only groups are asked"
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command is None or command.hidden:
            continue
        inner = click.Context(command, info_name=name, parent=context)
        yield inner
        if isinstance(command, click.Group):
            yield from _commands(inner)


def _name(context: click.Context) -> str:
    return context.command_path.removeprefix("quorate ")


def _section(context: click.Context, described: dict[Option, str]) -> list[str]:
    """A command's section. `described` collects the first command that has each option, and later ones link to it."""
    command, name = context.command, _name(context)
    heading = f"{'#' * (1 + len(name.split()))} `{name}`"
    help_text = inspect.cleandoc(command.help or "").replace("\b\n", "")
    if isinstance(command, click.Group):
        common = _common_options(context)
        return [
            heading,
            help_text,
            "All these commands take the following options." if common else "",
            _list(common),
        ]
    arguments = [piece for piece in command.collect_usage_pieces(context) if piece != "[OPTIONS]"]
    usage = f"    {name} {' '.join(arguments)}" if arguments else ""

    notes, shared = [], set[str | None]()
    if name in ("run", "start"):
        notes.append("It takes all [server settings](config.md#server-settings) as options, and `--config FILE`.")
        shared.update(parameter.name for parameter in start.params)
    elif _is_remote(command):
        shared.update(REMOTE)
        (timeout,) = [parameter for parameter in command.params if parameter.name == "timeout"]
        if timeout.default != REMOTE["timeout"].default:
            notes.append(f"`--timeout` defaults to {timeout.default:g} s.")

    by_command: dict[str, list[Option]] = {}
    for option in _own_options(context, shared):
        by_command.setdefault(described.setdefault(option, name), []).append(option)
    own = _list(by_command.pop(name, []))
    for other, options in by_command.items():
        flags = _listed([flag for flag, _ in options])
        notes.append(f"It takes {flags} as [`{other}`](#{other.replace(' ', '-')}) does.")
    return [heading, usage, help_text, " ".join(notes), own]


def _common_options(group: click.Context) -> list[Option]:
    """The options that all of a group's commands have, apart from the client options."""
    first, *others = (_options(inner, REMOTE) for inner in _commands(group))
    return [option for option in first if all(option in options for options in others)] if others else []


def _own_options(context: click.Context, shared: Container[str | None]) -> list[Option]:
    """A command's options, but for those that its group's section or another list describes."""
    assert context.parent is not None, "only the root has no group"
    common = _common_options(context.parent) if context.parent.parent else []
    return [option for option in _options(context, shared) if option not in common]


def _listed(items: list[str]) -> str:
    *first, last = items
    return f"{', '.join(first)} and {last}" if first else last


def _is_local(command: click.Command) -> bool:
    """Whether a command, or every command of a group, lacks the client options."""
    if isinstance(command, click.Group):
        return all(_is_local(inner.command) for inner in _commands(click.Context(command)))
    return not _is_remote(command)


def _is_in_local_group(context: click.Context) -> bool:
    return context.parent is not None and _is_local(context.parent.command)


def _is_remote(command: click.Command) -> bool:
    return {parameter.name for parameter in command.params} >= REMOTE.keys()


def _options(context: click.Context, shared: Container[str | None] = ()) -> list[Option]:
    """A command's options, but for those that it shares with another list."""
    records = [
        record
        for parameter in context.command.params
        if parameter.name not in shared and (record := parameter.get_help_record(context)) is not None and record[1]
    ]
    return [(_code(names.replace("INTEGER RANGE", "N")), _defaults(_ranges(text))) for names, text in records]


def _list(options: list[Option]) -> str:
    return "\n".join(f"- {names}: {text}" for names, text in options)


def _defaults(text: str) -> str:
    """A help text on one line, with its default and its bounds in one pair of brackets."""
    text = re.sub(r"default: \((.+?)\)(?=[];])", r"default: \1", text)
    return " ".join(text.replace("]  [", "; ").split())


def _ranges(text: str) -> str:
    """click's `1<=x<=8` in words. Bounds that only keep a number positive or within 64 bits are left out."""
    text = re.sub(r"  \[(x>=0|[01]<=x<=\d{19})\]|; x>=0", "", text)
    text = re.sub(r"\b0<x<=([\d.]+)", lambda found: f"at most {float(found[1]):.0f}", text)
    text = re.sub(r"([\d.]+)<=x<=([\d.]+)", lambda found: f"{float(found[1]):.0f} to {float(found[2]):.0f}", text)
    return re.sub(r"\bx>=(\d+)", r"at least \1", text)


def _settings(command: click.Command) -> str:
    """The options with their variables, by subject."""
    options = {}
    for flags, text in _options(click.Context(command), {"config"}):
        long = flags.strip("`").split()[0]
        options[long.removeprefix("--")] = f"{flags}, {_code(environment(long))}", text
    parts = []
    for subject, names in SUBJECTS.items():
        parts += [f"### {subject}", _list([options.pop(name) for name in names.split()])]
    assert not options, f"SUBJECTS lacks {', '.join(options)}"
    return "\n\n".join(parts)


def _code(text: str) -> str:
    return f"`{text}`"


def main() -> None:
    """Write all files."""
    (DOCS / "cli.md").write_text(cli_reference(), "utf-8")
    (DOCS / "config.md").write_text(config_reference(), "utf-8")
    (DOCS / "http.md").write_text(http_reference(), "utf-8")
    (DOCS / "etcd.md").write_text(etcd_reference(), "utf-8")
    (DOCS / "python.md").write_text(python_reference(), "utf-8")
    (DOCS / "limits.md").write_text(limits_reference(), "utf-8")
    (DOCS / "metrics.md").write_text(metrics_reference(), "utf-8")
    (DOCS.parents[1] / "deploy/monitoring/dashboard.json").write_text(dashboard(), "utf-8")


if __name__ == "__main__":
    main()
