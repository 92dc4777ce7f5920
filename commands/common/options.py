"""What commands have in common: options from a TOML file, and the server they talk to.

A command with `@remote_command()` has the options --address, --key, --timeout, --format and --config.  Its first
argument is a `Remote`, which asks the server and prints the answer.  Data goes to stdout and messages to stderr, so a
pipe gets the data alone.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from difflib import get_close_matches
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource
from click.types import BoolParamType, FloatParamType, IntParamType
from msgspec import Struct
from msgspec.structs import replace

from commands.common.environment import environment, unknown_variables
from commands.common.option_types import FILE, TIMEOUT, Choice, Seconds, Size, Tags
from commands.common.printing import plain, say, say_json, say_lines
from transport.errors import QuorateError
from transport.util.text import content_of, escaped, shortened, toml_of

if TYPE_CHECKING:
    from quorate.client import Client
    from transport.client.one_server import OneServerClient

Command = Callable[..., Any]

DEFAULT_TIMEOUT_S: Final = 5.0
FORMATS: Final = ("table", "json", "jsonl")


# --- options from a TOML file: its keys are the long options without the dashes ---------------------------------------

CLIENT_TABLE: Final = "client"
CLIENT_OPTIONS: Final = ("--address", "--key", "--timeout", "--format", "--config")
"""Those of every command for a server."""
CONFIG_FILE: Final = "quorate.config"
"""The name under which a click context has the path of its configuration file."""

TYPES: Final[Mapping[str, tuple[type, ...]]] = {
    "text": (str,),
    "true or false": (bool,),
    "a whole number": (int,),
    "a number": (int, float),
    "seconds, or text such as '5min'": (int, float, str),
    "text or a whole number": (str, int),
}
"""What an option takes, and the Python types of such values in a TOML file."""
INTEGER_BITS: Final = 63
"""Of an integer in TOML, without its sign.  Python's reader takes larger ones, which cannot become a float."""


class ConfigFileError(QuorateError):
    """The configuration file cannot be read, or has a key or a value that no option takes."""

    exit_code = 2


def config_option(*, table: str = "") -> Callable[[Command], Command]:
    """The option `--config FILE` of a command whose options are in `table` of the file, or at its top level."""

    def take(ctx: click.Context, _parameter: click.Parameter, path: Path | None) -> None:
        if path is not None:
            ctx.default_map = {**(ctx.default_map or {}), **defaults(ctx.command, path, table)}
            ctx.meta[CONFIG_FILE] = path

    return click.option(
        "--config",
        type=FILE,
        envvar="QUORATE_CONFIG",
        is_eager=True,
        expose_value=False,
        callback=take,
        help=f"A TOML file with values for these options{f', in its table [{table}]' if table else ''}.",
    )


def name_origin(error: Exception) -> None:
    """Add the environment variable or the file that a wrong value is from: nobody has typed its option."""
    if not isinstance(error, click.BadParameter) or error.ctx is None or error.param is None or not error.param.name:
        return
    source = error.ctx.get_parameter_source(error.param.name)
    if source in (ParameterSource.DEFAULT_MAP, ParameterSource.ENVIRONMENT):
        origin = error.ctx.meta[CONFIG_FILE] if source is ParameterSource.DEFAULT_MAP else error.param.envvar
        vars(error).update(message=f"{error.message.rstrip('.')} (from {origin})")


def defaults(command: click.Command, path: Path, table: str) -> dict[str, Any]:
    """The values that a file has for a command, by parameter name.  Raises ConfigFileError, which names the key."""
    content = _read(path)
    options = _options(command)
    client_content = content.pop(CLIENT_TABLE, {})
    if not isinstance(client_content, dict):
        raise ConfigFileError(f"{path}: {CLIENT_TABLE} is a table of options, write [{CLIENT_TABLE}]")
    if table:
        _refuse_unknown_of_start(path, content, options)
        content = client_content
    where = f"[{table}] " if table else ""
    for key in content:
        if key not in options:
            raise ConfigFileError(f"{path}: unknown key {where}{key!r}: {_hint(key, options)}")
    return {
        str(options[key].name): _value(f"{path}: {where}{key}", value, options[key]) for key, value in content.items()
    }


