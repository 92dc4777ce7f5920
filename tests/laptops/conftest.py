"""Fixtures of the tests in this folder; what they are is in tests/support."""

from __future__ import annotations

import pytest

from tests.laptops.harness import running_wine
from tests.support.fixtures import cluster, pytest_runtest_makereport, shared

__all__ = ["cluster", "pytest_runtest_makereport", "shared"]


@pytest.fixture(scope="session", autouse=True)
def _wine():
    with running_wine():
        yield
