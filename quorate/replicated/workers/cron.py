"""The due times of a cron expression in a time zone. All times are whole seconds since 1970.

An expression has five fields, or six if the first one gives the seconds. The library cronsim parses it and finds the
due minutes. This file adds the seconds to those, and allows nicknames such as "@daily", and ranges of weekdays that
wrap around, such as SAT-SUN.
"""

import re
from bisect import bisect_right
from datetime import UTC, datetime
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_CRON_ADVICE: Final = 'write the minute, hour, day, month and weekday, as in "0 3 * * *", or "@daily"'
_WEEKDAYS: Final = {name: day for day, name in enumerate(("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))} | {
    str(day): day for day in range(8)
}
"""Sunday is both 0 and 7."""
_RANGE: Final = re.compile(r"(\w+)-(\w+)(?:/0*([1-9][0-9]{0,8}))?").fullmatch
"""Matches FIRST-LAST, or FIRST-LAST/STEP with a step above 0."""
_ZONE_ADVICE: Final = 'tz must be the name of a time zone, such as "Europe/Berlin"'


class Cron:
    """A checked expression.

    Its `text` is the fields in upper case and the zone, as in "0 3 * * MON UTC". Stored keys depend on that text, so
    it must not change with the case or the spacing in which a program writes the expression.
    """

    def __init__(self, expression: str, tz: str) -> None:
        if not isinstance(expression, str):
            raise TypeError(f"cron must be a str, not {expression!r:.80}: {_CRON_ADVICE}")
        fields = _NICKNAMES.get(expression.strip().lower(), expression).upper().split()
        # The last field has the weekdays. A slice lets an empty expression get as far as cronsim's error.
        plain = [*fields[:-1], *map(_without_wrapping, fields[-1:])]
        try:
            # Asking for a first time also finds an expression that is well-formed, but never due.
            next(times := CronSim(" ".join(plain), datetime(2000, 1, 1, tzinfo=UTC)))
        except (CronSimError, StopIteration) as error:
            why = str(error).lower() or "it is never due"
            raise ValueError(f"cannot use cron={expression!r:.80} ({why}): {_CRON_ADVICE}") from None
        # cronsim handles the changes of summer time only for five fields, so `next_after` adds the seconds itself.
        # Without a field for them, `times.seconds` is {0}.
        self._five_fields = " ".join(plain[-5:])
        self._seconds = sorted(times.seconds)
        self.zone = _zone_of(tz)
        self.text = " ".join([*fields, tz])

    def next_after(self, time_s: int) -> int:
        """The first due time after this one."""
        # Begin a minute earlier, because the present minute may have due seconds left.
        minutes = CronSim(self._five_fields, datetime.fromtimestamp(time_s - 60, self.zone))
        times = (int(minute.timestamp()) + second for minute in minutes for second in self._seconds)
        # Skip the times that have passed. Those may be a whole hour's, because when summer time ends and an hour comes
        # twice, cronsim begins in the first one.
        return next(due_s for due_s in times if due_s > time_s)

    def last_between(self, after_s: int, until_s: int) -> int | None:
        """The last due time with `after_s < time <= until_s`, or None. It bisects, so a long span costs little."""
        span = range(self.next_after(after_s), until_s + 1)
        # Search for the first second whose next due time is after `until_s`. That second is the last due time.
        return span[bisect_right(span, until_s, key=self.next_after)] if span else None

    def nearest(self, time_s: int) -> int:
        """The due time that is nearest to this time, or the earlier of two that are equally near.

        When a release changes a schedule, timetable.py uses this to match the old runs with the new times. If a daily
        job moves from 03:00 to 04:00, today's run at 03:00 stands for the one at 04:00, so the job does not run twice.
        """
        next_s = self.next_after(time_s)
        # Look back by `next_s - time_s` seconds, and by one more, because `last_between` leaves out its lower bound.
        return self.last_between(2 * time_s - next_s - 1, time_s) or next_s


def _without_wrapping(weekdays: str) -> str:
    """Spell out the ranges that wrap around, because cronsim refuses them. "TUE,FRI-SUN" becomes "TUE,5,6,0"."""
    terms = []
    for term in weekdays.split(","):
        found = _RANGE(term)
        first, last, step = found.groups() if found else ("", "", "")
        if first in _WEEKDAYS and last in _WEEKDAYS and _WEEKDAYS[first] > _WEEKDAYS[last]:
            last_in_next_week = _WEEKDAYS[last] + 7
            days = range(_WEEKDAYS[first], last_in_next_week + 1, int(step or 1))
            terms += [str(day % 7) for day in days]
        else:
            terms.append(term)
    return ",".join(terms)


def _zone_of(tz: str) -> ZoneInfo:
    if not isinstance(tz, str):
        raise TypeError(f"{_ZONE_ADVICE}, not {tz!r:.80}")
    if tz == "localtime":
        raise ValueError(f"{_ZONE_ADVICE}. You cannot use 'localtime', because it differs between machines")
    try:
        return ZoneInfo(tz)
    except KeyError, ValueError, OSError:
        raise ValueError(f"{_ZONE_ADVICE}, but there is no zone named {tz!r:.80}") from None
