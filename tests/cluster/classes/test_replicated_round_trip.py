"""A value comes back as it went in: made-up records, in two versions, under random commands (tests/round_trip)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from quorate import SyncClient
from quorate.testing import Servers
from tests.round_trip.stories import VERSIONS, Story
from tests.support.command import ROOT

pytestmark = pytest.mark.cluster


@pytest.fixture
def address() -> Iterator[str]:
    """A server for one test, because the stories of different tests may have the same seed, and so the same class."""
    with Servers() as servers:
        yield servers.addresses[0]


@pytest.fixture
def client(address: str) -> Iterator[SyncClient]:
    """A client of that server."""
    with SyncClient(address, timeout_s=120) as client:
        yield client


def played_by(program: tuple[str, str], address: str, seeds: range, instance: str) -> dict[int, Any]:
    """Play stories with the code of another release."""
    folder = Path(program[1]).parent
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.round_trip.stories", address, str(seeds[0]), str(seeds[-1]), instance],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (folder, ROOT)))},
    )
    told = json.loads(output)
    assert Path(told["code"]).is_relative_to(folder)
    return {int(seed): result for seed, result in told["seeds"].items()}


@pytest.mark.parametrize(
    "stories", [20, *(pytest.param(100, id=f"long-{n}", marks=pytest.mark.long) for n in range(10))]
)
@pytest.mark.slow
def test_a_command_leaves_what_plain_python_would_or_is_refused(client: SyncClient, seed: int, stories: int) -> None:
    """Each record keeps its own unknown fields, and only a change with a stated doubt may be refused."""
    counts: Counter[str] = Counter()
    for number in range(seed, seed + stories):
        story = Story(client, number, uuid4().hex)
        if failure := story.play():
            pytest.fail(f"{failure.defect}; this program shows it:\n\n{failure.script}", pytrace=False)
        counts += story.counts
    assert counts["accepted"] > 4 * counts["refused"], counts


@pytest.mark.slow
def test_the_stories_find_the_defects_of_0_3_0(level_3: tuple[str, str], address: str) -> None:
    """It changes what a method has left, and gives one record's unknown fields to another."""
    defects = {result["defect"] for result in played_by(level_3, address, range(60), "defects").values()}
    assert defects >= {"the next call does not read what the method left", "the other version reads something else"}


@pytest.mark.parametrize("stories", [6, pytest.param(200, marks=pytest.mark.long)])
@pytest.mark.slow
def test_rows_that_0_3_0_wrote_read_as_before(level_3: tuple[str, str], address, client, seed, stories) -> None:
    """That includes the rows into which it merged the wrong fields."""
    instance, readable = f"before-{stories}", 0
    for number, before in played_by(level_3, address, range(seed, seed + stories), instance).items():
        story = Story(client, number, instance)
        for version in VERSIONS:
            assert story.read(version) == before[version], f"story {number}, {version} version"
            readable += before[version] != "unreadable"
    assert readable > stories