def _read(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            content = content_of(file)
    except OSError as error:
        raise ConfigFileError(f"cannot read the configuration file {path}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigFileError(f"{path} is not a configuration file: {error}") from None
    try:
        return toml_of(content)
    except ValueError as error:
        raise ConfigFileError(f"{path} is not TOML: {error}") from None


def _options(command: click.Command) -> dict[str, click.Parameter]:
    """The options that a file may set, by their long names without the dashes."""
    options = {option[2:]: parameter for parameter in command.params for option in parameter.opts if option[:2] == "--"}
    del options["config"]
    return options


def _refuse_unknown_of_start(path: Path, content: Mapping[str, Any], options: Mapping[str, click.Parameter]) -> None:
    """Check the top level of the file, which is for `start`, for a command that reads the table [client]."""
    if not content:
        return
    from commands.start import start

    known = _options(start)
    for key in content:
        if key in known:
            continue
        why = f"for this command it belongs under [{CLIENT_TABLE}]" if key in options else _hint(key, known)
        raise ConfigFileError(f"{path}: unknown key {key!r}: {why}")


def _hint(key: str, options: Mapping[str, click.Parameter]) -> str:
    # Hidden options are for tests: nobody misspells one.
    known = sorted(name for name, option in options.items() if not getattr(option, "hidden", False))
    near = get_close_matches(key.lower().replace("_", "-"), known, n=1)
    return f"did you mean {near[0]!r}?" if near else f"known are {', '.join(known)}"


def _value(key: str, value: Any, parameter: click.Parameter) -> Any:
    """A value in the form in which click takes a default: one value of several as a list, and a table as K=V texts.

    Tags stay a table: a text could be taken for several of them.
    """
    is_multiple = getattr(parameter, "multiple", False)
    if isinstance(value, dict):
        if not is_multiple:
            raise ConfigFileError(f"{key} takes one value, not a table")
        # No other types: Python would spell true, 1.10 or a date otherwise than the file does.
        texts = {
            name: str(_checked(f"{key}.{escaped(name)}", part, "text or a whole number"))
            for name, part in value.items()
        }
        is_tags = isinstance(parameter.type, Tags)
        return [{name: text} if is_tags else f"{name}={text}" for name, text in texts.items()]
    kind = _kind(parameter)
    if is_multiple:
        return [_checked(key, part, kind) for part in (value if isinstance(value, list) else [value])]
    if isinstance(value, list):
        raise ConfigFileError(f"{key} takes one value, not a list")
    return _checked(key, value, kind)


def _kind(parameter: click.Parameter) -> str:
    """What an option takes: one of the keys of TYPES."""
    of = parameter.type
    if isinstance(of, BoolParamType):
        return "true or false"
    if isinstance(of, IntParamType):
        return "a whole number"
    if isinstance(of, Size):
        return "text or a whole number"
    if isinstance(of, Seconds):
        return "seconds, or text such as '5min'"
    return "a number" if isinstance(of, FloatParamType) else "text"


def _checked(key: str, value: Any, kind: str) -> Any:
    """The value, if it has the right type: click expects text, and fails or guesses with anything else."""
    if type(value) not in TYPES[kind]:  # not isinstance: True is an int
        raise ConfigFileError(f"{key} takes {kind}, not {_shown(value)}")
    if isinstance(value, int) and value.bit_length() > INTEGER_BITS:
        raise ConfigFileError(f"{key} is too large a number: TOML's have {INTEGER_BITS + 1} bits")
    if isinstance(value, str) and "\0" in value:
        # A command line or an environment cannot hold one, so no option expects it, and a path with it fails.
        raise ConfigFileError(f"{key} has a NUL character in it: {shortened(value)}")
    return value


def _shown(value: Any) -> str:
    if isinstance(value, str):
        return f"the text {shortened(value)}"
    if isinstance(value, (dict, list)):
        return "a table" if isinstance(value, dict) else "a list"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int) and value.bit_length() > INTEGER_BITS:
        return "a number"
    return str(value)


# --- commands for a server --------------------------------------------------------------------------------------------


class Remote(Struct, frozen=True):
    """The server that a command talks to, and the format in which its answers are printed."""

    address: str
    key_file: Path | None
    timeout_s: float
    form: str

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
        from quorate.client import Client
        from transport.client.errors import Unreachable

        async with AsyncExitStack() as stack:
            try:
                client = await stack.enter_async_context(
                    Client(self.address, key=self.key_file, timeout_s=self.timeout_s)
                )
            except Unreachable:
                # It has tried until its deadline and cannot say why; a client of one server can.
                replace(self, timeout_s=min(self.timeout_s, 1.0)).ask("status")
                raise
            yield client

    def ask(self, op: str, arguments: Mapping[str, Any] | Struct | None = None) -> Any:
        """The answer to one operation."""
        with self.client() as client:
            return client.call(op, arguments)

    def audit(self, op: str, stage: str, **details: object) -> None:
        """Have the server log a change that is made of ordinary writes.  The change goes on if it does not."""
        from transport.client.errors import ClientError

        try:
            self.ask(op, {"stage": stage, **details})
        except ClientError as error:
            if stage == "done":
                say(f"it is done, but has no audit line: {error}", err=True)

    @contextmanager
    def audited(self, op: str, **details: object) -> Iterator[None]:
        """Have it log how a block ends."""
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
        """Print one row of an endless answer.  json is jsonl here: one object a line."""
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
    type=Choice(FORMATS),
    default=FORMATS[0],
    envvar=environment("--format"),
    show_default=True,
    help="table is for people; json and jsonl (one object per line) are for scripts.",
)


def _warn_of_misspelt_variables() -> None:
    """Without the address that it was meant to have, a command asks another server."""
    # Only near ones: the variables of `start` may be set as well, and to import it takes as long as a short command.
    for variable, near in unknown_variables(CLIENT_OPTIONS, likeness=0.8).items():
        if near:
            say(f"{variable} is not used: did you mean {near}?", err=True)


def remote_command(*, timeout_s: float = DEFAULT_TIMEOUT_S) -> Callable[[Command], Command]:
    """Give a command the options of all commands for a server, and a `Remote` as its first argument."""

    def decorate(command: Command) -> Command:
        @click.option(
            "--address",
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
            type=FILE,
            envvar=environment("--key"),
            show_envvar=True,
            help="The key file of the cluster, or a client's key file.",
        )
        @click.option(
            "--timeout",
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
            _warn_of_misspelt_variables()
            return command(Remote(address, key_file, timeout, form), **arguments)

        return run

    return decorate
