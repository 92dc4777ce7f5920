"""The simulator sees what it is there for: guards that are switched off are found out.

`make mutate` tries every one, and CI a slice.
"""

from __future__ import annotations

from unittest.mock import patch

import pytest

from actors.raft.apply.applier import Applier
from tests.simulation.mutate import caught
from tests.simulation.mutations import ALL, SLICE
from tests.simulation.mutations.table import Mutation, Patch
from tests.unit.project.sources import ROOT

SEEDS_MAX = 60


@pytest.mark.slow
@pytest.mark.parametrize("name", ["acknowledgement_rewinds", "entry_of_any_size_is_taken"])
def test_mutation_is_caught(name: str) -> None:
    """The product without this guard does not hold."""
    (mutation,) = (one for one in ALL if one.name == name)

    assert caught(mutation, SEEDS_MAX, jobs=1)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("story", ["", "actors/raft/core/test_guard_clients.py"])
def test_mutation_that_no_longer_fits_is_not_caught(story: str) -> None:
    """It breaks every run and every story, and shows nothing of what it was to switch off."""
    assert not caught(Mutation(20, "takes_too_little", "", _takes_too_little, story=story), SEEDS_MAX, jobs=1)


def test_every_row_of_the_engines_defects_has_a_mutation() -> None:
    """But row 23, which is about the simulator itself."""
    assert {one.row for one in ALL} == set(range(1, 23))


def test_every_mutation_names_code_and_a_story_that_exist() -> None:
    """A renaming shows here, and not only in the next `make mutate`."""
    for one in ALL:
        file, _, test = one.story.partition("::")
        with one.apply():
            assert not file or f"def {test.partition('[')[0]}" in (ROOT / "tests/unit" / file).read_text(), one.name


def test_the_slice_has_every_module_and_scenario() -> None:
    """A new kind of mutation gets into CI."""
    chosen = [one for one in ALL if one.name in SLICE]

    assert len(chosen) == len(SLICE)
    assert {one.apply.__module__ for one in chosen} == {one.apply.__module__ for one in ALL}
    assert {one.scenario for one in chosen} == {one.scenario for one in ALL}


def test_mutation_names_are_unique() -> None:
    """A name stands for one mutation."""
    assert len({one.name for one in ALL}) == len(ALL)


def _takes_too_little() -> Patch:
    return patch.object(Applier, "read_at", lambda self, index: None)
