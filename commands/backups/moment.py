"""The TIME of `restore --at`, as people type it or copy it from a log.

A time without a zone is refused: the operator's machine, the servers and their logs often have three different ones.
"""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click
from click.types import StringParamType

from commands.backups.restore_keys import CLOCK_SKEW_S
from quorate.settings.option_types import seconds_of
from storage.backup.chain import moment_text
from transport.util.text import shortened

_EXAMPLES: Final = "write it as '10min ago', '2026-03-01 14:05 UTC' or 2026-03-01T15:05:30+01:00"
_ZONE: Final = re.compile(r"(?<=\d) ?(?:z|utc|gmt)$| ([a-z_]+(?:/[\w+-]+)+)$", re.ASCII | re.IGNORECASE)
_DAY: Final = re.compile(r"(today |yesterday )?(?:at )?(\d\d?)(:\d\d.*)", re.IGNORECASE)
_FORMS: Final = ("%a %b %d %H:%M:%S %z %Y", "%a, %d %b %Y %H:%M:%S %z", "%d/%b/%Y:%H:%M:%S %z")
"""Of `date -u`, of mail and HTTP, and of a web server's log."""


class Moment(StringParamType):
    """A time in the past, in seconds since 1970."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The time, or the usage error."""
        try:
            return moment_of(value, time.time())
        except ValueError as error:
            self.fail(f"{shortened(value)} {error}", param, ctx)


def moment_of(text: str, now: float) -> float:
    """The time that a text names. Raises ValueError with what is wrong about it."""
    text = " ".join(text.split())
    if text.lower() == "now":
        return now
    if re.fullmatch(r"@?\d{10}(\.\d+)?", text):
        at = float(text.lstrip("@"))
    elif ago := re.fullmatch(r"(?:(an? )|(?=[\d.]))(.*[a-z]) ago", text, re.IGNORECASE):
        try:
            at = now - seconds_of(f"1 {ago[2]}" if ago[1] else ago[2])
        except click.BadParameter:
            raise ValueError("has no known unit: use s, min, h or d") from None
    else:
        at = _with_zone(text, now).timestamp()
    if at > now + CLOCK_SKEW_S:
        raise ValueError(f"is in the future, since it is {moment_text(now)} here: check the date and the zone")
    if at < 0:
        raise ValueError("is before 1970")
    return at


def _with_zone(text: str, now: float) -> datetime:
    for form in _FORMS:
        with suppress(ValueError):
            return datetime.strptime(re.sub("UTC|GMT", "+0000", text), form)
    zone: tzinfo | None = None
    if named := _ZONE.search(text):
        try:
            text, zone = text[: named.start()], ZoneInfo(named[1]) if named[1] else UTC
        except (ZoneInfoNotFoundError, OSError):
            raise ValueError("names a zone that this machine does not know: write its offset, as +01:00") from None
    text = re.sub(r" (?=[+-]\d)", "", text)
    day = _DAY.fullmatch(text)
    try:
        found = datetime.fromisoformat(f"2000-01-01 {day[2]:0>2}{day[3]}" if day else text)
    except ValueError:
        raise ValueError(f"is not a time: {_EXAMPLES}") from None
    if (zone := found.tzinfo or zone) is None:
        raise ValueError(f"has no zone: add UTC, an offset such as this machine's {time.strftime('%z')}, or a name")
    if day:
        date = datetime.fromtimestamp(now, zone) - timedelta(days=text.lower().startswith("yesterday"))
        found = datetime.combine(date, found.time())
    found = found.replace(tzinfo=zone)
    if found.utcoffset() != found.replace(fold=1).utcoffset():
        raise ValueError("is in the hour in which the clocks there were changed: write its offset, as +01:00")
    return found
