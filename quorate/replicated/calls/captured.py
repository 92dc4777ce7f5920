"""Finds out whether a call has changed the objects that it shares with its caller.

Take `run_command(shop, lambda shop: shop.orders.append(cart.pop()))`. If that runs twice, the second run pops another
item. Each run gets its own copy of the arguments that are records or collections. But all runs share the other
arguments, and the variables that the function captures. So a `_Snapshot` pickles these objects, and they have changed
if the bytes differ later. Nothing is unpickled, copied or undone, because a copy would make `plan is FREE` false.

A call follows one of two rules (quorate/replicated/method_runs.py):

- A blocking call runs once (first_run.py), and `SharedObjects` lets it run again after a conflict only if the objects
  are unchanged. If the command has just had such a conflict, its next calls go straight to a batch, which may repeat
  them on the same condition.
- Any other call, such as one through `.aio` or `change_rows`, cannot wait for its rows, so even a fetch repeats its
  run. `run_checked` therefore refuses it as soon as a run changes the objects.

To find the objects, the snapshot reads the function's bytecode for the variables that it uses, and follows those into
the program's other functions. It enters neither a library nor a replicated method. Do not teach it further patterns,
because no reading of code can tell what a program meant.
"""

import dis
import pickle
import sysconfig
from collections import deque
from collections.abc import Callable, Iterable, Iterator, MappingView
from contextlib import suppress
from contextvars import ContextVar
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from functools import lru_cache, partial
from io import BytesIO, IOBase
from itertools import pairwise
from time import monotonic
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

from quorate.errors import Conflict
from quorate.replicated.encoding.layout import rows_named
from quorate.replicated.encoding.values import SCALARS
from quorate.replicated.transactions.method_profile import SharingHistory
from transport.util.interrupts import is_from_signal
from transport.util.newer_python import LAZY_IMPORT, SENTINEL, resolved

Shared: TypeAlias = tuple[str, Any]
"""The words that name an object in a message, and that object, which all runs use."""

_CODE: Final = (FunctionType, type)
_CONSTANTS: Final = (date, time, timedelta, tzinfo, Decimal, UUID, range, type, ModuleType, SENTINEL)
_HARMLESS: Final = frozenset({"quorate", "enum", "logging", "random", "unittest"})
"""The packages whose objects a call may use freely, such as clients, loggers and a test's mocks."""
_STANDARD_LIBRARY: Final = (sysconfig.get_path("stdlib"), "<frozen")
_QUERY_OBJECTS_MAX: Final = 1_000
_QUERY_BYTES_MAX: Final = 256 << 10
"""The limits of a short query's snapshot. A query that shares more still runs, but only once."""
_CONTESTED_S: Final = 0.25
"""For so long after a conflict, a command's calls go straight to a batch, where they can share a commit."""


