"""Fixtures of the tests in this folder; what they are is in tests/support."""

from __future__ import annotations

from tests.support.fixtures import (
    cluster,
    earlier,
    level_3,
    level_9,
    old,
    previous,
    pytest_runtest_makereport,
    quick_starts,
    quorate_servers,
    shared,
)

__all__ = [
    "cluster",
    "earlier",
    "level_3",
    "level_9",
    "old",
    "previous",
    "pytest_runtest_makereport",
    "quick_starts",
    "quorate_servers",
    "shared",
]
