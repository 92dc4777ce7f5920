"""What a schedule appends: a fixed item, or the result of a function of the due time."""

from collections.abc import Callable
from datetime import datetime
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from typing import Final

from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.workers.item_identity import ITEM_BYTES_MAX, identity_of
from transport.util.annotations import signature_of

_EXAMPLE: Final = "as in `lambda due: due.date().isoformat()`"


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
