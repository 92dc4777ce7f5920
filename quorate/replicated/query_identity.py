"""Which watched queries are equal, and which values can be copied, so that loops may share them (shared_watch.py).

Two queries are equal if they have the same client, instance, method, arguments and context variables, and run in the
same singleton or job, if any. So `desk.free.watch(["A7"])` equals another such call with a list of its own. But
`desk.row.watch(1)` does not equal `desk.row.watch(True)`, because the query could tell those arguments apart.
"""

from collections.abc import Callable, Hashable, Iterator
from contextvars import copy_context
from datetime import date, timedelta, tzinfo
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

from quorate.replicated.backends import ClusterBackend
from quorate.replicated.calls.fence import FENCE
from quorate.replicated.encoding.values import SCALARS, field_names

_IMMUTABLE: Final = (date, time_of_day, timedelta, tzinfo, Decimal, UUID)
_UNREAD_VARIABLES: Final = ("quorate", "current_context")
"""The prefixes of the names of Quorate's and OpenTelemetry's context variables. No answer depends on those, but their
values differ between visitors, and would keep all queries apart."""


def identity_of(handle: Any, method: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Hashable:
    """Return all that a query's answer may depend on apart from the store, or None if its runs cannot be shared.

    handle: the object from `on`, whose `method` is watched.

    Arguments that are plain data count by their content. Any other argument counts by its identity, as does the value
    of a context variable unless it is a scalar. FENCE has the singleton or the job that is running, if any.
    """
    backend = handle._quorate_backend
    has_stand_ins = any(map(callable, vars(handle).values()))  # A test has replaced a method of this handle.
    if has_stand_ins or not isinstance(backend, ClusterBackend):
        return None
    try:
        arguments = _fingerprint((args, kwargs), _Same)
    except Exception:  # They contain themselves, or refuse to be taken apart.
        return None
    variables = frozenset(
        (variable, _fingerprint(value, _Same) if type(value) in SCALARS else _Same(value))
        for variable, value in copy_context().items()
        if not variable.name.startswith(_UNREAD_VARIABLES)
    )
    return backend.client, backend.prefix, type(handle), method, arguments, variables, FENCE.get()


class _Same:
    """Wraps an object so that it is compared and hashed by identity."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and self._value is other._value

    def __hash__(self) -> int:
        return id(self._value)


def _fingerprint(value: Any, other: Callable[[object], Hashable]) -> Hashable:
    """A hashable form of a value, which is equal only for data that a query cannot tell apart.

    So it differs for 1 and True, and for one moment in two time zones, although `==` finds those equal.

    Plain data is scalars, enums, classes, collections, records, and the types in _IMMUTABLE.

    other: gives the fingerprint of any other object, such as a client.
    """
    kind: Any = type(value)
    if kind in (float, bytearray):  # 0.0 equals -0.0, and a bytearray has no hash.
        return kind, repr(value)
    if kind in SCALARS:
        return kind, value
    if isinstance(value, Enum | type):
        return _Same(value)
    if kind in (list, tuple, set, frozenset):
        parts = value
    elif kind is dict:
        parts = value.items()
    elif isinstance(value, (*_IMMUTABLE, dict, list, tuple)) or field_names(kind) is not None:
        # This is a record, a subclass of a collection, or a value such as a date. `__reduce_ex__` gives all that `copy`
        # would rebuild it from, even state outside of its fields. We skip the first part, which is the function that
        # rebuilds it. The items of a list or a dict come as iterators.
        parts = [[*part] if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)[1:]]
    else:
        return other(value)
    return kind, tuple(_fingerprint(part, other) for part in parts)


def can_be_copied(value: object) -> bool:
    """Whether a value is plain data throughout, so that each loop can get its own copy, and change that freely.

    We need no fingerprint here. We only use the walk of `_fingerprint` to collect the objects that are not plain data.
    """
    others: list[object] = []
    try:
        _fingerprint(value, others.append)
    except Exception:
        return False
    return not others
