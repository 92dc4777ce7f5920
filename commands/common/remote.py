"""The server that a command talks to, and the options that select it.

A command with `@remote_command()` has the options --address, --key, --timeout, --format and --config.  Its first
argument is a `Remote`, which asks the server and prints the answer.  Data goes to stdout and messages to stderr, so a
pipe gets the data alone.

QUORATE_CLIENT_ONLY says that no server runs on this host, so the default address is of no use. A command without
--address then looks for a server among the peers of the settings (`_among_peers`).

Clients and asyncio are imported where they are used, because imports take most of the time of a short command.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource
from msgspec import Struct
from msgspec.structs import replace

from commands.common.printing import plain, say, say_json, say_lines
from quorate.settings.config_file import CLIENT_TABLE, CONFIG_FILE, Command, config_option
from quorate.settings.destination import CLIENT_ONLY, Destination, is_client_only, of_client_only
from quorate.settings.environment import CLIENT_OPTIONS, KeySetting, Setting, environment, unknown_variables
from quorate.settings.option_types import FILE, TIMEOUT, Choice, HostPort

if TYPE_CHECKING:
    from quorate.client import Client
    from transport.client.one_server import OneServerClient


DEFAULT_TIMEOUT_S: Final = 5.0
LOCAL_CLUSTER: Final = "local-cluster"
"""The default folder of the command `cluster`."""
FORMATS: Final = ("table", "json", "jsonl")
_CHANGE_THEIR_SERVER: Final = ("join", "leave", "tags set", "tags unset", "actors kill")
"""The commands that change the very server which they ask, so that no other server can stand in for it."""


class Remote(Struct, frozen=True):
    """The server that a command talks to, and the format in which its answers are printed."""

    address: str
    key_file: Path | None
    timeout_s: float
    form: str
    peers: Destination | None = None
    """With QUORATE_CLIENT_ONLY, the peers among which `address` was found. A client of the whole cluster begins with
    these, and keeps to the cluster that the settings mean."""

    def client(self) -> OneServerClient:
        """A client of this one server, to be used in a `with`."""
        from transport.client.one_server import OneServerClient

        key = None
        if self.key_file is not None:
            from transport.keys import load

            key = load(self.key_file)
        return OneServerClient(self.address, key=key, timeout_s=self.timeout_s)

    @asynccontextmanager
    async def cluster_client(self) -> AsyncIterator[Client]:
        """A client of the whole cluster, which goes on at another server when this one dies."""
        from quorate.internals import client_to
        from transport.client.errors import Unreachable

        destination = self.peers or Destination((self.address,), self.key_file)
        async with AsyncExitStack() as stack:
            try:
                client = await stack.enter_async_context(client_to(destination, self.timeout_s))
            except Unreachable:
                # The cluster's client has tried until its deadline, and does not know why it failed. A client of one
                # server raises an error with the reason. If that client succeeds, the first error stands.
                replace(self, timeout_s=min(self.timeout_s, 1.0)).ask("status")
                raise
            yield client

    def ask(self, op: str, arguments: Mapping[str, Any] | Struct | None = None) -> Any:
        """The answer to one operation."""
        with self.client() as client:
            return client.call(op, arguments)

    def audit(self, op: str, stage: str, **details: object) -> None:
        """Have the server write an audit line for a change that is made of ordinary writes, such as a restore.

        The stage is "begun", "done" or "failed". A failure to write the line does not stop the change, and is reported
        only at the stage "done".
        """
        from transport.client.errors import ClientError

        try:
            self.ask(op, {"stage": stage, **details})
        except ClientError as error:
            if stage == "done":
                say(f"the operation succeeded, but could not be recorded in the audit log: {error}", err=True)

    @contextmanager
    def audited(self, op: str, **details: object) -> Iterator[None]:
        """Have the server audit the outcome of a `with` block."""
        stage = "failed"
        try:
            yield
            stage = "done"
        finally:
            self.audit(op, stage, **details)

    def show(self, value: Any, view: Callable[[Any], str], *, err: bool = False) -> None:
        """Print an answer in the chosen format (see `show`)."""
        show(self.form, value, view, err=err)

    def show_row(self, row: Any, view: Callable[[Any], str]) -> None:
        """Print one row of an endless answer. A list would never end, so even json prints one object a line."""
        if self.form == "table":
            say_lines(view(plain(row)))
        else:
            say_json(row)


def show(form: str, value: Any, view: Callable[[Any], str], *, err: bool = False) -> None:
    """Print an answer in the chosen format; `view` makes the text of the table.  err: on stderr."""
    if form == "table":
        say_lines(view(plain(value, err=err)), err=err)
    elif form == "jsonl":
        for row in value if isinstance(value, list) else [value]:
            say_json(row, err=err)
    else:
        say_json(value, indent=2, err=err)


format_option = click.option(
    "--format",
    "form",
    cls=Setting,
    type=Choice(FORMATS),
    default=FORMATS[0],
    envvar=environment("--format"),
    show_default=True,
    help="The output format. Use table for reading, and json or jsonl (one object per line) for scripts.",
)


def _refuse_misspelt_variables() -> None:
    """Refuse a variable such as QUORATE_ADRESS, because the command would otherwise ask the wrong server."""
    # `unknown_variables` raises for a variable that closely resembles one of these options, and we ignore its list of
    # the other unknown ones. Those may be variables of `start`, whose list would take as long to import as a short
    # command takes to run. `like_a_key` has the valid options that would otherwise be taken for a misspelling.
    like_a_key = "--backup-key", "--old-backup-key", "--backup-keep", "--backup-every"
    unknown_variables([*CLIENT_OPTIONS, *like_a_key], likeness=0.8)


def _among_peers(remote: Remote, context: click.Context) -> Remote:
    """A server that the peers lead to, for a command in a container that has none."""
    import asyncio

    from quorate.internals import find_server
    from quorate.settings.server_options import read_settings

    if any(context.command_path.endswith(f" {name}") for name in _CHANGE_THEIR_SERVER):
        raise click.UsageError(
            f"this command changes one particular server, but no server runs here because {CLIENT_ONLY} is set. Name "
            "the server with --address"
        )
    peers = of_client_only(read_settings(context.meta.get(CONFIG_FILE), warns=False, checks=False))
    # A key file from --key wins over that of the settings.
    peers = peers._replace(key_file=remote.key_file or peers.key_file)
    address = asyncio.run(find_server(peers, remote.timeout_s))
    return replace(remote, address=address, key_file=peers.key_file, peers=peers)


def remote_command(*, timeout_s: float = DEFAULT_TIMEOUT_S) -> Callable[[Command], Command]:
    """Give a command the options of all commands for a server, and a `Remote` as its first argument."""

    def decorate(command: Command) -> Command:
        @click.option(
            "--address",
            cls=Setting,
            type=HostPort(),
            metavar="HOST:PORT",
            default="127.0.0.1:7946",
            envvar=environment("--address"),
            show_default=True,
            show_envvar=True,
            help="The address of any server of the cluster.",
        )
        @click.option(
            "--key",
            "key_file",
            cls=KeySetting,
            type=FILE,
            envvar=environment("--key"),
            show_envvar=True,
            help="The key file of the cluster, or a client's key file.",
        )
        @click.option(
            "--timeout",
            cls=Setting,
            type=TIMEOUT,
            default=timeout_s,
            envvar=environment("--timeout"),
            show_default=True,
            metavar="SECONDS",
            help="How long to wait for the answer.",
        )
        @format_option
        @config_option(table=CLIENT_TABLE)
        @wraps(command)
        def run(address: str, key_file: Path | None, timeout: float, form: str, **arguments: Any) -> Any:
            _refuse_misspelt_variables()
            remote, context = Remote(address, key_file, timeout, form), click.get_current_context()
            if context.get_parameter_source("address") is ParameterSource.DEFAULT and is_client_only():
                remote = _among_peers(remote, context)
            return command(remote, **arguments)

        return run

    return decorate
