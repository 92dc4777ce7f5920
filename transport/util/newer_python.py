"""What Python 3.15 has added and 3.14 lacks: lazy imports, `frozendict` and `sentinel`.

On 3.14, each of the types is an empty tuple here, for which `isinstance` and `issubclass` are always false.
"""

import builtins
import types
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