class SharedObjects:
    """The objects that one blocking call shares with its caller, as they were before its first run.

    A snapshot that began only after a conflict would be too late: a list that the first run has emptied stays the same
    in the second. A command that loses once goes through these steps:

    1. `__init__` takes the snapshot. `runs_once` is true, so the call gets a run that waits for its rows.
    2. `begin_run` has nothing to check yet, and the method runs.
    3. The commit loses. (If it had succeeded, `note_answer` would have been the last step.)
    4. `note_loss` raises Conflict if the objects have changed. Otherwise it clears `runs_once`, and the call joins a
       batch. The command's calls within the next `_CONTESTED_S` join one from the start.
    5. `begin_run` lets the second run start, because step 4 has just checked the objects.
    6. If the batch repeats that run for a fetch or another conflict, `begin_run` checks them again.

    function: The call's function or method. Its package is searched even if it is installed like a library.
    shared: The objects at which the snapshot begins.
    history: What the method's earlier calls have shown.
    """

    __slots__ = ("_before", "_history", "_is_query", "_label", "_needs_check", "runs_once")

    def __init__(
        self, label: str, function: object, shared: Iterable[Shared], history: SharingHistory, *, is_query: bool
    ) -> None:
        self._label, self._history, self._is_query = label, history, is_query
        self._needs_check = False
        """Whether a run may have changed the objects since they were last found to be unchanged."""
        # A query rarely needs a second run. If this one's earlier calls never did, the snapshot gets a size limit, so
        # that the call does not pay for a large snapshot that it will not use.
        is_short_query = is_query and history.has_answered and not history.may_lose
        budget = _Budget() if is_short_query else None
        try:
            self._before: _Snapshot | None = _Snapshot(label, function, shared, budget)
        except TypeError:  # An object cannot be pickled or exceeds the budget, or the function assigns to a variable.
            self._before = None  # Nobody can tell whether the objects change, so the call never runs again.
        is_contested = history.contested_until > 0 and monotonic() < history.contested_until
        self.runs_once = self._before is None or not is_contested
        """Whether the next run waits for its rows (first_run.py), instead of joining a batch that may repeat it.

        It joins a batch after a conflict, and from the start if the method has had a conflict within `_CONTESTED_S`.
        """

    @property
    def is_empty(self) -> bool:
        """Whether the call reaches only constants and code, so that it shares nothing after all."""
        return self._before is not None and not self._before.pickles

    def may_run_again(self) -> bool:
        """Whether all objects are known to be as they were. If so, `begin_run` need not check them again."""
        self._needs_check = self._first_change() is not None
        return not self._needs_check

    def _first_change(self) -> str | None:
        """The name of an object that may have changed, or None if all are as they were."""
        if self._before is None:
            return "an object"
        return next(self._before.changes(), None)

    def begin_run(self) -> None:
        """Call this before each run. It raises Conflict if an earlier run may have changed the objects."""
        if self._needs_check:
            self._check_unchanged("")  # No contested key is known here.
        self._needs_check = True

    def note_answer(self, *, was_long: bool) -> None:
        """Note that the first run has answered the call.

        was_long: The run was so long that the servers might have dropped its revision. A later query may then have to
            run again, so the snapshots of later calls get no size limit.
        """
        self._history.has_answered = True
        self._history.may_lose |= was_long

    def note_loss(self, contested: str) -> None:
        """Let the call run again after its first run has lost over this key, or else raise Conflict."""
        self._history.may_lose = True
        self._check_unchanged(contested)
        self.runs_once = self._needs_check = False
        # Let a command's next calls go straight to a batch, where they share a commit, unless the command is known to
        # change its objects. A batch also repeats a run for a fetch, so such a call would fail without any conflict.
        if not (self._is_query or self._history.has_seen_change):
            self._history.contested_until = monotonic() + _CONTESTED_S

    def _check_unchanged(self, contested: str) -> None:
        changed = self._first_change()
        if changed is None:
            return
        self._history.has_seen_change, self._history.contested_until = True, 0.0
        raise Conflict(
            f"{self._label} has met a conflict over {rows_named(contested)}, so nothing was written. It cannot run "
            f"again, because it shares {changed} with its caller, and that may have changed. To have conflicts handled "
            "for you, pass its data as arguments, in records or collections, and return its results",
            key=contested,
        )


def run_checked[R](
    label: str, function: object, shared: Iterable[Shared], changed: list[str], run: Callable[[], R]
) -> R:
    """Make one run of a function or a method, and raise TypeError if it or an earlier run has changed a shared object.

    function, shared: The same as for `SharedObjects`.
    changed: The caller passes the same list for each run of a call, and this adds the names of the changed objects.
        A run that is stopped for a fetch cannot raise the error, so the next run raises it instead.
    """
    if not changed:
        snapshot = _Snapshot(label, function, shared)
        try:
            result = run()
        finally:  # A run that is stopped for a fetch counts too.
            changed += snapshot.changes()
        if not changed:
            return result
    raise _refusal(label, f"{changed[0]} must not change while it runs")


def shared_function(function: Callable[..., Any]) -> Shared:
    """The function of a call as a shared object.

    The words appear only for a bound method, a `partial` or a callable object. For a plain function, a message names
    the variable instead.
    """
    return "the data that is bound to its function", function


@lru_cache(maxsize=1_024)
def is_harmless(kind: Any) -> bool:
    """Whether the objects of this class need no check: they are immutable, or have a base class in `_HARMLESS`."""
    packages = (str(base.__module__).partition(".")[0] for base in kind.__mro__)
    return kind in SCALARS or issubclass(kind, _CONSTANTS) or not _HARMLESS.isdisjoint(packages)


def _refusal(label: str, why: str) -> TypeError:
    return TypeError(
        f"{label} may run more than once, so {why}. Nothing was written. Pass its data as arguments, in records or "
        "collections, and return its results. Or write `with transaction(obj) as tx:`, which runs exactly once"
    )


class _Budget:
    """How much more a short query's snapshot may pickle.

    It is also the file to which the pickler writes, so that it can stop a large pickle halfway.
    """

    objects, _size, _written = _QUERY_OBJECTS_MAX, _QUERY_BYTES_MAX, b""

    def write(self, data: Any, /) -> None:
        self._size -= len(data)
        if self._size < 0:
            raise TypeError("it is too large")
        self._written += data

    def getvalue(self) -> bytes:
        """Take out the bytes of one pickle."""
        written, self._written = self._written, b""
        return written


