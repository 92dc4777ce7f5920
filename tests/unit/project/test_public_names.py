"""A program can import every type that it meets from `quorate`, and sees it under that name."""

from __future__ import annotations

import ast
import importlib
import inspect
import pickle
import pydoc
import subprocess
import sys
import typing
from collections.abc import Iterator
from typing import Any

import pytest

import quorate
from quorate.testing import MemoryClient
from tests.unit.project.sources import PACKAGES, ROOT

PUBLIC = {name: getattr(quorate, name) for name in quorate.__all__}
DEFINED = {name: one for name, one in PUBLIC.items() if inspect.isclass(one) or inspect.isfunction(one)}
ERRORS = [name for name, one in DEFINED.items() if inspect.isclass(one) and issubclass(one, quorate.QuorateError)]
INTERNAL = {
    # A client makes these objects.
    "KeyValue.__init__",
    "SyncKeyValue.__init__",
    "SyncLease.__init__",
    "SyncLock.__init__",
    "SyncWatch.__init__",
    "Watch.__init__",
    # Only the server's actors read these.
    "Node.faults",
    "Node.survivor",
    "NodeConfig.handlers",
    "NodeConfig.raft_timing",
    # A program never writes down the type of a decorated method.
    "command",
    "query",
    # A key is opaque to programs.
    "ClusterKey",
    "ClusterKey.limited",
}


def is_ours(one: object) -> bool:
    """Whether Quorate defines a class or function."""
    return str(getattr(one, "__module__", "")).partition(".")[0] in (*PACKAGES, "quorate")


def annotated(name: str) -> Iterator[tuple[str, Any]]:
    """A public class or function, and its methods and properties, inherited ones too."""
    yield name, DEFINED[name]
    for attribute, member in inspect.getmembers(DEFINED[name]):
        function = getattr(member, "fget", None) or getattr(member, "func", member)
        is_private = attribute.startswith("_") and not attribute.endswith("__")
        if inspect.isroutine(function) and is_ours(function) and not is_private:
            yield f"{name}.{attribute}", function


def imported_for_typing(module: str) -> dict[str, Any]:
    """The names that a module imports under `if TYPE_CHECKING`."""
    return {
        alias.asname or alias.name: getattr(importlib.import_module(str(node.module)), alias.name)
        for block in ast.parse(inspect.getsource(sys.modules[module])).body
        if isinstance(block, ast.If)
        for node in block.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }


def hints(one: Any, owner: Any) -> list[Any]:
    """The evaluated annotations, without those of private fields."""
    try:
        found = typing.get_type_hints(one)
    except NameError:
        parameters = {each.__name__: each for each in getattr(owner, "__type_params__", ())}
        found = typing.get_type_hints(one, localns=imported_for_typing(one.__module__) | parameters)
    return [hint for name, hint in found.items() if not name.startswith("_")]


def classes_in(hint: Any) -> Iterator[type]:
    """The classes that an annotation names, at any depth."""
    if inspect.isclass(origin := typing.get_origin(hint) or hint):
        yield origin
    for argument in hint if isinstance(hint, list) else typing.get_args(hint):
        yield from classes_in(argument)


@pytest.mark.parametrize("name", DEFINED)
def test_the_types_of_arguments_results_and_fields_can_be_imported(name: str) -> None:
    """A typed program has to write them down."""
    missing = {
        f"{where}: {kind.__name__}"
        for where, one in annotated(name)
        if where not in INTERNAL
        for kind in classes_in(hints(one, PUBLIC[name]))
        if is_ours(kind) and PUBLIC.get(kind.__name__) is not kind
    }

    assert missing == set()


@pytest.mark.parametrize("name", DEFINED)
def test_a_framework_can_read_the_annotations(name: str) -> None:
    """`inspect.signature` evaluates them, so none may use a name that is imported only for type checkers."""
    for where, one in annotated(name):
        if where != "Node.survivor":  # Only the server's actors use it, and its class is imported late.
            assert isinstance(inspect.get_annotations(one), dict), where


def test_any_client_covers_both_clients_and_the_one_in_memory() -> None:
    """A program's helper takes whichever its caller has."""
    assert typing.get_args(quorate.AnyClient) == (quorate.Client, quorate.SyncClient)
    assert issubclass(MemoryClient, quorate.AnyClient)


def test_help_names_the_public_package() -> None:
    """Internal module names differ between the checkout and the wheel, and may change."""
    elsewhere = [name for name, one in DEFINED.items() if one.__module__.partition(".")[0] != "quorate"]

    assert elsewhere == [], "mark these with @public"
    assert "class Found in module quorate\n" in pydoc.render_doc(quorate.Found)


def test_a_traceback_names_an_error_that_the_program_never_imported() -> None:
    """The package imports lazily, so the name cannot depend on its first use."""
    program = "from quorate import Client; Client('127.0.0.1:port')"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.stderr.splitlines()[-1].startswith("quorate.AddressError: ")


@pytest.mark.parametrize("name", ERRORS)
def test_an_error_survives_pickling(name: str) -> None:
    """A process pool sends a worker's error to its parent this way."""
    error = PUBLIC[name]("why", 7) if name in ("Compacted", "Conflict") else PUBLIC[name]("why")

    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - our own

    assert (type(copy), str(copy), vars(copy)) == (type(error), "why", vars(error))
