"""What a schedule appends: a fixed item, or the result of a function of the due time."""

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from typing import Any, Final

import msgspec

from quorate.replicated.encoding.values import ValueCodec, to_json
from transport.util.annotations import signature_of

_EXAMPLE: Final = "as in `lambda due: due.date().isoformat()`"
ITEM_BYTES_MAX: Final = 64 << 10
"""Items are limited, because `identity_of` decodes an item once for each of its parts."""

_sorted_json: Final = msgspec.json.Encoder(order="sorted").encode


def item_maker(codec: ValueCodec, item: object, *, has_name: bool) -> Callable[[datetime], bytes]:
    """Check a schedule's `item`, and return a function that gives the JSON to append at a due time."""
    try:
        raw = _encoded(codec, item)
    except TypeError:
        # The queue's type decides first, because an item may be an object that can also be called.
        if not callable(item):
            raise
    else:
        return lambda _due: raw
    if not has_name:
        raise TypeError(
            "a schedule whose item is a function needs a name, by which all processes and releases recognise it. "
            'Add one, such as name="invoices". If the schedule has had a fixed item so far, also pass that as '
            "former_item="
        )
    _check_function(item)
    return lambda due: _encoded(codec, item(due))


def item_identity(codec: ValueCodec, item: object) -> bytes:
    """What identifies a schedule that has no name."""
    raw = _encoded(codec, item)
    if codec.encode(item) != raw:
        raise ValueError(
            "this item is encoded as different JSON each time, so every process would treat it as a separate "
            "schedule and append it. Schedule the item's id instead, or give the schedule a name"
        )
    return identity_of(codec, raw)


def _encoded(codec: ValueCodec, item: object) -> bytes:
    raw = codec.encode(item)
    if len(raw) > ITEM_BYTES_MAX:
        raise ValueError(
            f"a schedule's item may have at most {ITEM_BYTES_MAX >> 10} KiB. Keep the data in a table, and "
            "schedule only its key"
        )
    return raw


def _check_function(function: Callable[..., object]) -> None:
    """Refuse what can never work, without calling it, because its first due time may be a month away."""
    if iscoroutinefunction(function) or isasyncgenfunction(function) or isgeneratorfunction(function):
        raise TypeError(
            f"a schedule's function must return its item directly, {_EXAMPLE}, so it cannot be a coroutine or a "
            "generator. Do the work in the queue's handler"
        )
    try:
        signature_of(function).bind(None)
    except ValueError:  # Some built-in functions have no signature.
        return
    except TypeError as error:
        raise TypeError(
            f"a schedule's function cannot be called with the due time alone ({error}). Let it take one datetime, "
            f"{_EXAMPLE}"
        ) from None


def identity_of(codec: ValueCodec, raw: bytes) -> bytes:
    """Return an item's JSON in its simplest form. Its digest is part of a stored key, so this must not change.

    A schedule is stored under a digest of its item. Say that a release adds `days: int = 7` to the item's class, so
    that {"shops": ["b", "a"]} becomes {"shops": ["a", "b"], "days": 7}, where `shops` is a set. That must not make the
    item a new one, or both releases would append it during the deploy. `identity_of` gives {"shops": ["a", "b"]} for
    both.

    To find what does not matter, we try to leave out each field and to sort each list, and keep the change if the JSON
    still decodes to the same item. So this needs no rule for each kind of class.
    """
    item = codec.decode(raw, "")
    tree = msgspec.json.decode(codec.encode(item))

    def try_as(part: Any, simpler: Any) -> bool:
        """Replace the contents of a dict or a list inside `tree`, and return whether that still decodes to the item.

        If it does not, the change is undone.
        """
        before = part.copy()
        fill = part.update if isinstance(part, dict) else part.extend
        part.clear()
        fill(simpler)
        with suppress(Exception):  # The validators of the item's class may raise anything.
            if codec.reads_back(item, codec.from_stored(to_json(tree))):
                return True
        part.clear()
        fill(before)
        return False

    def simplify(part: Any) -> None:
        if isinstance(part, dict):
            for name in sorted(part):
                if not try_as(part, {key: value for key, value in part.items() if key != name}):
                    simplify(part[name])
        elif isinstance(part, list):
            while part and try_as(part, part[:-1]):  # An object may be stored as an array, with its defaults last.
                pass
            for member in part.copy():
                simplify(member)
            try_as(part, sorted(part, key=_sorted_json))

    simplify(tree)
    return _sorted_json(tree)
