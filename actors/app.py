"""Loads the state machine that `start --app MODULE:CLASS` names, with one clear line if it is invalid.

A cluster knows an app by the name of its class alone, and refuses servers with another one (actors/gossip/join.py).  So
the class may move to another module, and a program that embeds a server can join servers started with `--app`.
"""

from __future__ import annotations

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
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            # The module itself, or a package above it, is missing. A module that it imports is reported as any other
            # error.
            raise AppError(
                f"--app: the module {error.name} was not found in {os.getcwd()}, and is not installed for "
                f"{sys.executable}"
            ) from None
        raise AppError(f"--app: the module {name} cannot be imported: {_in_one_line(error)}") from error


def _name_of(machine: Callable[[], StateMachine]) -> str:
    return getattr(machine, "__name__", type(machine).__name__)


def _in_one_line(error: BaseException) -> str:
    """An error in one line, with the place where it was raised, or where the syntax is wrong."""
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {escaped(error.msg)} ({error.filename}, line {error.lineno})"
    at = extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {escaped(str(error))} ({at.filename}, line {at.lineno})"
