"""The simulator finds out a release that uses what it brings before the cluster is at its level.

With the gates the same runs hold (test_seeds.py).
"""

from __future__ import annotations

from itertools import chain
from unittest import mock

import pytest

from storage.errors import BadSnapshotError
from storage.state_machine import frozen_view
from tests.simulation.invariants import Invariant
from tests.simulation.releases import MARK, NEXT_LEVEL, NextStore, has_releases
from tests.simulation.runner import run_seeds
from tests.simulation.server import WatchedStore

SEEDS_MAX = 200


def first_violation() -> str:
    """Of the runs with two releases."""
    outcomes = run_seeds(filter(has_releases, range(SEEDS_MAX)))
    return next((outcome.invariant for outcome in outcomes if not outcome.held), "")


def test_a_command_before_its_level_is_found_out() -> None:
    """It does something on servers of the next release alone."""
    at_cluster_level = NextStore.at_cluster_level
    with mock.patch.object(NextStore, "at_cluster_level", lambda self, level: at_cluster_level(self, NEXT_LEVEL)):
        assert first_violation() == Invariant.STATE_MACHINE_SAFETY


@pytest.mark.slow
def test_a_snapshot_before_its_level_is_found_out() -> None:
    """Servers of today's release cannot read it, and it is not what they make of the same state."""
    marked = frozen_view(lambda self: chain([MARK], WatchedStore.snapshot(self)))
    with mock.patch.object(NextStore, "snapshot", marked):
        assert first_violation() in {Invariant.STATE_MACHINE_SAFETY, BadSnapshotError.__name__}