class _Snapshot:
    """The shared objects as they are before a run, including those that the functions among them capture.

    It works off a queue, in which it meets three kinds of things:

    - A plain object is pickled. The pickler queues the functions and classes that it meets inside.
    - A function is searched for the objects that its variables hold, and those are queued.
    - A class has its methods queued, but only those whose names some searched function reads as attributes.

    Raises TypeError if an object cannot be pickled, or if a function assigns to an outer variable or deletes one.
    """

    def __init__(self, label: str, function: object, shared: Iterable[Shared], budget: _Budget | None = None) -> None:
        self._label = label
        while isinstance(function, partial):
            function = function.func
        self._own_module = str(getattr(function, "__module__", ""))
        self._waiting = deque(shared)
        """What has yet to be pickled or searched."""
        self._searched: set[Any] = set()
        self._attributes = {"__call__"}
        """The attributes that the searched functions read. We assume that they call no method of another name."""
        self.pickles: list[tuple[str, Any, bytes]] = []
        """The name of each object, the object itself, and its bytes."""
        methods: list[Shared] = []
        while self._waiting:
            name, value = self._waiting.popleft()
            if not issubclass(type(value), _CODE):
                self.pickles.append((name, value, self._pickled(name, value, budget)))
            elif value not in self._searched:
                self._searched.add(value)
                if type(value) is FunctionType:
                    self._search(value)
                else:
                    methods += _methods_of(value)
            # Methods wait until the queue is empty, because only then are all attributes known. Searching a method may
            # add attributes, so we come back here until no new method qualifies.
            if methods and not self._waiting:
                self._waiting += [
                    (method_name, method)
                    for method_name, method in methods
                    if method_name in self._attributes and method not in self._searched
                ]

    def changes(self) -> Iterator[str]:
        for name, value, before in self.pickles:
            # An object that can no longer be pickled has changed too.
            with suppress(TypeError):
                if self._pickled(name, value) == before:
                    continue
            yield name

    def _pickled(self, name: str, value: Any, budget: _Budget | None = None) -> bytes:
        file = budget or BytesIO()
        pickler = _Pickler(file, pickle.HIGHEST_PROTOCOL)
        pickler.found_code, pickler.budget = self._waiting, budget
        try:
            pickler.dump(value)
        except Exception as error:
            if is_from_signal(error):
                raise
            raise _refusal(self._label, f"it cannot use {name}, whose changes Quorate cannot see ({error})") from None
        return file.getvalue()

    def _search(self, function: FunctionType) -> None:
        """Queue the objects that a function can reach through its variables."""
        # We go by the code's file and globals, because a library's decorator gives its wrapper the `__module__` of the
        # program's function. Of such a wrapper, only the function inside is searched.
        code = function.__code__
        if _is_library(code.co_filename, str(function.__globals__.get("__name__")), self._own_module):
            if wrapped := vars(function).get("__wrapped__"):
                self._waiting.append(shared_function(wrapped))
            return
        names = _names_in(code)
        if names.assigned:
            raise _refusal(self._label, f"it cannot assign to the variable {min(names.assigned)!r} or delete it")
        self._attributes |= names.attributes
        for name, value in _variables_of(function, names).items():
            kind: Any = type(value)
            # A class counts as harmless, because its attributes are not compared. But its methods have to be searched.
            if issubclass(kind, type) or not is_harmless(kind):
                self._waiting.append((f"the variable {name!r}", value))


@lru_cache(maxsize=1_024)
def _is_library(file: str, module: str, own_module: str) -> bool:
    """Whether code in this file and module is a library's, which the snapshot does not search.

    own_module: The module of the call's function or method. Its package is searched even if it is installed like a
        library.
    """
    package = module.partition(".")[0]
    is_installed = "-packages" in file or file.startswith(_STANDARD_LIBRARY)
    return package == "quorate" or (is_installed and package != own_module.partition(".")[0])


