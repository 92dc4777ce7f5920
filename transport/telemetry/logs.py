"""Rules for every line of Quorate's logs: no stored or sent data in it, and no flood of one kind.

1. An exception is logged by its type and where it was raised. Its text may hold a key, a value or a token, as that of
   `int("secret")` does. The text is logged only if Quorate or the system wrote it, or if the program's own work has
   raised it and the log is the program's (`with_error_texts`).
2. Lines with one format are one kind, unless they name a `kind`. Each kind may have BURST lines at once, and then one
   in PERIOD_S, which says how many were left out. Debug lines are never left out: only those who ask for them get them.
3. In a program without a handler, no line waits for the reader of stderr.

Where the lines go is decided in quorate/settings/log_setup.py and actors/edge/gateway/operations/log_tap.py.
"""

import logging
import os
import sys
import time
from collections.abc import Callable, Hashable
from pathlib import Path
from traceback import extract_tb, format_exception_only, format_tb, walk_tb
from typing import TYPE_CHECKING, Final

from transport import spelling
from transport.errors import QuorateError
from transport.frozen_texts import ASYNCIO_CALLBACK
from transport.system.spool import STDERR, is_plain_stream
from transport.util.text import escaped, escaped_lines

if TYPE_CHECKING:
    from asyncio import TimerHandle


BURST: Final = 64
PERIOD_S: Final = 30.0
KINDS_MAX: Final = 1_000
"""The limit on tracked kinds of lines, beyond which all counts reset.  Only other libraries reach it."""
ERROR_TEXT: Final = "QUORATE_LOG_ERROR_TEXT"
"""If this environment variable is false, even the texts of the program's own exceptions are left out."""
_TEXT_CHARS_MAX: Final = 4_000

_OWN: Final = frozenset({"actors", "commands", "quorate", "storage", "transport"})
# The attributes that `with_log_text` sets on an exception, and `with_error_texts` on a record.
_LOG_TEXT: Final = "_quorate_log_text"
_HAS_TEXTS: Final = "_quorate_has_texts"
_ASYNCIO: Final = "asyncio"


def logger(name: str, *first: Callable[[logging.LogRecord], bool], burst: int = BURST) -> logging.Logger:
    """The logger of that name, which applies the rules. first: filters that see a line before it is counted."""
    found = logging.getLogger(name)
    if not any(isinstance(log_filter, Rules) for log_filter in found.filters):
        for early in first:
            found.addFilter(early)
        found.addFilter(Rules(burst))
        found.addFilter(_spool_if_unhandled)
    return found


def with_log_text[E: BaseException](error: E, text: str) -> E:
    """Return the error with a text attached that logs show instead of its own. Use it if that quotes stored data."""
    setattr(error, _LOG_TEXT, text)
    return error


def with_error_texts(record: logging.LogRecord) -> bool:
    """A filter for `logger`, where the exceptions are those of the program's own work: they keep their texts."""
    setattr(record, _HAS_TEXTS, True)
    return True


def describe_error(error: BaseException) -> str:
    """An exception in one line that is fit for a log."""
    kind = type(error).__name__
    if (fit := getattr(error, _LOG_TEXT, None)) is not None:
        text = escaped(fit)
    elif isinstance(error, QuorateError) or type(error).__module__.partition(".")[0] in _OWN:
        text = escaped(" ".join(str(error).split()))
    elif isinstance(error, OSError):
        text = os.strerror(error.errno) if isinstance(error.errno, int) else ""
    else:
        # Instead of the text of SQLite's errors, which may quote a statement.
        text = getattr(error, "sqlite_errorname", "")
    return f"{kind}: {text}" if text else f"{kind}{_where_raised(error)}"


def trace_of(error: BaseException, describe: Callable[[BaseException], str] = describe_error) -> str:
    """The traceback, with those of its causes, and each exception as `describe` writes it."""
    chain = [error]
    while (earlier := _earlier(chain[-1])) is not None and earlier not in chain:
        chain.append(earlier)
    parts = [f"Traceback (most recent call last):\n{_frames(cause)}{describe(cause)}" for cause in chain]
    within = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    parts = [*(trace_of(cause, describe) for cause in within), *reversed(parts)]
    return "\n\nwhich led to:\n\n".join(parts)


class Rate:
    """A token bucket for each kind of event, which allows `burst` reports at once, and then one in `period_s`."""

    def __init__(self, clock: Callable[[], float], burst: int, period_s: float) -> None:
        self._clock = clock
        self._burst = burst
        self._period_s = period_s
        self._kinds: dict[Hashable, tuple[float, float, int]] = {}
        """By kind: the tokens left, when they were counted, and the events left out since the last report."""

    def take(self, kind: Hashable) -> int | None:
        """Count an event.  Returns how many were suppressed before it, or None if it is suppressed too."""
        if len(self._kinds) >= KINDS_MAX and kind not in self._kinds:
            self.forget()
        left, now, missed = self._now(kind)
        self._kinds[kind] = (left, now, missed + 1) if left < 1 else (left - 1, now, 0)
        return None if left < 1 else missed

    def settle(self, kind: Hashable) -> int:
        """Take the count of suppressed events.  Reporting it uses up the next allowed report."""
        left, now, missed = self._now(kind)
        self._kinds[kind] = (left - 1, now, 0)
        return missed

    def forget(self) -> None:
        """Reset the counts of all kinds."""
        self._kinds.clear()

    def missed(self, kind: Hashable) -> int:
        """How many were left out since the last report."""
        return self._kinds[kind][2] if kind in self._kinds else 0

    def _now(self, kind: Hashable) -> tuple[float, float, int]:
        """Return how many reports of a kind are allowed now, the time, and how many were left out."""
        now = self._clock()
        left, since, missed = self._kinds.get(kind, (float(self._burst), now, 0))
        return min(left + (now - since) / self._period_s, float(self._burst)), now, missed


