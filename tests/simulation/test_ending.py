"""All servers stop, at many timings: the last quorum makes a backup behind which nothing is committed."""

from contextlib import suppress

import pytest

from actors.reconciler.stop_plan import Roll
from tests.simulation.ending import EndingRun
from tests.simulation.invariants import Violation


@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        pytest.param(range(2, 70), marks=pytest.mark.slow),
        *(pytest.param(range(first, first + 106), marks=pytest.mark.long) for first in range(70, 600, 106)),
    ],
    ids=str,
)
def test_the_last_quorum_saves_every_write(seeds: range) -> None:
    """The replacement before it seals nothing."""
    for seed in seeds:
        print("seed", seed)
        EndingRun(seed).run()


@pytest.mark.slow
def test_a_server_that_counts_on_stopping_voters_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """So the runs can fail."""
    monkeypatch.setattr(Roll, "staying", property(lambda roll: set(roll.stops)))
    passed = 0
    for seed in range(4):
        with suppress(Violation):
            EndingRun(seed).run()
            passed += 1
    assert not passed
