"""The latest log lines of a server, for clients that follow them with `quorate monitor`, and the JSON of a line.

`LogTap` is a logging handler that keeps a feed of lines for each level, which clients read by long polls.

A client may ask for "debug" while the server logs at "info".  `LevelOverride` then lowers the logger's level for as
long as clients keep asking.  The program's own handlers must not get the extra lines.  So the override turns the
logger's propagation off, and itself passes on to the parent logger what would have reached it anyway.
"""

import asyncio
import json
import logging
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final, Literal

from actors.edge.events.stream import EventFeed, EventPage
from transport.telemetry.audit import AUDIT
from transport.telemetry.logs import last_resort, trace_of

ROOT: Final = "quorate"
MESSAGE_CHARS_MAX: Final = 2_000
TRACEBACK_CHARS_MAX: Final = 8_000
LEASE_S: Final = 5.0
"""How long the logger keeps a lowered level beyond the wait of the last request for it.  A client that still follows
the log asks again at once, so a few seconds are enough."""

Level = Literal["debug", "info", "warning", "error"]
NUMBERS: Final[dict[str, int]] = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}


def entry_of(record: logging.LogRecord) -> dict[str, Any]:
    """A record as JSON: time (UTC, RFC 3339), level, logger, message, and traceback or audit if it has one."""
    entry = {
        "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
        "level": record.levelname.lower(),
        "logger": record.name,
        "message": record.getMessage(),
    }
    if hasattr(record, "audit"):
        entry["audit"] = record.audit
    if record.exc_info and record.exc_info[1]:
        # `record.exc_text` is not used, because for a queue's consumer in this process it has the messages of the
        # program's own exceptions, which may be private.  `trace_of` leaves those out.
        entry["traceback"] = trace_of(record.exc_info[1])
    return entry


def json_line(record: logging.LogRecord) -> str:
    """A record as a line of JSON."""
    entry = entry_of(record)
    line = json.dumps(entry, ensure_ascii=False)
    # Some programs take characters such as U+2028 for the end of a line, so a line with any unprintable character is
    # escaped to ASCII.
    return line if line.isprintable() else json.dumps(entry)


class LevelOverride(logging.Handler):
    """Lowers the level of a logger, but keeps the extra log records from the handlers of its ancestors.

    A logger has only one override, which all servers of the process share through `level_override`.
    """

    def __init__(self, logger: logging.Logger) -> None:
        super().__init__()
        self._logger = logger
        self._wanted: dict[object, int] = {}
        """The level that each asker wants."""
        self._before: tuple[int, bool] | None = None
        """The logger's `level` and `propagate` from before the override; None while the level is not overridden."""
        self._own_level = logging.NOTSET
        """The level that would be in effect without the override."""

    def add(self, who: object, level: int) -> None:
        """Have the logger make records of this level and above, until `remove` is called with the same `who`."""
        self._wanted[who] = level
        self._set()

    def remove(self, who: object) -> None:
        """Remove the level that `who` asked for."""
        self._wanted.pop(who, None)
        self._set()

    def set_own(self, level: int) -> None:
        """Change the level that the logger has without the override, as when the settings are reloaded."""
        self._own_level = level
        self._logger.setLevel(level)
        if self._before is not None:
            self._before = (level, self._before[1])
        self._set()

    def emit(self, record: logging.LogRecord) -> None:
        """Stand in for the propagation, which is off: pass on the log records that would exist without the override."""
        parent = self._logger.parent
        # The audit logger has a level of its own, so its log records do not depend on this logger's.
        is_wanted = record.levelno >= self._own_level or record.name.startswith(AUDIT)
        if is_wanted and parent is not None and self._before is not None and self._before[1]:
            if parent.hasHandlers():
                parent.callHandlers(record)
            else:
                last_resort(record)

    def _set(self) -> None:
        """Begin, change or end the override, so that the logger has the lowest level that anybody wants."""
        if self._before is None:
            self._own_level = self._logger.getEffectiveLevel()
        lowest = min(self._wanted.values(), default=self._own_level)
        if self._before is None and lowest < self._own_level:
            self._before = (self._logger.level, self._logger.propagate)
            self._logger.propagate = False
            self._logger.addHandler(self)
        if self._before is not None and lowest < self._own_level:
            self._logger.setLevel(lowest)
        elif self._before is not None:
            self._logger.removeHandler(self)
            self._logger.propagate = self._before[1]
            self._logger.setLevel(self._before[0])
            self._before = None


@cache
def level_override(name: str) -> LevelOverride:
    """The `LevelOverride` of the logger with this name."""
    return LevelOverride(logging.getLogger(name))


class LogTap(logging.Handler):
    """Keeps the latest lines of the logger `name` for one server.

    run: an id of this run of the server.  It is part of each cursor, so that one from before a restart is recognized.
    """

    def __init__(self, run: str, name: str = ROOT) -> None:
        super().__init__()
        self._name = name
        self._feeds = {level: EventFeed(run) for level in NUMBERS}
        self._leases: dict[str, asyncio.TimerHandle] = {}
        """For each level that a client has asked for lately, the timer that withdraws the request."""
        self._loop: asyncio.AbstractEventLoop | None = None

    def open(self) -> None:
        """Keep lines from now on, in the running event loop."""
        self._loop = asyncio.get_running_loop()
        logging.getLogger(self._name).addHandler(self)

    def close(self) -> None:
        """Stop collecting lines."""
        logging.getLogger(self._name).removeHandler(self)
        for level in list(self._leases):
            self._release(level)
        self._loop = None

    async def read(self, level: Level, cursor: str, wait_s: float) -> EventPage:
        """The lines of this level and above after a cursor.  If there are none, it waits up to `wait_s` for one."""
        self._lease(level, wait_s + LEASE_S)
        return await self._feeds[level].read(cursor, wait_s)

    def emit(self, record: logging.LogRecord) -> None:
        """Keep a line.  It may come from another thread than the loop's."""
        # In a program that has set up no logging, Python prints warnings and errors itself.  It stops when it finds any
        # handler, such as this one, so the tap has to print them in its place.
        if self._stands_in(record):
            last_resort(record)
        entry = entry_of(record)
        entry["message"] = entry["message"][:MESSAGE_CHARS_MAX]
        if "traceback" in entry:
            entry["traceback"] = entry["traceback"][-TRACEBACK_CHARS_MAX:]
        loop = self._loop
        if loop is not None:
            # The loop of a server that stops may be closed.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(self._keep, record.levelno, entry)

    def _stands_in(self, record: logging.LogRecord) -> bool:
        """Whether only taps get this record, and this is the first of them: a process may have several servers."""
        handlers: list[logging.Handler] = []
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            handlers += logger.handlers
            logger = logger.parent if logger.propagate else None
        return handlers[:1] == [self] and all(isinstance(handler, LogTap) for handler in handlers)

    def _keep(self, number: int, entry: dict[str, Any]) -> None:
        for level, feed in self._feeds.items():
            if number >= NUMBERS[level]:
                feed.add(entry)

    def _lease(self, level: str, for_s: float) -> None:
        """Keep the logger at this level, or below it, for at least so long from now."""
        loop = asyncio.get_running_loop()
        until = loop.time() + for_s
        lease = self._leases.pop(level, None)
        if lease is not None:
            # Another client may be in a longer poll.
            until = max(until, lease.when())
            lease.cancel()
        self._leases[level] = loop.call_at(until, self._release, level)
        level_override(self._name).add((self, level), NUMBERS[level])

    def _release(self, level: str) -> None:
        self._leases.pop(level).cancel()
        level_override(self._name).remove((self, level))
