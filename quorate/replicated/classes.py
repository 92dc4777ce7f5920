"""`Replicated`, the base of a class whose state is in the store.

Such a class has two kinds of objects.  `on` returns a handle, which has no state and starts transactions.  Each run of
a method gets a `self` of its own, whose fields read and write that run's rows.
"""

from __future__ import annotations

import inspect
import sys
from collections import defaultdict
from contextlib import suppress
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypeVar, get_args, get_origin, get_type_hints

from quorate.memory import client_in_real_time
from quorate.replicated.backends import Backend, MemoryBackend, backend_for
from quorate.replicated.containers import Table
from quorate.replicated.encoding.layout import instance_prefix, path_segment
from quorate.replicated.fields import Field, make_field
from quorate.replicated.methods import Method
from quorate.replicated.rows import ABSENT
from quorate.sync_client import AnyClient

T = TypeVar("T", bound="Replicated")


class Replicated:
    """The base of a class whose state is shared by all replicas of a program.

        class Desk(Replicated, name="desk"):
            seats: Table[str, str]

            @command
            def book(self, seat: str, who: str) -> str:
                return self.seats.setdefault(seat, who)

        Desk.on(client).book("A7", "ann")

    Each annotation is a field.  A method runs in its caller as a transaction, and may run more than once.

    name: where the state is stored.  Keep it when you rename the class.  A base of other classes needs none.
    """

    _quorate_name: ClassVar[str | None] = None
    _quorate_is_ready: ClassVar[bool] = True
    _quorate_rows = None

    def __init_subclass__(cls, *, name: str | None = None, **options: Any) -> None:
        super().__init_subclass__(**options)
        if name is not None:
            path_segment(name, "a class")
        if "__init__" in vars(cls):
            raise TypeError(f"{cls.__name__} cannot have an __init__; declare fields with defaults, as in `n: int = 0`")
        cls._quorate_name = name
        cls._quorate_is_ready = False
        # An annotation may name a class further down in the file.  Then the first use tries again.
        with suppress(NameError):
            _add_fields(cls, dict(sys._getframe(1).f_locals))

    def __init__(self) -> None:
        name = type(self).__name__
        raise TypeError(f"{name} has no state of its own; use {name}.on(client), or {name}.in_memory() in a test")

    @classmethod
    def on(cls, client: AnyClient | Replicated, instance: str = "default") -> Self:
        """The object in a client's cluster.  This makes no request, and threads and tasks can share the result.

        client: a replicated object stands for its own client, so a method can write `Room.on(self, "lobby")`.
        instance: any text, such as a tenant's name.  Each instance has its own state.
        """
        own = vars(client)["_quorate_backend"].client if isinstance(client, Replicated) else client
        return _handle(cls, backend_for(own, _prefix(cls, instance)))

    @classmethod
    def in_memory(cls) -> Self:
        """An empty object for tests, without servers.  Each call runs its method twice, to expose side effects."""
        return _handle(cls, MemoryBackend(client_in_real_time(), _prefix(cls, "default")))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} at {vars(self)['_quorate_backend'].prefix}>"

    # A type checker that saw this method would accept any misspelt field.
    if not TYPE_CHECKING:

        def __setattr__(self, name: str, value: Any) -> None:
            cls = type(self)
            declared = getattr(cls, name, None)
            if self._quorate_rows is None and (isinstance(declared, Method) or inspect.isroutine(declared)):
                _replace_method(self, name, value)
                return
            if not hasattr(declared, "__set__"):
                close = get_close_matches(name, [one for one in dir(cls) if isinstance(getattr(cls, one), Field)], 1)
                hint = f"did you mean {close[0]!r}?" if close else "declare it in the class, with its type"
                raise AttributeError(f"{cls.__name__} has no field {name!r}; {hint}")
            super().__setattr__(name, value)


