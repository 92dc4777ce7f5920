"""`@public`: show a class under the name by which programs import it."""

from __future__ import annotations

import sys


def public[T](definition: T) -> T:
    """Name a class or function `quorate.NAME` in tracebacks, `help()` and pickles.  It must be in `quorate.__all__`.

    This happens at the definition because `quorate` imports its names lazily, and a program can meet an error that it
    never imported.  The types of a class's fields must be defined before the class.
    """
    if isinstance(definition, type):
        # msgspec and typing would look these names up in the class's new module, which does not have them.
        parameters = {parameter.__name__: parameter for parameter in definition.__type_params__}
        names = vars(sys.modules[definition.__module__]) | parameters
        definition.__annotations__ = {
            field: eval(annotation, names) if isinstance(annotation, str) else annotation  # noqa: S307 - our own source
            for field, annotation in definition.__annotations__.items()
        }
    definition.__module__ = "quorate"
    return definition
