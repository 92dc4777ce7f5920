"""Loads the state machine that `start --app MODULE:CLASS` names, with one clear line if it is invalid.

An *app* is the state machine that a server runs: a program's own, or else the key-value store. CLASS may be nested, as
in `Outer.Inner`, and may be any callable that returns a state machine.

A cluster knows an app by the name of the state machine's class alone, without the module, and refuses a server whose
app has another name. So the class may move to another module, and a program that embeds a server can join servers that
were started with `--app`.
"""

import os
import sys
from collections.abc import Callable
from difflib import get_close_matches
from importlib import import_module
from traceback import extract_tb
from typing import Any, Final

from storage.state_machine import StateMachine
from transport.errors import QuorateError
from transport.util.text import escaped, shortened

STORE: Final = "KeyValueStore"
"""The name of the key-value store, which a server runs without `--app`."""

METHODS: Final = ("apply", "read", "snapshot", "restore")
"""The methods that make an object a state machine. Its class need not inherit from anything."""


class AppError(QuorateError):
    """The given app is no state machine; the message says why, and what to try."""

    exit_code = 2


def load_app(name: str) -> Callable[[], StateMachine]:
    """Import MODULE:CLASS, from the current directory or from what is installed.  Raises AppError."""
    module_name, colon, class_name = name.partition(":")
    parts = [*module_name.split("."), *class_name.split(".")]
    if not colon or not all(part.isidentifier() for part in parts):
        raise AppError(
            f"--app {shortened(name)} does not name a class: write it as MODULE:CLASS, for example "
            "examples.counter:Counter"
        )
    found: Any = _module(module_name)
    for part in class_name.split("."):
        if not hasattr(found, part):
            near = get_close_matches(part, dir(found), n=1)
            hint = f": did you mean {near[0]}?" if near else ""
            raise AppError(f"--app {name}: {module_name} has no {class_name}{hint}")
        found = getattr(found, part)
    if not callable(found):
        raise AppError(f"--app {name}: {class_name} is not a class, but an object of type {type(found).__name__}")
    # This creates an instance, and so raises AppError now if the class is not a state machine.
    app_name(found)
    machine: Callable[[], StateMachine] = found
    return machine


def app_name(machine: Callable[[], StateMachine]) -> str:
    """The name by which a cluster knows an app.  Creates an instance to check it.  Raises AppError."""
    try:
        made = machine()
    except Exception as error:
        raise AppError(f"cannot create the app {_name_of(machine)}: {_in_one_line(error)}") from error
    name = type(made).__name__
    missing = [method for method in METHODS if not callable(getattr(made, method, None))]
    if missing:
        raise AppError(
            f"{name} is not a state machine, because it is missing {', '.join(missing)}: see quorate.StateMachine"
        )
    return name


def _module(name: str) -> Any:
    # Python puts the folder of cli.py, or of the installed command, first; users expect the current directory.
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return import_module(name)
    except (Exception, SystemExit) as error:  # A script may call `sys.exit` while it is imported.
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            # The missing module is the one that was asked for, or a package above it: for `shop.app`, that is
            # `shop.app` or `shop`, but not `sho`. If one of the module's own imports is missing, the last line reports
            # that.
            raise AppError(
                f"--app: the module {error.name} was not found in {os.getcwd()}, and is not installed for "
                f"{sys.executable}"
            ) from None
        raise AppError(f"--app: the module {name} cannot be imported: {_in_one_line(error)}") from error


def _name_of(machine: Callable[[], StateMachine]) -> str:
    return getattr(machine, "__name__", type(machine).__name__)


def _in_one_line(error: BaseException) -> str:
    """An error in one line, which says where it was raised, or where the syntax is wrong."""
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {escaped(error.msg)} ({error.filename}, line {error.lineno})"
    at = extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {escaped(str(error))} ({at.filename}, line {at.lineno})"
