"""Snapshots on request, and the disk of a store that has shrunk."""

import pytest

from quorate import SyncClient
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_a_snapshot_at_a_follower_covers_what_the_leader_has_acknowledged(cluster):
    """Without a leader there is still a snapshot, and the answer says what it may lack."""
    leader = cluster.form(3).leader()
    follower, other = cluster.followers()
    with SyncClient(leader.address, timeout_s=DEADLINE_S) as writer, follower.client() as operator:

        def is_confirmed():
            writer.kv.put("k", "v")
            acknowledged = writer.call("status")["applied_index"]
            made = operator.call("raft.snapshot")
            assert made["index"] >= acknowledged or "no leader" in made["reason"]
            return not made["reason"]

        for _ in range(10):
            wait_until("a snapshot", is_confirmed)
    other.kill()
    leader.kill()
    assert "may be missing later writes" in follower.cli("raft", "snapshot").out


@pytest.mark.long
@pytest.mark.timeout(600)
def test_an_emptied_store_gives_its_disk_back_while_idle(cluster):
    """On every server, and without a command."""
    with SyncClient(cluster.form(3).leader().address, timeout_s=DEADLINE_S) as client:
        for number in range(200):
            client.kv.put(str(number), bytes(500_000))
        for number in range(200):
            client.kv.delete(str(number))

    def sizes_mib():
        return [sum(file.stat().st_size for file in one.data_dir.glob("raft.db*")) >> 20 for one in cluster.servers]

    before = sizes_mib()
    assert min(before) > 60
    wait_until("the files have shrunk", lambda: max(sizes_mib()) <= 32, 300)
    print(f"from {before} to {sizes_mib()} MiB")
