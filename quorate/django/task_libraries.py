"""`django.tasks` and its backport `django_tasks`, which a project on Django 6 may use side by side.

Both read the setting TASKS, and each has its own classes, signals and exceptions. Quorate never imports the backport on
Django 6 unless the project has.
"""

import sys
from functools import cache
from importlib import import_module
from traceback import walk_stack
from typing import Any, Final

import django

_NAMES: Final = ("django.tasks", "django_tasks") if django.VERSION >= (6,) else ("django_tasks",)


@cache
def _library_named(name: str) -> Any:
    """The package, with the modules that a backend needs."""
    for module in "backends.base", "base", "exceptions", "signals":
        import_module(f"{name}.{module}")
    return import_module(name)


def library_of(task: object) -> Any:
    """The library that has made a task, or None if the object is not a task."""
    loaded = (_library_named(name) for name in _NAMES if name in sys.modules)
    return next((library for library in loaded if isinstance(task, library.base.Task)), None)


def calling_library() -> Any:
    """The library that is making a backend. Only the stack tells, because both pass the same arguments."""
    callers = (stack_frame.f_globals.get("__name__") for stack_frame, _ in walk_stack(sys._getframe()))
    return _library_named(next((name for name in callers if name in _NAMES), _NAMES[0]))
