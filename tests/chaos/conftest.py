"""Fixtures of the tests in this folder, and the summary of their run."""

from __future__ import annotations

from tests.chaos.summary import pytest_terminal_summary, report_tallies
from tests.support.fixtures import (
    cluster,
    previous,
    pytest_runtest_makereport,
    quick_starts,
)

__all__ = [
    "cluster",
    "previous",
    "pytest_runtest_makereport",
    "pytest_terminal_summary",
    "quick_starts",
    "report_tallies",
]
