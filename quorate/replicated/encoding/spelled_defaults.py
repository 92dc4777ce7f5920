"""Tells from a class's source whether a default is the same at each start.

Its value cannot show that: 2027 may be a literal or `date.today().year`. Only a default that the source spells out may
get a class refused, because if unchanged code were refused, there would be no release to roll back to.
"""

from __future__ import annotations

import ast
import builtins
import linecache
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from importlib.util import resolve_name
from types import ModuleType
from typing import Any, Final
from uuid import UUID

from quorate.replicated.encoding.values import COLLECTIONS, SCALARS, field_names

_PLAIN: Final = (*SCALARS, *COLLECTIONS, Decimal, UUID, date, datetime, time, timedelta, timezone)
"""The result of calling one of these depends only on the arguments."""
_FIELD_MAKERS: Final = ("field", "Field", "Factory", "ib")
_LIBRARIES: Final = ("builtins", "typing", "msgspec", "pydantic", "sqlmodel")
_Function = ast.FunctionDef | ast.AsyncFunctionDef


class Computed(Exception):  # noqa: N818 - it is a finding, not a fault
    """A default may depend on more than the source, such as the clock or the environment."""


class Sources:
    """Follows a default through literals, constants, enums and records. It parses each module once."""

    def __init__(self) -> None:
        self._nodes: dict[ModuleType, list[ast.AST]] = {}

    def spelling(self, cls: type, name: str) -> list[object]:
        """All the nodes and types that a field's default is made of. Raises Computed, also if there is no source."""
        with suppress(RecursionError):
            if found := [*self._of_attribute(cls, name)]:
                return found
        raise Computed

    def _nodes_of(self, module: ModuleType) -> list[ast.AST]:
        if module not in self._nodes:
            try:
                tree = ast.parse("".join(linecache.getlines(getattr(module, "__file__", None) or "", vars(module))))
            except (SyntaxError, ValueError):  # The file has been replaced since the import.
                raise Computed from None
            self._nodes[module] = [*ast.walk(tree)]
        return self._nodes[module]

    def _statements(self, cls: type) -> Iterator[tuple[ast.stmt, ModuleType]]:
        for node in self._nodes_of(module) if (module := sys.modules.get(cls.__module__)) else ():
            if module and isinstance(node, ast.ClassDef) and node.name == cls.__name__:
                yield from ((one, module) for one in node.body)

    def _of_attribute(self, cls: type, name: str) -> Iterator[object]:
        for base in cls.__mro__:
            if found := [(value, module) for one, module in self._statements(base) if (value := _assigned(one, name))]:
                return (part for value, module in found for part in self._of_node(value, module))
        return iter(())

    def _of_node(self, node: ast.AST, module: ModuleType) -> Iterator[object]:
        yield node
        parts: list[ast.AST] = [*ast.iter_child_nodes(node)]
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in _FIELD_MAKERS:
            named = (one for one in node.keywords if one.arg in (None, "default", "default_factory", "factory"))
            parts = [*node.args[:1], *named]
        elif isinstance(node, ast.Name | ast.Attribute):
            parts = []
            yield from self._of_name(node, module)
        for part in parts:
            yield from self._of_node(part, module)

    def _of_name(self, node: ast.Name | ast.Attribute, module: ModuleType) -> Iterator[object]:
        value = _value_of(node, module)
        if isinstance(value, type):
            yield from self._of_type(value)
        elif isinstance(value, tzinfo):
            return
        elif isinstance(node, ast.Name):
            yield from self._of_constant(module, node.id)
        elif isinstance(holder := _value_of(node.value, module), ModuleType):
            yield from self._of_constant(holder, node.attr)
        elif not isinstance(holder, type):
            raise Computed
        elif not (isinstance(value, holder) and (holder in _PLAIN or isinstance(value, Enum))):
            yield from self.spelling(holder, node.attr)

    def _of_constant(self, module: ModuleType, name: str) -> Iterator[object]:
        """A constant is bound once, so that no `if` chooses its value."""
        nodes = self._nodes_of(module)
        if name in vars(module) and not any(isinstance(one, ast.Global) and name in one.names for one in nodes):
            nodes = [*_in_scope(nodes[0])]
        stores = [one for one in nodes if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)]
        imports = [(one, alias) for one in nodes if isinstance(one, ast.ImportFrom) for alias in one.names]
        imports = [(one, alias) for one, alias in imports if (alias.asname or alias.name) == name]
        if len(imports) + sum(one.id == name for one in stores) != 1:
            raise Computed
        for one, alias in imports:
            if origin := sys.modules.get(resolve_name("." * one.level + (one.module or ""), module.__package__)):
                return self._of_constant(origin, alias.name)
        if value := next(filter(None, (_assigned(one, name) for one in nodes)), None):
            return self._of_node(value, module)
        raise Computed

    def _of_type(self, cls: Any) -> Iterator[object]:
        """Calling a record brings in its defaults, and may run code that fills in a field."""
        yield cls
        if cls in _PLAIN or issubclass(cls, Enum):
            return
        if (names := field_names(cls) or getattr(cls, "_fields", None)) is None:
            raise Computed
        for base in (one for one in cls.__mro__ if one.__module__.partition(".")[0] not in _LIBRARIES):
            for one, _ in self._statements(base):
                if isinstance(one, _Function) and ("init" in one.name or one.decorator_list):
                    raise Computed
        for name in names:
            yield from self._of_attribute(cls, name)


def has_set(spelling: list[object]) -> bool:
    """Whether the order of a default's items may follow their hashes, which differ between processes."""
    return any(isinstance(one, ast.Set) or one in (set, frozenset) for one in spelling)


def _in_scope(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, _Function | ast.ClassDef):
            yield child
            yield from _in_scope(child)


def _assigned(node: ast.AST, name: str) -> ast.expr | None:
    if isinstance(node, ast.Assign | ast.AnnAssign):
        targets = node.targets if isinstance(node, ast.Assign) else [node.target]
        if any(isinstance(one, ast.Name) and one.id == name for one in targets):
            return node.value
    return None


def _value_of(node: ast.AST, module: ModuleType) -> Any:
    """What a dotted name stands for, or None."""
    if isinstance(node, ast.Name):
        return vars(module).get(node.id, vars(builtins).get(node.id))
    if isinstance(node, ast.Attribute) and isinstance(holder := _value_of(node.value, module), type | ModuleType):
        return getattr(holder, node.attr, None)
    return None
