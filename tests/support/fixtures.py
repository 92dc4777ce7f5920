"""What tests of real processes share: clusters that end with the test, and their logs in the report of a failure."""

from __future__ import annotations

import fcntl
import os
import sys
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest

from quorate import testing
from tests.support.cluster import Cluster
from tests.support.launcher import launching
from tests.support.releases import LEVEL_3, PREVIOUS, RELEASE, UNSERVED, program_of

MakeCluster = Callable[..., Cluster]

_alive: list[Cluster] = []


@pytest.fixture(scope="module", autouse=True)
def quick_starts() -> Iterator[None]:
    """Servers and commands start by launchers, unless QUORATE_COLD_STARTS is set."""
    with launching(sys.platform == "linux" and not os.environ.get("QUORATE_COLD_STARTS")):
        yield


def made(folder: Path, key: Path | None = None) -> Iterator[Cluster]:
    """A cluster without servers yet, ended afterwards."""
    cluster = Cluster(folder, key=key)
    _alive.append(cluster)
    try:
        yield cluster
        cluster.check_no_alarm()
    finally:
        cluster.close()
        _alive.remove(cluster)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of this test's own, without servers yet."""
    yield from made(tmp_path / "cluster")


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three servers for tests that leave them as they were: all three running, nothing cut, the leader as it is.

    They end with the test file, because idle servers would take processor time from all later tests.
    """
    for cluster in made(tmp_path_factory.mktemp("shared") / "cluster"):
        yield cluster.form(3)


@pytest.fixture(scope="module")
def quorate_servers(request: pytest.FixtureRequest) -> Iterator[testing.Servers]:
    """The public fixture of this name, except that its servers stop with the test file.

    The servers run on a thread of this process. If they outlived the file, they would keep their descriptors, and
    would run into the stand-ins that a later simulation puts in place of the product's classes.
    """
    yield from testing.quorate_servers.__wrapped__(request)


@pytest.fixture(scope="session")
def old(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The command line of the first release."""
    return _program(tmp_path_factory, RELEASE)


@pytest.fixture(scope="session")
def level_3(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The command line of 0.3.0, the last release below level 4."""
    return _program(tmp_path_factory, LEVEL_3)


@pytest.fixture(scope="session")
def level_9(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The command line of 0.10.0, the last release below level 10."""
    return _program(tmp_path_factory, "0.10.0")


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The command line of the release before this one."""
    return _program(tmp_path_factory, PREVIOUS)


@pytest.fixture(params=[*(pytest.param(one, marks=pytest.mark.long) for one in UNSERVED[:-1]), UNSERVED[-1]])
def earlier(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The command line of each release whose highest level is no longer served."""
    return _program(tmp_path_factory, request.param)


def _program(tmp_path_factory: pytest.TempPathFactory, release: str) -> tuple[str, str]:
    """The processes that run the tests share one copy of a release; the first to need it unpacks it."""
    folder = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        folder = folder.parent
    with (folder / "release.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return program_of(folder / release, release)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show the servers' logs with a failure."""
    report = yield
    if report.failed:
        for cluster in _alive:
            report.sections.extend(cluster.tails())
    return report
