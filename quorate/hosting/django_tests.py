"""Keeps Django's tests off the development data: under them, `hosted` gives clients of one store in memory.

Django replaces its databases without being asked, and its users expect that.  A setting would be easy to forget, and
`start()` may run while Django loads its applications, before any test runner exists.  So the run is recognized here.

Neither runner has a hook that a library can use without being configured.  pytest names its present test in a
variable, and Django's runner calls `unittest.TestCase.run` for each test.
"""

from __future__ import annotations

import os
import sys
from functools import cache, wraps
from inspect import currentframe
from traceback import walk_stack
from typing import Any

from quorate.memory_store import MemoryStore


def store_of_tests() -> MemoryStore | None:
    """The store of this process if it runs Django's tests, else None."""
    if _is_test_command():
        return _store_under_unittest()
    if _is_pytest_django():
        return _store_under_pytest()
    # A script may call the runner by itself. That has set up its environment before it imports the tests.
    if hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data"):
        return _store_under_pytest() if "PYTEST_VERSION" in os.environ else _store_under_unittest()
    return None


def _is_test_command() -> bool:
    """Whether Django's command `test` runs.  In `worker.py test` the word may name a stage, whose data must stay."""
    if "django.core.management" not in sys.modules or sys.argv[1:2] != ["test"]:
        return False
    is_manager = os.path.basename(sys.argv[0]) in ("manage.py", "django-admin")
    # A spawned worker of `--parallel` has only the runner.
    return is_manager or _is_called_by("django.core.management") or "django.test.runner" in sys.modules


def _is_pytest_django() -> bool:
    """Whether pytest runs a Django project's tests.  The plugin is no proof: it loads wherever it is installed."""
    conf = sys.modules.get("django.conf")
    if "pytest_django.plugin" not in sys.modules or conf is None or not _has_settings(conf):
        return False
    # Any import of a test's helpers loads the plugin too. Before 8.2, pytest sets no variable outside of a test.
    return "PYTEST_VERSION" in os.environ or "PYTEST_CURRENT_TEST" in os.environ or _is_called_by("_pytest")


def _is_called_by(package: str) -> bool:
    """Whether this thread is inside a function of the package."""
    modules = (frame.f_globals.get("__name__") for frame, _ in walk_stack(currentframe()))
    return any(f"{module}.".startswith(f"{package}.") for module in modules)


def _has_settings(conf: Any) -> bool:
    return bool(os.environ.get(conf.ENVIRONMENT_VARIABLE) or conf.settings.configured)


@cache
def _store_under_unittest() -> MemoryStore:
    from unittest import TestCase

    memory, run = MemoryStore(), TestCase.run

    @wraps(run)
    def run_on_empty_store(test: TestCase, result: Any = None) -> Any:
        memory.clear()
        return run(test, result)

    TestCase.run = run_on_empty_store  # type: ignore[method-assign, assignment]
    return memory


@cache
def _store_under_pytest() -> MemoryStore:
    return _PytestStore()


class _PytestStore(MemoryStore):
    """A store that is emptied at its first use in each test."""

    _test = ""

    def _catch_up(self, ahead_ms: int) -> None:
        # It ends in the phase, such as " (setup)", and is unset between tests.
        test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
        if test and test != self._test:
            self._test = test
            self.clear()
        super()._catch_up(ahead_ms)
