"""Servers are replaced and scaled under writes, by /ready and signals alone.  `make platform` does it for long."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals

import pytest

from tests.autoscaler.group import Group
from tests.autoscaler.writer import Writer

pytestmark = pytest.mark.chaos


@contextmanager
def three_under_writes(folder: Path, *options: str) -> Iterator[Group]:
    """In the end they still take writes, and have lost none."""
    with ExitStack() as stack:
        group = Group(folder, stack, *options)
        group.scale(3)
        with Writer(group) as writer:
            writer.serves_again()
            yield group
            writer.serves_again()
        writer.check()


@pytest.mark.parametrize(
    ("first", "signal"),
    [
        ("start", SIGKILL),
        pytest.param("start", SIGTERM, marks=pytest.mark.long),
        pytest.param("stop", SIGKILL, marks=pytest.mark.long),
        pytest.param("stop", SIGTERM, marks=pytest.mark.long),
    ],
)
def test_all_servers_are_replaced(tmp_path: Path, first: str, signal: Signals) -> None:
    """The client follows, although none of the servers that it was given is left."""
    with three_under_writes(tmp_path) as group:
        group.replace_all(signal, starts_first=first == "start")


@pytest.mark.long
def test_a_group_grows_and_shrinks(tmp_path: Path) -> None:
    """Four of seven are stopped at once, then two of three."""
    with three_under_writes(tmp_path, "--leave-on-stop") as group:
        for size in (7, 3, 1, 3):
            group.scale(size)
