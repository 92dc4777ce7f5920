"""Fixtures of the tests in this folder: Quorate's servers with `--etcd`, and a real etcd."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.etcd.servers import form, real_etcd
from tests.support.cluster import Cluster
from tests.support.fixtures import cluster, made, pytest_runtest_makereport, quick_starts

__all__ = ["cluster", "pytest_runtest_makereport", "quick_starts"]


@pytest.fixture
def three(cluster: Cluster) -> Cluster:
    """Three servers of this test's own, with an empty store."""
    return form(cluster)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three servers for the tests of one file, which leave them running."""
    for servers in made(tmp_path_factory.mktemp("shared") / "cluster"):
        yield form(servers)


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[str]:
    """HOST:PORT of a real etcd of this test's own, with an empty store."""
    with real_etcd(tmp_path / "etcd") as address:
        yield address