class _Pickler(pickle.Pickler):
    """Pickles an object only in order to compare it.

    Nobody loads the output. So an object that cannot or need not be pickled gets a stand-in. Pickle wants a pair of a
    function and its arguments for that. The function is always `id`, and is never called. The arguments are what we
    want to compare: the object's identity, or its contents.
    """

    found_code: deque[Shared]
    """Gets the functions and classes that it meets."""
    budget: _Budget | None

    def reducer_override(self, value: Any) -> Any:
        """Return a stand-in for an object, or NotImplemented to have it pickled as usual.

        Pickle does not call this for built-in scalars and containers, such as an int or a list. So those do not count
        towards the budget's objects, and only its bytes limit them.
        """
        if self.budget:
            self.budget.objects -= 1
            if self.budget.objects < 0:
                raise TypeError("it is too large")
        kind: Any = type(value)
        if is_code := issubclass(kind, _CODE):
            self.found_code.append(("", value))  # Code is never reported as changed, so it needs no name.
        if is_code or is_harmless(kind):
            return id, (id(value),)
        if kind is MethodType:
            return id, (value.__func__, value.__self__)
        if issubclass(kind, MappingView | MappingProxyType | memoryview):
            return id, tuple(value.items() if kind is MappingProxyType else value)
        # Pickle can save some iterators and files, such as an upload that is still in memory. We refuse them all, or
        # else a call would work in a test, and fail with the first upload that is large enough to go to disk.
        if issubclass(kind, Iterator | IOBase):
            raise TypeError(f"a run may use up a {kind.__name__}")
        return NotImplemented


class _CodeNames(NamedTuple):
    """The globals and attributes that a function reads, and the outer variables that it assigns or deletes."""

    read: list[str]
    assigned: set[str]
    attributes: set[str]
    dotted: set[tuple[Any, str]]
    """The pairs of a variable and an attribute that is read straight from it, as in `("flask", "session")`."""


@lru_cache(maxsize=1_024)
def _names_in(code: CodeType) -> _CodeNames:
    """Read the bytecode of a function, and of the functions, lambdas and comprehensions inside it."""
    read, assigned, attributes = set[str](), set[str](), set[str]()
    dotted = set[tuple[Any, str]]()
    codes = [code]
    for current in codes:  # The list grows during the loop.
        codes += [inner for inner in current.co_consts if isinstance(inner, CodeType)]
        # An inner function may assign to a local variable of `code`. Only a variable from outside `code` is shared.
        callers_variables = {*code.co_freevars} & {*current.co_freevars}
        steps = (step for step in dis.get_instructions(current) if step.opname != "EXTENDED_ARG")
        # `before` is the instruction that has loaded the owner of an attribute. The first instruction is only ever a
        # `before`, which loses nothing, because it just sets up the stack frame.
        for before, step in pairwise(steps):
            if step.opname == "LOAD_GLOBAL":
                read.add(step.argval)
            elif step.opname == "LOAD_ATTR":
                attributes.add(step.argval)
                dotted.add((before.argval, step.argval))
            elif step.opname in ("STORE_GLOBAL", "DELETE_GLOBAL") or (
                step.opname in ("STORE_DEREF", "DELETE_DEREF") and step.argval in callers_variables
            ):
                assigned.add(step.argval)
    return _CodeNames(sorted(read), assigned, attributes, dotted)


def _variables_of(function: FunctionType, names: _CodeNames) -> dict[str, Any]:
    """The values of a function's globals, defaults and closure, by their names.

    For a module among them, it adds the attributes that the function reads from it. For a context variable, it gives
    the present value.
    """
    code = function.__code__
    variables = {name: function.__globals__.get(name) for name in names.read}
    if function.__kwdefaults__:
        variables |= function.__kwdefaults__
    if function.__defaults__:
        parameters = code.co_varnames[: code.co_argcount]  # The defaults belong to the last of these.
        variables.update(zip(reversed(parameters), reversed(function.__defaults__), strict=False))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        try:
            variables[name] = cell.cell_contents
        except ValueError:  # The variable has no value yet.
            continue
    for name, value in [*variables.items()]:
        # A lazy import may stand for a list that the run changes, so we need the real object.
        if type(value) is LAZY_IMPORT:
            value = variables[name] = resolved(value)
        if type(value) is ModuleType:  # as in `flask.session`
            used = [attribute for owner, attribute in names.dotted if owner == name]
            variables |= {f"{name}.{attribute}": resolved(vars(value).get(attribute)) for attribute in used}
        elif type(value) is ContextVar:
            variables[name] = value.get(None)
    return variables


@lru_cache(maxsize=1_024)
def _methods_of(kind: Any) -> list[Shared]:
    """The functions behind a class's methods and properties, each after its name."""
    wrapped_in = {staticmethod: "__func__", classmethod: "__func__", property: "fget"}
    methods: list[Shared] = []
    for base in kind.__mro__:
        for name, member in [*vars(base).items()]:
            if type(member) in wrapped_in:
                member = getattr(member, wrapped_in[type(member)])
            if type(member) is FunctionType:
                methods.append((name, member))
    return methods
