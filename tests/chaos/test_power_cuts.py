"""Every server killed at once, or a majority: what was acknowledged is on the disks."""

from __future__ import annotations

import pytest

from storage.kv.messages.protocol import delete
from tests.chaos.story import chaos
from tests.support.cluster import Cluster
from transport.errors import QuorateError

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]


@pytest.mark.long
@pytest.mark.basic_fault
def test_all_servers_are_killed_at_once(cluster: Cluster, seed: int) -> None:
    """SIGKILL of all three within a moment, and the same command lines again: one cluster, nothing lost."""
    with chaos(cluster, seed) as story:
        for _ in story.rounds():
            for server in story.rng.sample(cluster.servers, 3):
                server.kill()
            for server in story.rng.sample(cluster.servers, 3):
                server.start()
            story.recovered("all servers killed at once")
            cluster.agree()


@pytest.mark.slow
def test_a_majority_is_killed(cluster: Cluster, seed: int) -> None:
    """Two of three die: the third serves nobody alone, and with one of them back the cluster does."""
    with chaos(cluster, seed) as story:
        for _ in story.rounds():
            first, second, alone = story.rng.sample(cluster.servers, 3)
            first.kill()
            second.kill()
            alone.wait_status("it steps down", lambda said: not said["quorum"] and said["role"] != "leader")
            with alone.client(1.0) as client, pytest.raises(QuorateError):
                client.propose(delete("nothing"))
            first.start()
            story.recovered("majority killed", "one of two started again")
            second.start()
            cluster.agree()
