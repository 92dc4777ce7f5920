"""Real servers with the tag `zone`."""

from __future__ import annotations

import pytest

from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_a_vote_follows_a_new_tag_and_the_cluster_survives_a_zone(cluster: Cluster) -> None:
    """Until then `health` names the zone that the quorum needs."""
    for zone in "aab":
        cluster.add("--max-voters", "3", "--tag", f"zone={zone}").start()
    first, second, third = cluster.servers
    first.wait_status("three vote", lambda said: len(said["voters"]) == 3)
    spare = cluster.add("--max-voters", "3", "--tag", "zone=a")
    spare.start()
    spare.wait_status("it has joined", lambda said: said["standbys"] == [spare.name])
    warning = "would not survive the loss of zone 'a', which has 2 of the 3 votes"
    third.wait_report(warning)

    spare.cli("tags", "set", "zone=c")
    third.wait_status("the vote has moved", lambda said: len(said["voters"]) == 3 and spare.name in said["voters"])
    wait_until("health is content", lambda: not third.ask("health")["warnings"])
    cluster.same_state()

    first.kill()
    second.kill()
    wait_until("writes go on", lambda: third.put("k", "v"))
