"""Lets a call through a handle join the transaction that is already running.

Suppose that the command `Hotel.move` calls `Room.on(self, "lobby").enter(guest)`. That `Room` is only a handle, so its
call would normally be a transaction of its own. But the move must happen as a whole. So the call looks at `RUNNING`,
which has the `self` of the running method (method_runs.py), and takes these steps:

1. `is_inside` confirms that the call really comes from that run.
2. `join` makes a `self` for the room that shares the run's rows, and `enter` runs on that.

The same goes for a call inside a block. But a block may make the call in a helper that knows nothing of the block, and
so the result is `detached` from the block's rows.
"""

from contextlib import suppress
from copy import deepcopy
from functools import lru_cache
from typing import Any

from quorate.replicated.backends import Backend, ClusterBackend
from quorate.replicated.calls.captured import is_harmless
from quorate.replicated.encoding.values import copy_data, nested
from quorate.replicated.fields import fields_of
from quorate.replicated.method_runs import ReplicatedMethod, is_lazy
from quorate.replicated.tables.rows import Rows
from transport.util.interrupts import has_interrupted

_RUN = ReplicatedMethod.run.__code__


def is_inside(running: Any, backend: Backend) -> bool:
    """Whether a call belongs to the transaction of `running`, which is the value of RUNNING.

    It does not if that run is over, which a task that the run has started may find. Nor does it if the call comes from
    a signal's handler that has only interrupted the run.
    """
    rows: Rows = running._quorate_rows
    # On a cluster, we search the stack for such a handler, as far up as the function with the block (`opened_in`) or
    # the `run` of the method. A store in memory runs one call at a time, and could not give the handler a transaction
    # of its own, so there the handler's call counts as inside.
    return rows.is_open and not (isinstance(backend, ClusterBackend) and has_interrupted(rows.opened_in or _RUN))


def join(running: Any, handle: Any, label: str) -> Any:
    """Make a `self` for a handle that a running method or block calls, so that the call joins that transaction.

    running: The `self` of the caller. The new one gets the same rows, so each row is one object for both.
    """
    rows: Rows = running._quorate_rows
    own, other = running._quorate_backend, handle._quorate_backend
    if own.client is not other.client:
        raise TypeError(
            f"{label} is bound to a different client or in_memory() object than its caller, so it would start a "
            f'transaction inside another. Reach the instance with {type(handle).__name__}.on(self, "its name") instead'
        )
    # `rows.classes` has the classes through which the run has reached each instance.
    rows.classes = rows.classes or {own.prefix: {type(running)}}
    known = rows.classes.setdefault(other.prefix, set())
    kind: Any = type(handle)
    if kind not in known:
        for cls in known:
            _check_same_types(cls, kind)
        # Raise or wait unless the other class has passed its check against the stored data. An ordinary run is stopped
        # and repeated after that check, while one that `runs_once` has to wait here.
        own.schema.note_joined(other.schema, may_wait=rows.reader().runs_once, is_query=not rows.is_command)
        known.add(kind)
        if other.prefix != own.prefix:
            # A call that has lost a conflict can reserve rows in its instance. `other_scopes` has our commit respect
            # the reservations of the joined instance too.
            run = rows.reader()
            run.other_scopes = run.other_scopes or set()
            run.other_scopes.add(other.prefix)
    state = object.__new__(type(handle))
    state.__dict__.update(handle.__dict__, _quorate_rows=rows)
    return state


@lru_cache(maxsize=1024)
def _check_same_types(first: type, second: type) -> None:
    """A run decodes a row once, so two classes that reach it must agree on its type."""
    mine, theirs = ({field.stored_name: field for field in fields_of(cls).values()} for cls in (first, second))
    for name, field in mine.items():
        if name in theirs and field.annotation != theirs[name].annotation:
            raise TypeError(
                f"{first.__name__} and {second.__name__} declare different types for the field {name!r} of the same "
                "instance. Use only one of these classes within a call"
            )


def detached[R](result: R, rows: Rows) -> R:
    """Return a copy of a call's result that contains none of the run's rows, so that changing it changes no row."""
    uncopied: list[Any] = []
    # `copy_data` copies records and collections. It keeps any other object as it is, and lists it in `uncopied`.
    copied: R = copy_data(result, uncopied)
    kinds: set[Any] = {*map(type, uncopied)}
    if all(is_harmless(kind) or is_lazy(kind) for kind in kinds):
        return copied
    # Those objects should keep their identity, because the caller may test `plan is FREE`. So we copy them too only if
    # one of them holds a row or a part of a row. The first `deepcopy` is only a way to list all that they hold: it
    # fills its memo, `reached`, with those ids.
    reached: dict[int, Any] = {}
    with suppress(TypeError):  # Such an object holds a socket, a lock or the like.
        deepcopy(uncopied, reached)
        if any(id(part) in reached for _, value in rows.held() for part in nested(value)):
            return deepcopy(result)
    return copied
