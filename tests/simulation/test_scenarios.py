"""A few runs under a platform, with deposed leaders, and with stalls.  `make simulate` runs many."""

import pytest

from tests.simulation.runner import run_seed


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(4), 7, 90])
def test_writes_go_on_while_a_platform_replaces_and_scales(seed: int) -> None:
    """The platform looks only at readiness.  No write is lost, no pause is long, and the votes follow.

    The last two seeds have the profile `wan`.
    """
    outcome = run_seed(seed, scenario="platform")

    assert outcome.held, f"{outcome.invariant}: {outcome.message}; {outcome.replay}"
    assert outcome.counts["configuration: promote"]


def test_a_deposed_leader_confirms_no_read() -> None:
    """Clients ask it for attested reads while its successor takes writes."""
    outcome = run_seed(0, scenario="deposing")

    assert outcome.held, f"{outcome.invariant}: {outcome.message}; {outcome.replay}"
    assert outcome.counts["leader deposed without its knowledge"]
    assert outcome.counts["client: attested read confirmed"]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(4))
def test_a_renewed_lease_outlives_every_kind_of_stall(seed: int) -> None:
    """Disks hang or are full, with and without a change of leader.  Afterwards the lease ends on time."""
    outcome = run_seed(seed, scenario="stalling")

    assert outcome.held, f"{outcome.invariant}: {outcome.message}; {outcome.replay}"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(3))
def test_identical_replicas_found_one_cluster(seed: int) -> None:
    """DNS lags or differs between hosts, and replicas crash.  Later ones join, and all find each other after a move."""
    outcome = run_seed(seed, scenario="replicas")

    assert outcome.held, f"{outcome.invariant}: {outcome.message}; {outcome.replay}"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", [0, 2, 3, 6])
def test_staging_and_production_stay_apart_at_each_others_addresses(seed: int) -> None:
    """They have one key.  Their peers, their targets or their names tell them apart, and both stay healthy."""
    outcome = run_seed(seed, scenario="neighbours")

    assert outcome.held, f"{outcome.invariant}: {outcome.message}; {outcome.replay}"
