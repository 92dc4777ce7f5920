"""The simulator sees a server that keeps silent to those who wait: each way to lose a word is found out."""

from __future__ import annotations

from unittest import mock

import pytest

from actors.edge.gateway.data.watches import Watches
from tests.simulation.invariants import Invariant
from tests.simulation.runner import run_seeds

RUNS = 25


@pytest.mark.parametrize("part", ["_repeat_lost", "_check_for_losses"])
def test_a_broken_part_is_found_out(part: str) -> None:
    """An answer that is lost is not asked for again; or nobody looks whether one is."""
    with mock.patch.object(Watches, part):
        found = next((outcome for outcome in run_seeds(range(RUNS)) if not outcome.held), None)

    assert found is not None
    assert found.invariant == Invariant.TOLD, found.message
