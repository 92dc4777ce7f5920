"""Stories with a real S3 server get the fixtures of real servers."""

from tests.support.fixtures import cluster, pytest_runtest_makereport

__all__ = ["cluster", "pytest_runtest_makereport"]
