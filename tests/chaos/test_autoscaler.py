"""Servers are replaced and scaled under writes, by /ready and signals alone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals

import pytest

from storage.levels import LEVEL
from tests.chaos.autoscaled_group import Group
from tests.chaos.autoscaled_writer import Writer
from tests.support.command import PROGRAM

pytestmark = pytest.mark.chaos


@contextmanager
def three_under_writes(
    folder: Path, *options: str, program: tuple[str, str] = PROGRAM
) -> Iterator[tuple[Group, Writer]]:
    """In the end they still take writes, and have lost none."""
    with ExitStack() as stack:
        group = Group(folder, stack, *options)
        group.program = program
        group.scale(3)
        with Writer(group) as writer:
            writer.serves_again()
            yield group, writer
            writer.serves_again()
        writer.check()


@pytest.mark.slow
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
    with three_under_writes(tmp_path) as (group, _):
        group.replace_all(signal, starts_first=first == "start")


@pytest.mark.long
def test_a_group_grows_and_shrinks(tmp_path: Path) -> None:
    """Four of seven are stopped at once, then two of three. The option for that arrives by a rollout."""
    with three_under_writes(tmp_path) as (group, writer):
        group.options = ("--leave-on-stop",)
        group.replace_all(SIGTERM, starts_first=True)
        for size in (7, 3, 1, 3):
            writer.knows_the_newest()
            group.scale(size)


@pytest.mark.long
def test_an_upgrade_by_replacement(tmp_path: Path, previous: tuple[str, str]) -> None:
    """Servers of 0.2.0 hand over no vote.  The level rises once an operator has said that they will not be back."""
    with three_under_writes(tmp_path, program=previous) as (group, _):
        replaced = list(group.servers)
        replaced[0].wait_status("all three vote", lambda status: len(status["voters"]) == 3)
        group.program = PROGRAM
        group.replace_all(SIGTERM, starts_first=True)
        server = group.servers[0]
        for gone in replaced:
            server.wait_member(gone, "failed")
            assert server.cli("force-leave", gone.name).code == 0
        server.wait_status("the level rises", lambda status: status["level"] == LEVEL)
