"""The logging of `start`: lines of text, or one JSON object per line, on stderr.

With JSON every line is an object, so that a program can read them all: errors of the command line, uncaught exceptions
and Python's warnings, too.  A program that runs a `Node` sets up logging itself.
"""

from __future__ import annotations

import logging
import sys
import threading
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final

import click
from click.core import ParameterSource

from actors.gateway.operations.log_tap import NUMBERS, ROOT, json_line
from commands.common.printing import is_terminal, say_lines
from quorate.settings.config_file import name_origin
from transport.errors import QuorateError
from transport.telemetry.logs import ForeignRules, logger
from transport.util.paths import expand_home
from transport.util.text import escaped_lines, toml_of

LEVELS: Final = tuple(NUMBERS)
FORMATS: Final = ("text", "json")
ARGUMENTS: Final = "quorate.arguments"
"""The name under which a click context has its command line, which a reload reads again."""

_log = logger("quorate.start")


class JsonFormatter(logging.Formatter):
    """One object per line: time (UTC, RFC 3339), level, logger, message, and traceback if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        """A record as a line."""
        return json_line(record)


class TextFormatter(logging.Formatter):
    """One line of text.  Line ends in names and values are escaped, so they cannot forge a line.

    has_date: for lines that are kept.  On a terminal it is today.
    """

    def __init__(self, *, has_date: bool = False) -> None:
        date = "%Y-%m-%d " if has_date else ""
        super().__init__("%(asctime)s.%(msecs)03d %(levelname)-7s %(name)s: %(message)s", f"{date}%H:%M:%S")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - the library's name
        """The line, without the traceback that may follow it."""
        return escaped_lines(super().formatMessage(record))


class LoggedCommand(click.Command):
    """A command with --log-format.  If that is json, an error that ends it is a line of the log."""

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Read the command line."""
        given = list(args)
        try:
            context = super().make_context(info_name, args, parent, **extra)
        except (QuorateError, click.UsageError) as error:
            if str(self._log_format(given)).strip().lower() != "json":
                raise
            raise _logged(error) from None
        context.meta[ARGUMENTS] = given
        return context

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command."""
        try:
            return super().invoke(ctx)
        except (QuorateError, click.UsageError, KeyboardInterrupt) as error:
            if ctx.params["log_format"] != "json":
                raise
            raise _logged(error) from None

    def _log_format(self, args: list[str]) -> object:
        """What the command line, the environment or the file of --config says, though another option is wrong."""
        ctx = click.Context(self, resilient_parsing=True, ignore_unknown_options=True, allow_extra_args=True)
        given, _, _ = self.make_parser(ctx).parse_args(args)
        options = {option.name: option for option in self.params}
        form, source = options["log_format"].consume_value(ctx, given)
        file, _ = options["config"].consume_value(ctx, given)
        if source is ParameterSource.DEFAULT and isinstance(file, str):
            with suppress(OSError, ValueError):
                return toml_of(Path(expand_home(file)).read_bytes()).get("log-format")
        return form


def configure_logs(level: str, form: str) -> None:
    """Log Quorate's own messages from `level` on, and other libraries' warnings."""
    handler = logging.StreamHandler(sys.stderr)
    if form == "json":
        handler.setFormatter(JsonFormatter())
    else:
        handler.setFormatter(TextFormatter(has_date=not is_terminal(err=True)))
    handler.addFilter(ForeignRules())
    logging.basicConfig(level=logging.WARNING, handlers=[handler], force=True)
    logging.getLogger(ROOT).setLevel(level.upper())
    logging.captureWarnings(capture=True)
    sys.excepthook = _log_uncaught
    threading.excepthook = lambda args: _log_uncaught(args.exc_type, args.exc_value)
    sys.unraisablehook = lambda args: _log_uncaught(args.exc_type, args.exc_value)


def _log_uncaught(
    kind: type[BaseException], error: BaseException | None, _traceback: TracebackType | None = None
) -> None:
    _log.critical("uncaught %s", kind.__name__, exc_info=error)


def _logged(error: QuorateError | click.UsageError | KeyboardInterrupt) -> click.exceptions.Exit:
    """Print the error as a line of the log; returns what ends the command with its exit code."""
    if isinstance(error, KeyboardInterrupt):
        message, code = "interrupted", 130
    else:
        name_origin(error)
        message = error.format_message() if isinstance(error, click.UsageError) else str(error)
        code = error.exit_code
    with suppress(OSError):
        say_lines(json_line(logging.LogRecord(_log.name, logging.ERROR, "", 0, message, (), None)), err=True)
    return click.exceptions.Exit(code)