class Rules(logging.Filter):
    """A filter for loggers and handlers that applies the rules."""

    def __init__(self, burst: int = BURST) -> None:
        super().__init__()
        self._rate = Rate(time.monotonic, burst, PERIOD_S)
        self._summaries: dict[Hashable, TimerHandle] = {}
        """By kind: the timer that will log how many lines were left out."""

    def begin_anew(self) -> None:
        """Forget which kinds were logged."""
        self._rate.forget()

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the line is logged; it is changed to be fit for that."""
        if record.levelno > logging.DEBUG:
            kind = (record.name, str(getattr(record, "kind", record.msg)))
            missed = self._rate.take(kind)
            if missed is None:
                if self._rate.missed(kind) == 1:
                    self._tell_later(kind, record)
                return False
            if missed:
                record.msg, record.args = f"{record.getMessage()} ({missed} such lines were left out before)", ()
                summary = self._summaries.pop(kind, None)
                if summary is not None:
                    summary.cancel()
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            # Formatters print this text instead of their own. A program's own handler still gets the error.
            record.exc_text = trace_of(error, _with_text if hasattr(record, _HAS_TEXTS) else describe_error)
        return True

    def _tell_later(self, kind: tuple[str, str], record: logging.LogRecord) -> None:
        """Log how many were left out even if no other line of the kind comes."""
        from asyncio import get_running_loop

        try:
            loop = get_running_loop()
        except RuntimeError:
            return  # This thread has no event loop, so the next line of the kind will give the count.
        found, level = logging.getLogger(record.name), record.levelno
        text = record.getMessage()

        def tell() -> None:
            self._summaries.pop(kind, None)
            missed = self._rate.settle(kind)
            if missed:
                form = "%s (%d such lines were left out)"
                summary = found.makeRecord(found.name, level, __file__, 0, form, (text, missed), None)
                if _spool_if_unhandled(summary):
                    found.callHandlers(summary)

        self._summaries[kind] = loop.call_later(PERIOD_S, tell)


class ForeignRules(Rules):
    """The rules for the lines of other libraries, for a handler: Quorate's loggers have applied theirs already."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the line is logged; it is changed to be fit for that."""
        if record.name.partition(".")[0] == "quorate":
            return True
        if record.name == _ASYNCIO:
            # It describes tasks and callbacks, with their arguments and exceptions.
            first = record.getMessage().partition("\n")[0]
            record.msg, record.args = first.partition("(")[0] if ASYNCIO_CALLBACK in first else first, ()
        elif record.name == "opentelemetry.util.re":
            # It quotes the header, which usually has a secret.
            record.msg, record.args = "a malformed part of OTEL_EXPORTER_OTLP_HEADERS is ignored: write NAME=VALUE", ()
        return super().filter(record)


class StderrHandler(logging.Handler):
    """Writes to stderr through its spool, or to the object that the program has put in its place."""

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record as a line."""
        try:
            if (stream := sys.stderr) is None:
                return
            line = f"{self.format(record)}\n"
            if is_plain_stream(stream, STDERR):
                text = line.encode(stream.encoding, stream.errors or "backslashreplace")
                STDERR.write(text, is_audit=hasattr(record, "audit"))
            else:
                stream.write(line)
                stream.flush()
        except Exception:
            self.handleError(record)


def last_resort(record: logging.LogRecord) -> None:
    """Print a warning or an error that no handler gets, as Python would, but without waiting for stderr."""
    if (handler := logging.lastResort) is None or record.levelno < handler.level:
        return
    if handler is getattr(logging, "_defaultLastResort", handler):
        spooled = StderrHandler()
        spooled.formatter, spooled.filters = handler.formatter, handler.filters
        handler = spooled
    handler.handle(record)


def _spool_if_unhandled(record: logging.LogRecord) -> bool:
    """A filter that prints the records which neither a handler nor a filter of the program would get.

    Python would write them to stderr directly, which can block. transport/system/spool.py writes from a thread instead.
    """
    found = logging.getLogger(record.name)
    # If this is not the last filter, the program has added one, which has to see the record too.
    if found.hasHandlers() or found.filters[-1:] != [_spool_if_unhandled]:
        return True
    last_resort(record)
    return False


def _with_text(error: BaseException) -> str:
    """An exception with its text and notes, unless the environment turns that off."""
    try:
        if spelling.variable(ERROR_TEXT, spelling.truth) is False or hasattr(error, _LOG_TEXT):
            return describe_error(error)
    except spelling.SpellingError as doubt:
        return f"{describe_error(error)}; its text is left out ({doubt})"
    return escaped_lines("".join(format_exception_only(error)).strip()[:_TEXT_CHARS_MAX])


def _frames(error: BaseException) -> str:
    """The frames of a traceback, as text.

    Normally the source line of the `raise` shows the message. If the source is missing, the message is added instead,
    but only if it is a literal of the code, because then it cannot contain data.
    """
    frames, trace = "".join(format_tb(error.__traceback__)), error.__traceback__
    if trace is not None and error.args and type(text := error.args[0]) is str and not extract_tb(trace)[-1].line:
        *_, (frame, _) = walk_tb(trace)
        if any(text is literal for literal in frame.f_code.co_consts):
            return f"{frames}    {type(error).__name__}({text!r})\n"
    return frames


def _earlier(error: BaseException) -> BaseException | None:
    return error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def _where_raised(error: BaseException) -> str:
    frames = extract_tb(error.__traceback__)
    return f" ({Path(frames[-1].filename).name}, line {frames[-1].lineno})" if frames else ""
