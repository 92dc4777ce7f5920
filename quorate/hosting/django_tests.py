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
from typing import Any

from quorate.memory_store import MemoryStore


def store_of_tests() -> MemoryStore | None:
    """The store of this process if it runs Django's tests, else None."""
    if "django.core.management" in sys.modules and sys.argv[1:2] == ["test"]:
        return _store_under_unittest()
    if _is_pytest_django():
        return _store_under_pytest()
    # A script may call the runner by itself. That has set up its environment before it imports the tests.
    if hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data"):
        return _store_under_pytest() if "PYTEST_VERSION" in os.environ else _store_under_unittest()
    return None


def _is_pytest_django() -> bool:
    """The plugin is loaded wherever it is installed, but Django has settings only in a project."""
    conf = sys.modules.get("django.conf")
    return "pytest_django.plugin" in sys.modules and conf is not None and _has_settings(conf)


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
    """It is emptied at its first use in each test."""

    _test = ""

    def _catch_up(self, ahead_ms: int) -> None:
        # It ends in the phase, such as " (setup)", and is unset between tests.
        test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
        if test and test != self._test:
            self._test = test
            self.clear()
        super()._catch_up(ahead_ms)
