"""`ReplicatedMethod`: makes one run of a decorated method, on a `self` that reads and writes a transaction.

A call such as `desk.book("A7", guests)` may run several times, because a run can lack a row or lose a conflict. So a
run must leave no trace outside its transaction. For each run, `ReplicatedMethod.run` does this:

1. It makes a new `self`, which is called `state` here. The state is a copy of the handle `desk` whose `_quorate_rows`
   has the objects that the run has read and changed (tables/rows.py).
2. It copies `guests`, so that a `guests.pop()` in a discarded run is not seen by the next. What cannot be copied, such
   as a closure's variables, is shared between the runs, and is checked for changes instead (calls/captured.py).
3. It calls the function, and turns the changed rows into the transaction's writes.

If `book` calls `self.notify()`, that starts no transaction, but goes through `run_nested` on the same state. Should
`notify` raise, and `book` catch that, the changes of `notify` have to be undone. That takes a savepoint, which is too
slow for every nested call. So `_may_catch` looks at the callers' bytecode for a `try` or a `with` around the call.
"""

import dis
import inspect
import sys
from collections.abc import Callable, Coroutine, Iterator, MappingView, Sequence
from contextvars import ContextVar
from functools import lru_cache, partial, update_wrapper
from types import CodeType, FrameType, FunctionType
from typing import Any, Concatenate, cast

from msgspec import Struct

from quorate.replicated.backends import Backend
from quorate.replicated.calls.captured import Shared, SharedObjects, is_harmless, run_checked
from quorate.replicated.encoding.values import SCALARS, copy_data
from quorate.replicated.savepoints import Savepoint
from quorate.replicated.tables.containers import Container
from quorate.replicated.tables.nested_queries import NestedQuery
from quorate.replicated.tables.rows import Rows
from quorate.replicated.transactions.method_profile import MethodProfile
from quorate.replicated.transactions.transaction import Transaction

RUNNING: ContextVar[Any] = ContextVar("quorate_running", default=None)
"""The `self` of the running method, or the `tx` of the running block.

By this, a call through a handle, such as that of another instance, finds the transaction that it has to join
(joined_calls.py).
"""


class PreparedCall(Struct):
    """The copied arguments of a blocking call, and a snapshot of what its runs share, from before the first run."""

    copies: tuple[tuple[Any, ...], dict[str, Any]] | None
    """The arguments for the first run, until that has taken them."""
    sharing: SharedObjects | None
    """The snapshot of the shared objects, or None if the call shares nothing."""


