"""The logging of a server's process: lines of text, or one JSON object per line, on stderr.

With JSON every line is an object, so that a program can read them all. That includes errors of the command line,
uncaught exceptions and Python's warnings. A program that runs a `Node` does not use this, and sets up logging itself.
"""

import logging
import sys
import threading
from types import TracebackType
from typing import Final

from actors.edge.gateway.operations.log_tap import NUMBERS, ROOT, json_line
from transport.system.log_time import log_time
from transport.system.spool import STDERR, STDOUT, spool_streams
from transport.telemetry.logs import ForeignRules, StderrHandler, logger
from transport.util.text import escaped_lines

LEVELS: Final = tuple(NUMBERS)
"""The names of the log levels, as --log-level takes them."""
FORMATS: Final = ("text", "json")

_log = logger("quorate.start")


class JsonFormatter(logging.Formatter):
    """One object per line: time (UTC, RFC 3339), level, logger, message, and traceback if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        """A record as a line."""
        return json_line(record)


class TextFormatter(logging.Formatter):
    """One line of text.  Line ends in names and values are escaped, so they cannot forge a line.

    has_date: whether the time includes the date. A stored log needs it, but on a terminal it would only say today.
    """

    def __init__(self, *, has_date: bool = False) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")
        self._has_date = has_date

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: N802
        """The time with which the line begins."""
        return log_time(record.created, has_date=self._has_date)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - the library's name
        """The line, without the traceback that may follow it."""
        return escaped_lines(super().formatMessage(record))


def configure_logs(level: str, form: str) -> None:
    """Log Quorate's own messages from `level` on, and other libraries' warnings. `form` is one of FORMATS."""
    # From now on, writes to stdout and stderr go into the queues STDOUT and STDERR, and a thread passes them on. So a
    # full pipe cannot stall the server.
    spool_streams()
    handler = StderrHandler()
    if form == "json":
        handler.setFormatter(JsonFormatter())
    else:
        handler.setFormatter(TextFormatter(has_date=sys.stderr is None or not sys.stderr.isatty()))
    # The queues write their own warnings, such as about dropped lines, and those must have the log's format too.
    STDOUT.format_warning = STDERR.format_warning = lambda message: handler.format(
        _log.makeRecord(_log.name, logging.WARNING, "", 0, message, (), None)
    )
    STDOUT.on_error = lambda error: _log.warning("cannot print to stdout: %s", error.strerror)
    # This limits the rate of other libraries' lines, and takes possible secrets out. Quorate's loggers do so already.
    handler.addFilter(ForeignRules())
    logging.basicConfig(level=logging.WARNING, handlers=[handler], force=True)
    logging.getLogger(ROOT).setLevel(level.upper())  # ROOT is the logger "quorate", and not Python's root logger.
    logging.captureWarnings(capture=True)
    sys.excepthook = _log_uncaught
    threading.excepthook = lambda args: _log_uncaught(args.exc_type, args.exc_value)
    sys.unraisablehook = lambda args: _log_uncaught(args.exc_type, args.exc_value)


def _log_uncaught(
    kind: type[BaseException], error: BaseException | None, _traceback: TracebackType | None = None
) -> None:
    _log.critical("uncaught %s", kind.__name__, exc_info=error)
