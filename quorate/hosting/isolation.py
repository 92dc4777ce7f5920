"""Keeps an application's tests off the development data: under them, `hosted` gives clients of one store in memory.

Django replaces its databases in tests without being asked, and its users expect the same of us. A setting would be easy
to forget, and `start()` may run while Django loads its applications, before any test runner exists. So `store_of_tests`
recognizes a run of Django's tests from the loaded modules and the stack. We do not go by pytest's environment
variables, because a test may clear them. Any other application asks for the store by importing `quorate.pytest_plugin`.

Each test begins with an empty store, or with the data that its class has written in `setUpTestData`. So the store has
to learn when a test or a class begins, although neither runner can be told of this module beforehand:

- For tests, we add hooks to the running pytest (pytest_hooks.py), or wrap `unittest.TestCase.run`, which Django's
  runner calls for each test.
- For classes, we wrap `unittest.TestCase.setUpClass`, which Django's classes call before `setUpTestData`.
"""

import os
import sys
from functools import cache, wraps
from inspect import currentframe
from traceback import walk_stack
from typing import Any

from quorate.memory_store import MemoryStore, SavedStore


def store_of_tests() -> MemoryStore | None:
    """The store of this process if it runs Django's tests or has asked for isolation, else None."""
    if _is_test_command():
        return _store_under_unittest()
    # Django's test environment keeps `saved_data` for as long as it is set up. That also reveals a script which calls
    # Django's runner by itself, because the runner sets the environment up before it imports the tests.
    has_runner = hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")
    # Each of these three asks for isolation. If pytest is running, it is the one that tells us when a test begins.
    if (has_runner or "quorate.pytest_plugin" in sys.modules or _has_pytest_django()) and join_pytest():
        return store_under_pytest()
    return _store_under_unittest() if has_runner else None


def join_pytest() -> bool:
    """Add the hooks to the running pytest, or return False if there is none."""
    if "pytest" not in sys.modules:
        return False
    from quorate.hosting.pytest_hooks import HOOKS

    return HOOKS.join()


def _is_test_command() -> bool:
    """Whether Django's command `test` runs.  In `worker.py test` the word may name a stage, whose data must stay."""
    if "django.core.management" not in sys.modules or sys.argv[1:2] != ["test"]:
        return False
    is_manager = os.path.basename(sys.argv[0]) in ("manage.py", "django-admin")
    # Another script counts only if it has called Django's commands. A spawned worker of `--parallel` has no such call
    # on its stack, but has imported the runner.
    return is_manager or _is_called_by("django.core.management") or "django.test.runner" in sys.modules


def _has_pytest_django() -> bool:
    """Whether pytest-django has a project.  The plugin alone is no proof: it loads wherever it is installed."""
    conf = sys.modules.get("django.conf")
    return "pytest_django.plugin" in sys.modules and conf is not None and _has_settings(conf)


def _is_called_by(package: str) -> bool:
    """Whether this thread is inside a function of the package."""
    modules = (stack_frame.f_globals.get("__name__") for stack_frame, _ in walk_stack(currentframe()))
    return any(f"{module}.".startswith(f"{package}.") for module in modules)


def _has_settings(conf: Any) -> bool:
    return bool(os.environ.get(conf.ENVIRONMENT_VARIABLE) or conf.settings.configured)


def _class_in_set_up() -> Any:
    """The subclass of Django's `TestCase` that this thread is setting up, or None."""
    for stack_frame, _ in walk_stack(currentframe()):
        is_set_up = stack_frame.f_code.co_name in ("setUpClass", "setUpTestData")
        if is_set_up and hasattr(case := stack_frame.f_locals.get("cls"), "setUpTestData"):
            # pytest-django's fixture `db` sets up a class of its own among a test's fixtures. If that counted, we would
            # clear what the earlier fixtures have written.
            return None if case.__module__.startswith("pytest_django.") else case
    return None


@cache
def _store_under_unittest() -> MemoryStore:
    """The one store of a run of Django's own test runner. The first call wraps `TestCase.run`."""
    from unittest import TestCase

    memory, run = _TestStore(), TestCase.run

    @wraps(run)
    def run_on_fresh_store(test: TestCase, result: Any = None) -> Any:
        # Django sets `cls_atomics` on a class if its database has transactions. Without them, Django calls
        # `setUpTestData` anew just before each test, so we keep that data now, and clear it after the test.
        if hasattr(test, "setUpTestData") and not hasattr(test, "cls_atomics") and memory.is_class_in_set_up:
            test.addCleanup(memory.clear)
        else:
            memory.begin_test()
        return run(test, result)

    TestCase.run = run_on_fresh_store  # type: ignore[method-assign, assignment]
    return memory


@cache
def store_under_pytest() -> MemoryStore:
    """The one store of this run of pytest."""
    from quorate.hosting.pytest_hooks import HOOKS

    HOOKS.store = _PytestStore()
    return HOOKS.store


class _TestStore(MemoryStore):
    """A store in which each test finds only what the set-up of its class has written."""

    def __init__(self) -> None:
        from unittest import TestCase

        super().__init__()
        self.is_class_in_set_up = False
        """True from the start of a class's `setUpClass` until its first test begins."""
        self._class_data: SavedStore | None = None
        """What the set-up of the present class has written."""
        set_up = vars(TestCase)["setUpClass"].__func__

        def set_up_on_empty_store(case: type[TestCase]) -> None:
            self._notice_class()
            set_up(case)

        TestCase.setUpClass = classmethod(set_up_on_empty_store)  # type: ignore[method-assign, assignment]
        self._notice_class()  # `setUpTestData` may be the first to call `hosted`.

    def begin_test(self) -> None:
        """Undo the last test's writes. Before the first test of a class, save what its set-up has written instead."""
        if self.is_class_in_set_up:
            self.is_class_in_set_up = False
            self._class_data = self.save()
        elif self._class_data and self._class_data.stored_values:
            self.roll_back(self._class_data)
        else:
            self.clear()

    def _notice_class(self) -> None:
        """If this thread is setting up a class of Django's tests, empty the store for that class's data."""
        if case := _class_in_set_up():
            with self.access():
                self.clear()
                self.is_class_in_set_up = True
            case.addClassCleanup(self._end_class)

    def _end_class(self) -> None:
        self.is_class_in_set_up = False
        self._class_data = None


class _PytestStore(_TestStore):
    def _catch_up(self, ahead_ms: int) -> None:
        """`MemoryStore` calls this before each use of the store."""
        from quorate.hosting.pytest_hooks import HOOKS

        # A process may call `pytest.main` a second time. No module is imported anew then, so nothing else would add our
        # hooks to the new run. They have missed the start of the present test, so we make up for that.
        if not HOOKS.is_running and HOOKS.join():
            self.begin_test()
        super()._catch_up(ahead_ms)
