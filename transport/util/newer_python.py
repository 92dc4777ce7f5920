"""What Python 3.15 has added and 3.14 lacks: lazy imports, `frozendict` and `sentinel`.

On 3.14, each of the types is an empty tuple here, for which `isinstance` and `issubclass` are always false.
"""

from __future__ import annotations

import builtins
import sys
import types
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from typing import Any, Final

from transport.util.interrupts import is_from_signal

FROZENDICT: Final[Any] = getattr(builtins, "frozendict", ())
SENTINEL: Final[Any] = getattr(builtins, "sentinel", ())
LAZY_IMPORT: Final[Any] = getattr(types, "LazyImportType", ())
"""The placeholder that a module's `__dict__` holds for a lazily imported name, until some code uses that name."""


def resolved(value: Any) -> Any:
    """What a value from a module's `__dict__` stands for. A lazy import is carried out, and gives None if it fails."""
    if type(value) is not LAZY_IMPORT:
        return value
    try:
        return value.resolve()
    except Exception as error:
        if is_from_signal(error):
            raise
        return None  # The library may be optional. If the program does use the name, it gets the error then.


def unloaded_spec(name: str) -> ModuleSpec | None:
    """Find a module that a lazy import has named but not loaded yet. This runs neither its code nor its package's."""
    if name not in getattr(sys, "lazy_modules", ()):
        return None
    top, *parts = name.split(".")
    try:
        spec = find_spec(top)
    except ValueError:  # The module is loaded and has no spec, like `__main__`, so it is no package either.
        return None
    for part in parts:
        if spec is None or spec.submodule_search_locations is None:
            return None
        # The search needs only the last part of the name. With the whole name, it would look for a loaded package.
        found = PathFinder.find_spec(part, [*spec.submodule_search_locations])
        if found is not None:
            found.name = f"{spec.name}.{part}"
        spec = found
    return spec
