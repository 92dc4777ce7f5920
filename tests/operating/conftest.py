"""Stories that need root or the software of operators get the fixtures of real servers."""

from __future__ import annotations

from tests.operating.hosts import hosts
from tests.support.fixtures import cluster, previous, pytest_runtest_makereport, shared

__all__ = ["cluster", "hosts", "previous", "pytest_runtest_makereport", "shared"]
