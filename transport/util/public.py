"""`@public`: show a class under the name by which programs import it."""


def public[T](definition: T) -> T:
    """Name a class or function `quorate.NAME` in tracebacks, `help()` and pickles.  It must be in `quorate.__all__`.

    This happens at the definition because `quorate` imports its names lazily, and a program can meet an error that it
    never imported.
    """
    definition.__module__ = "quorate"
    return definition
