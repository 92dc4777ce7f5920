"""Holders and watchers of both APIs live through proclaims, kills, compaction, bulk deletes, restores and recovery.

A lock has at most one valid holder, tokens only rise, and no lease id repeats. Each watcher is told every change once,
and gets an error only when the store begins another epoch. The story is in lifetime/acts.py.
"""

from __future__ import annotations

import pytest

from storage.kv.messages.etcd_protocol import VISITS_MAX
from tests.chaos.lifetime.acts import Size, live
from tests.chaos.lifetime.mutants import MUTANTS, MUTATED, mutated
from tests.chaos.story import rounds_wanted
from tests.support.cluster import Cluster

pytestmark = pytest.mark.chaos

SHORT = Size(rounds=1, restored_servers=1, bulk_keys=1_024)
LONG = Size(rounds=max(2, rounds_wanted()), restored_servers=3, bulk_keys=VISITS_MAX + 1_024)


@pytest.mark.slow
async def test_no_program_is_misled(cluster: Cluster, seed: int) -> None:
    """Each act once. Backups are restored into a single server."""
    await live(cluster, seed, SHORT)


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(600 * LONG.rounds)
async def test_no_program_is_misled_history_after_history(cluster: Cluster, seed: int) -> None:
    """Each round goes on from the restored cluster of the one before, and a bulk delete takes several steps."""
    await live(cluster, seed, LONG)


@pytest.mark.long
@pytest.mark.parametrize("name", MUTANTS)
async def test_the_short_story_fails_without_a_safeguard(cluster: Cluster, seed: int, name: str) -> None:
    """It fails with the promise that the safeguard keeps."""
    cluster.program = MUTATED
    with mutated(name), pytest.raises(ExceptionGroup) as failure:
        await live(cluster, seed, SHORT)
    assert failure.group_contains(AssertionError, match=MUTANTS[name].caught_as), failure.value.exceptions