class ReplicatedMethod[**P, R]:
    """The function of a command or a query, and what its calls have in common."""

    is_query = False
    shared: tuple[Shared, ...] = ()
    """What the runs share apart from their arguments, as pairs of a name for messages and the object.

    Only the function of a `run_query` or `run_command` has any, because its closure cannot be copied.
    """
    captured: tuple[Any, ...] = ()
    """For such a function, the values of its closure. Prefetching looks for keys there, as it does in arguments."""

    def __init__(self, function: Callable[Concatenate[Any, P], R]) -> None:
        if not inspect.isfunction(function):
            raise TypeError(f"@command and @query take a plain method, not {type(function).__name__}")
        self.label = function.__qualname__.rpartition("<locals>.")[2]
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                f"{self.label} cannot be `async def`. Write a plain `def`, and call it from asyncio with `await "
                "method.aio()`"
            )
        if inspect.isgeneratorfunction(function):
            raise TypeError(
                f"{self.label} cannot yield, because its transaction is over when the call returns. Return a list "
                "instead"
            )
        self.function: Callable[..., R] = function
        update_wrapper(cast("Any", self), function)  # Only the subclasses in methods.py are callable.
        self.profile = MethodProfile()

    def run(  # noqa: C901 - every call passes here, and each helper would cost it a call
        self,
        handle: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        across_runs: list[str] | PreparedCall,
        transaction: Transaction,
        stored: bytes = b"",
    ) -> R:
        """Run the method once, on a `self` of its own.

        across_runs: What one call keeps from run to run. Its type says how changes of shared objects are treated:

            - A `PreparedCall` comes from a blocking call with a closure, or with arguments other than scalars. If that
              call shares anything, its first run waits for its rows, so that only a conflict can repeat it. That run
              may change a shared object, but the call then raises Conflict instead of running again.
            - A list comes from any other call, and `run_checked` raises TypeError for any change. It notes the changed
              objects in the list, so that the next run raises the error if this one is stopped for a fetch.

        stored: For a job, the stored JSON of its item, which is the last of `args`.
        """
        # The four steps are not functions of their own, because every call would pay for those.
        # 1. Make the run's `self`. If a test has replaced methods of the handle, it gets those stand-ins too.
        backend: Backend = handle._quorate_backend
        scope = backend.prefix
        arguments = (*args, *kwargs.values()) if kwargs else args
        rows = Rows(transaction, scope, self.label if self.is_query else None, self.profile, arguments + self.captured)
        state = object.__new__(type(handle))
        state.__dict__.update(handle.__dict__, _quorate_rows=rows)

        # 2. Copy the arguments, because a run that is discarded must not change those of the next one.
        own_args, own_kwargs = args, kwargs
        shared: Sequence[Shared] = self.shared
        if type(across_runs) is PreparedCall:
            if across_runs.copies:  # Only the first run finds those that `prepare` has made.
                own_args, own_kwargs = across_runs.copies
                across_runs.copies = None
            else:
                own_args, own_kwargs, _ = self._copied(args, kwargs)
            if across_runs.sharing:
                across_runs.sharing.begin_run()  # This raises Conflict if an earlier run has changed a shared object.
            if transaction.runs_once:  # This run waits for its rows, and only a conflict may repeat it.
                rows.avoid_second_run()
        elif not SCALARS.issuperset(map(type, arguments)):  # Scalars cannot change, so they need no copies.
            own_args, own_kwargs, shared = self._copied(args, kwargs)
            if stored:
                # If the job stores its item, the fields that this release does not know must go along.
                rows.note_decoded(own_args[-1], stored)

        # 3. Run the method, and have `finish` turn the rows that it has changed into the transaction's writes.
        token = RUNNING.set(state)
        try:
            if shared and isinstance(across_runs, list):
                run = partial(self.function, state, *own_args, **own_kwargs)
                result = run_checked(self.label, self.function, shared, across_runs, run)
            else:
                result = self.function(state, *own_args, **own_kwargs)
            kind: Any = type(result)
            if is_lazy(kind):
                raise TypeError(
                    f"{self.label} cannot return a {kind.__name__}, because its transaction is over when the call "
                    "returns. Return a list, a dict or a plain value instead"
                )
            is_done = rows.finish()
        except Exception:
            # If the store was restored since the class was checked against it, the error may come from a misread row.
            # This then stops the run instead, and the call is repeated after a new check.
            backend.schema.confirm_check(transaction, rows.classes)
            if transaction.seen_expiring:
                backend.expire_old_counters(transaction, has_raised=True)
            raise
        finally:
            rows.is_open = False
            transaction.pages = None  # Free the scanned pages, because a watch keeps its last transaction.
            RUNNING.reset(token)

        # 4. Return, unless `finish` has found that the run relied on a wrong assumption, for example that a unique
        # value is free. We then run the method again on the same transaction, which now knows better.
        if is_done:
            backend.schema.confirm_check(transaction, rows.classes)
            if transaction.seen_expiring:
                backend.expire_old_counters(transaction, has_raised=False)
            return result
        transaction.discard_writes()
        return self.run(handle, args, kwargs, across_runs, transaction, stored)

    def prepare(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, are_scalars: bool) -> PreparedCall:
        """Copy a blocking call's arguments, and take a snapshot of what it shares."""
        shared: Sequence[Shared] = self.shared
        if not are_scalars:
            args, kwargs, shared = self._copied(args, kwargs)
        if not shared:
            return PreparedCall((args, kwargs), None)
        sharing = SharedObjects(self.label, self.function, shared, self.profile.sharing, is_query=self.is_query)
        return PreparedCall((args, kwargs), None if sharing.is_empty else sharing)

    def _copied(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any], Sequence[Shared]]:
        """Return copies of `args` and `kwargs`, and all that the runs share.

        The runs share `self.shared`, and each object in the arguments that cannot be copied and is not `is_harmless`.
        """
        uncopied: list[Any] = []
        own_args = copy_data(args, uncopied)
        own_kwargs = copy_data(kwargs, uncopied) if kwargs else kwargs
        if uncopied:
            uncopied = [value for value in uncopied if not is_harmless(cast("Any", type(value)))]
        if not uncopied:
            return own_args, own_kwargs, self.shared
        # Find a name for each shared object, in case a message has to mention it.
        code = self.function.__code__ if type(self.function) is FunctionType else None
        parameters = code.co_varnames[1 : code.co_argcount] if code else ()
        given = (*zip(parameters, args, strict=False), *kwargs.items())
        names = {id(value): f"the argument {name!r}" for name, value in given}
        named = [(names.get(id(value), f"the {type(value).__name__} in its arguments"), value) for value in uncopied]
        return own_args, own_kwargs, [*self.shared, *named]

    def run_nested(self, state: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
        """Run the method as a part of the one that calls it.

        A nested query must change nothing, and a nested command must be undone if its caller catches its exception.

        `rows.query` is the label of the innermost running query, or None if the running code may write. Each write
        checks it, and names that query in its error.
        """
        rows: Rows = state._quorate_rows
        if rows.query is not None:
            if not self.is_query:
                raise TypeError(
                    f"{rows.query} is a query and cannot call the command {self.label}. Make the calling method a "
                    "@command"
                )
            outer, rows.query = rows.query, self.label
            try:
                return self.function(state, *args, **kwargs)
            finally:
                rows.query = outer
        if self.is_query:
            # A command calls a query. A change in place is no write that `rows.query` could refuse, so `NestedQuery`
            # looks for such changes, and raises.
            rows.query = self.label
            try:
                with NestedQuery(rows, (*args, *kwargs.values())):
                    return self.function(state, *args, **kwargs)
            finally:
                rows.query = None
        # A command calls a command. A savepoint takes time, so there is one only if the exception could be caught.
        may_be_caught = _may_catch(sys._getframe(2))  # Stack frame 1 is `BoundMethod.__call__` (methods.py).
        # By this flag, `BoundMethod.__call__` tells a call that this command makes from one that a block makes itself.
        was_nested, rows.has_nested_command = rows.has_nested_command, True
        try:
            if not may_be_caught:
                return self.function(state, *args, **kwargs)
            # The savepoint copies the rows that the command can change in place without reading them, so it must know
            # all ways to those. They are the arguments, and the values that a `cached_property` has left on `self`. A
            # closure may reach any row, so we pass None for it.
            cached = [value for name, value in vars(state).items() if not name.startswith("_quorate_")]
            with Savepoint(rows, None if self.shared else (*args, *kwargs.values(), *cached)):
                return self.function(state, *args, **kwargs)
        except BaseException:
            # A built-in such as `hasattr` may still swallow the exception. We could not undo the command, so this makes
            # `finish` refuse to commit the run.
            if not may_be_caught:
                rows.failed_command = self.label
            raise
        finally:
            rows.has_nested_command = was_nested


def is_method_running() -> bool:
    """Whether the caller is inside a command or a query."""
    running = RUNNING.get()
    return running is not None and running._quorate_rows.is_open


def unchecked_run[R](method: ReplicatedMethod[[], R], handle: Any, transaction: Transaction) -> R:
    """Make one run of a function without arguments, and leave it to the caller to check what the function captures.

    A `PreparedCall` without `sharing` turns off both of `run`'s own checks.
    """
    return method.run(handle, (), {}, PreparedCall(copies=((), {}), sharing=None), transaction)


@lru_cache(maxsize=1024)
def is_lazy(kind: type) -> bool:
    """Whether a result of this type would read the state after the run."""
    return issubclass(kind, Container | Iterator | MappingView | Coroutine)


_RUN, _RUN_NESTED, _RUN_CHECKED = (
    ReplicatedMethod.run.__code__,
    ReplicatedMethod.run_nested.__code__,
    run_checked.__code__,
)
"""The functions that call a method. A walk up the stack has left that method when it reaches one of them."""


def _may_catch(stack_frame: FrameType | None) -> bool:
    """Whether the method that makes a call in this stack frame could catch an exception from that call.

    Otherwise the call needs no savepoint, because the exception also undoes the calling method. We look at each stack
    frame from the call up to that method, because a helper in between may have the `try`. If no method is found, we
    cannot tell, and answer True.
    """
    while stack_frame:
        code = stack_frame.f_code
        if code is _RUN or code is _RUN_NESTED or code is _RUN_CHECKED:
            return False
        if code.co_exceptiontable and _is_handled(code, stack_frame.f_lasti):
            return True
        stack_frame = stack_frame.f_back
    return True


@lru_cache(maxsize=4_096)
def _is_handled(code: CodeType, offset: int) -> bool:
    """Whether the instruction at this offset may be inside a `try` or a `with`.

    A comprehension can have an entry in the exception table too, which only cleans up. Real handlers begin with
    PUSH_EXC_INFO, so code without that instruction catches nothing.
    """
    steps: Any = dis.Bytecode(code)
    is_covered = any(entry.start <= offset < entry.end for entry in steps.exception_entries)
    return is_covered and any(step.opname == "PUSH_EXC_INFO" for step in steps)
