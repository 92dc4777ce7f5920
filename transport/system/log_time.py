"""The time at the start of a line in the text log."""

from datetime import UTC, datetime


def log_time(seconds: float, *, has_date: bool) -> str:
    """The local time with its offset, so that you can give it to `restore --at` on a machine in any time zone."""
    local = datetime.fromtimestamp(seconds, UTC).astimezone()
    return local.isoformat(" ", "milliseconds") if has_date else local.timetz().isoformat("milliseconds")