def _replace_method(handle: Replicated, name: str, value: Any) -> None:
    """Give one handle a test's stand-in for a method."""
    vars(handle).pop(name, None)
    # pytest's monkeypatch ends by assigning the original, which is bound to the handle and not to a run's `self`.
    if getattr(handle, name) != value:
        vars(handle)[name] = value


def _prefix(cls: type[Replicated], instance: str) -> str:
    if cls._quorate_name is None:
        raise TypeError(f'{cls.__name__} needs a name for its keys: class {cls.__name__}(Replicated, name="...")')
    return instance_prefix(cls._quorate_name, instance)


def _handle(cls: type[T], backend: Backend) -> T:
    if not cls._quorate_is_ready:
        try:
            _add_fields(cls, {})
        except NameError as error:
            raise TypeError(f"{cls.__name__} needs the types of its fields at run time: {error}") from None
    handle = object.__new__(cls)
    vars(handle).update(_quorate_backend=backend, _quorate_attributes=defaultdict(dict))
    return handle


def _add_fields(cls: type[Replicated], local_names: dict[str, Any]) -> None:
    """Replace each annotated name with its descriptor."""
    annotations, arguments = {}, _type_arguments(cls, local_names)
    for base in reversed(cls.__mro__):
        for name, annotation in _own_annotations(base, local_names if base is cls else {}).items():
            annotations[name] = _substitute(annotation, arguments[base]) if base in arguments else annotation
    for name, annotation in annotations.items():
        if (get_origin(annotation) or annotation) in (ClassVar, Final):
            continue
        if hasattr(Replicated, name):
            raise TypeError(f"{cls.__name__}.{name} would hide Replicated.{name}; rename the field")
        default = getattr(cls, name, ABSENT)
        if isinstance(default, Method):
            raise TypeError(f"{cls.__name__}.{name} is both a field and a method; rename one")
        setattr(
            cls, name, make_field(cls, name, annotation, default.default if isinstance(default, Field) else default)
        )
    for name, value in vars(cls).items():
        if (
            isinstance(value, list | dict | set | Table)
            and name not in annotations
            and not name.startswith("__")
            and not name.isupper()
        ):
            raise TypeError(f"{cls.__name__}.{name} would not be replicated; annotate it with its type, or as ClassVar")
    cls._quorate_is_ready = True


def _type_arguments(cls: type, local_names: dict[str, Any]) -> dict[type, dict[Any, Any]]:
    """What the type variables of each generic base stand for in this class."""
    found: dict[type, dict[Any, Any]] = {}
    for child in cls.__mro__:
        for alias in vars(child).get("__orig_bases__", ()):
            base = get_origin(alias)
            if variables := getattr(base, "__parameters__", ()):
                alone = type("Base", (), {"__annotations__": {"base": alias}, "__module__": child.__module__})
                # A name that only a type checker knows leaves the variables open.
                with suppress(NameError):
                    alias = get_type_hints(alone, localns=local_names, include_extras=True)["base"]
                    given = [_substitute(one, found.get(child, {})) for one in get_args(alias)]
                    found.setdefault(base, dict(zip(variables, given, strict=False)))
    return found


def _substitute(annotation: Any, arguments: dict[Any, Any]) -> Any:
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    variables = getattr(annotation, "__parameters__", ()) if get_origin(annotation) else ()
    return annotation[tuple(arguments.get(one, one) for one in variables)] if variables else annotation


def _own_annotations(cls: type, local_names: dict[str, Any]) -> dict[str, Any]:
    """The evaluated annotations of a class without those of its bases, which may use names of another scope."""
    written = inspect.get_annotations(cls)
    if vars(cls).get("_quorate_is_ready"):
        return {
            name: field.annotation if isinstance(field := vars(cls).get(name), Field) else ClassVar for name in written
        }
    alone = type(cls.__name__, (), {"__annotations__": written, "__module__": cls.__module__})
    inner_classes = {name: value for name, value in vars(cls).items() if isinstance(value, type)}
    return get_type_hints(alone, localns=local_names | inner_classes, include_extras=True)
