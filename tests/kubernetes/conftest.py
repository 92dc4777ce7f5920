"""Fixtures of the trial: Quorate's servers, and the control plane on them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.store import Store
from tests.support.cluster import Cluster
from tests.support.fixtures import cluster, pytest_runtest_makereport

__all__ = ["cluster", "pytest_runtest_makereport"]


class Size(NamedTuple):
    """compaction_s: the apiservers' interval.  is_full: wait for a compaction, and lose all disks in the end."""

    pods: int
    secrets_mib: int
    compaction_s: int
    is_full: bool


SIZES = {"full": Size(2_000, 200, 60, is_full=True), "short": Size(100, 40, 300, is_full=False)}


@pytest.fixture
def size() -> Size:
    return SIZES[os.environ.get("QUORATE_KUBERNETES_SIZE", "full")]


@pytest.fixture
def store(cluster: Cluster, tmp_path: Path) -> Store:
    store = Store(cluster, tmp_path)
    store.start()
    return store


@pytest.fixture
def plane(store: Store, size: Size, tmp_path: Path) -> Iterator[ControlPlane]:
    """Not started yet.  Its logs stay in the test's folder."""
    with closing(ControlPlane(tmp_path / "kubernetes", store, size.compaction_s)) as plane:
        yield plane
