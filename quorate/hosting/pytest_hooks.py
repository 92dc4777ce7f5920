"""The hooks by which pytest tells the store of isolation.py when a test begins.

We register the hooks with a pytest that is already running, because pytest has no other way to learn of them. The
user's line in `conftest.py` imports only a fixture, and with pytest-django there is no such line at all. An entry point
would load Quorate into every run of pytest, and have pytest rewrite all of its modules.

`begin_test` usually resets the store. But while a class of Django is being set up (`is_class_in_set_up`), it saves the
store as that class's data. So the first test of a class calls it twice, before and after that set-up.
"""

import sys
from traceback import walk_stack
from typing import Final, Protocol

import pytest


class _Store(Protocol):
    is_class_in_set_up: bool

    def begin_test(self) -> None: ...


class _Hooks:
    """The plugin. Its hooks do nothing until isolation.py sets `store`."""

    is_running = False
    """Whether the hooks are registered with a run of pytest that has not ended."""
    store: _Store | None = None

    def join(self) -> bool:
        """Register with the running pytest, or return False if there is none."""
        if not self.is_running and (config := _running_config()) and not config.pluginmanager.is_registered(self):
            self.is_running = True
            config.pluginmanager.register(self, "quorate-isolation")
            config.add_cleanup(self._leave)
        return self.is_running

    def _leave(self) -> None:
        self.is_running = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        """Reset the store. pytest calls this before each try of a test, and before any of its fixtures."""
        if self.store:
            self.store.begin_test()

    @pytest.hookimpl(tryfirst=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> None:
        """End the set-up of a class before its first test's own fixtures, whose writes are not the class's data."""
        if request.scope == "function":
            self.pytest_runtest_call()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self) -> None:
        """End the set-up of a class at the latest when the body of its first test begins."""
        if self.store and self.store.is_class_in_set_up:
            self.store.begin_test()


def _running_config() -> pytest.Config | None:
    """Find the running pytest's `Config` on the stack, because pytest has no function for this.

    All threads are searched, because a test may call a route in another thread.
    """
    for innermost in sys._current_frames().values():
        for stack_frame, _ in walk_stack(innermost):
            if str(stack_frame.f_globals.get("__name__")).startswith("_pytest."):
                for value in [*stack_frame.f_locals.values()]:
                    if type(value) is pytest.Config:
                        return value
    return None


HOOKS: Final = _Hooks()
