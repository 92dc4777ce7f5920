"""Refuses a message or a task's value that would not arrive as it was sent.

What arrives is equal to what was sent, except that a tuple becomes a list. A subclass, such as a rendered template or a
member of `TextChoices`, arrives as an equal value of its base class.
"""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def plain_message(message: object) -> object:
    """Return a message of Channels in built-in types, or raise TypeError. msgpack has more types than JSON."""
    return _plain(message, "a message", is_json=False)


def plain_json(value: object, label: str) -> object:
    """Return a value in JSON's types, or raise a TypeError that calls it `label`."""
    return _plain(value, label, is_json=True)


def _plain(value: object, label: str, *, is_json: bool) -> object:
    if type(value) in _SCALARS:
        return value
    match value:
        case str():
            return str.__str__(value)  # `str(value)` would call the subclass's own `__str__`.
        case int():
            return int(value)
        case float():
            return float(value)
        case list() | tuple():  # A tuple stays one here, because it may be the key of a dict.
            items = [_plain(item, label, is_json=is_json) for item in value]
            return items if isinstance(value, list) else tuple(items)
        # The comparison refuses a mapping such as a QueryDict, whose `items()` gives only the last value of each key.
        case Mapping() if type(value) is dict or value == dict(value.items()):
            return {_key(key, label, is_json): _plain(item, label, is_json=is_json) for key, item in value.items()}
        case bytes() | bytearray() | memoryview() if not is_json:
            return bytes(value)
        case datetime() if not is_json:
            return _in_utc(value, label)
    raise TypeError(
        f"{label} cannot contain a value of type {type(value).__name__}, because it would not arrive as one. Convert "
        "it to a str, a number, a list or a dict"
    )


def _in_utc(time: datetime, label: str) -> datetime:
    """Return a time in UTC as a plain `datetime`, or raise TypeError if it would not arrive unchanged.

    We rebuild the time, because each library has its own class for UTC, and a subclass may have nanoseconds.
    """
    plain = datetime(time.year, time.month, time.day, time.hour, time.minute, time.second, time.microsecond, UTC)
    if time.utcoffset() != timedelta(0) or time - plain:
        raise TypeError(
            f"{label} cannot contain the datetime {time}, because only a time in UTC with whole microseconds arrives "
            "as it was sent. Convert it with astimezone(UTC), or send its isoformat()"
        )
    return plain


def _key(key: object, label: str, is_json: bool) -> object:
    if is_json and not isinstance(key, str):
        raise TypeError(
            f"{label} cannot contain a dict with the key {key!r:.80}, because JSON would turn that key into a str. Use "
            "a str as the key, or a list of pairs instead of the dict"
        )
    return _plain(key, label, is_json=is_json)
