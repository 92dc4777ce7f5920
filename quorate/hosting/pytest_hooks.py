"""The hooks by which pytest tells the store of isolation.py when a test begins.

They join a run that is under way, because the line in `conftest.py` imports only a fixture, and pytest-django needs no
line. An entry point would load Quorate into every run of pytest, and have pytest rewrite all of its modules.
"""

from __future__ import annotations

import sys
from traceback import walk_stack
from typing import Final, Protocol

import pytest


class _Store(Protocol):
    is_class_in_set_up: bool

    def begin_test(self) -> None: ...


class _Hooks:
    is_running = False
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
        """pytest calls this for each try of a test."""
        if self.store:
            self.store.begin_test()

    @pytest.hookimpl(tryfirst=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> None:
        """pytest sets up a class with its first test, but that test's own fixtures are no part of the class's data."""
        if request.scope == "function":
            self.pytest_runtest_call()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self) -> None:
        if self.store and self.store.is_class_in_set_up:
            self.store.begin_test()


def _running_config() -> pytest.Config | None:
    """pytest has no function for this. All threads are searched, because a test may call a route in another."""
    for innermost in sys._current_frames().values():
        for frame, _ in walk_stack(innermost):
            if str(frame.f_globals.get("__name__")).startswith("_pytest."):
                for value in [*frame.f_locals.values()]:
                    if type(value) is pytest.Config:
                        return value
    return None


HOOKS: Final = _Hooks()
