"""Tells by its look whether a value comes from the clock or from chance, so that another start would give another.

Take `since: date = date.today()`. Python computes that default once, at the import, so we cannot ask for it again to
see whether it varies. But its value is today's date, and the program's source files do not spell that date out. So we
take it to be generated, and tomorrow's release is not refused for a changed default.
"""

import re
import time
from contextlib import suppress
from datetime import date
from typing import Any, Final

from quorate.replicated.schema.source_files import SourceFiles

_DAY_S: Final = 86_400
_BEFORE_START: Final = time.time() - 600
"""Ten minutes before this import, because the program may have computed a default before it imported Quorate. A number
between this time and now is taken to have come from the clock."""
_MICROSECONDS: Final = re.compile(r":\d\d\.\d{6}")
RANDOM_ID: Final = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?[147][0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}")
"""Matches a UUID of version 1, 4 or 7, which are the versions that differ each time."""


def is_start_time(number: float) -> bool:
    """Whether a number is a Unix time since this start, in seconds, milliseconds, microseconds or nanoseconds."""
    return any(_BEFORE_START <= number / unit <= time.time() for unit in (1, 10**3, 10**6, 10**9))


def is_made_at_start(text: str, files: SourceFiles) -> bool:
    """Whether a text is a random UUID or the time of this start, as from `since: datetime = datetime.now()`."""
    if RANDOM_ID.fullmatch(text):
        return not (files.mentions(text) or files.mentions(text.replace("-", "")))
    if not may_be_from_clock(text, files):
        return False
    # The date is between yesterday and a year ahead. Up to tomorrow, it is today in some time zone. A later time
    # may be a deadline from the settings, unless it has microseconds, as `datetime.now() + timedelta(days=30)` has.
    days_ahead = (date.fromisoformat(text[:10]) - date.today()).days
    return days_ahead <= 1 or _MICROSECONDS.search(text) is not None


def may_be_from_clock(tree: Any, files: SourceFiles) -> bool:
    """Whether a value is an ISO date or a Unix time near today, and the source does not spell it out."""
    if not is_near_today(tree):
        return False
    if isinstance(tree, str):
        return not files.spells_out_day(date.fromisoformat(tree[:10]))
    return not files.mentions(str(tree))


def is_near_today(tree: Any) -> bool:
    """Whether some decoded JSON is a time from yesterday to a year ahead, as a factory for an expiry would give.

    It may be an ISO text, or a Unix time in seconds, milliseconds, microseconds or nanoseconds. The 367 days are a leap
    year, and one more day for time zones.
    """
    if isinstance(tree, int | float):
        now = time.time()
        return any((now - _DAY_S) * unit <= tree <= (now + 367 * _DAY_S) * unit for unit in (1, 1e3, 1e6, 1e9))
    with suppress(ValueError):
        return -1 <= (date.fromisoformat(str(tree)[:10]) - date.today()).days <= 367
    return False
