"""Real servers whose write-ahead log can be synced, while the database itself cannot, and loses what was written."""

from __future__ import annotations

import os

import pytest

from storage.kv.messages.protocol import put
from tests.support.cluster import Cluster
from tests.support.small_disk import CrampedServer, cramped, ways
from tests.support.waiting import wait_until
from transport.errors import QuorateError

pytestmark = [pytest.mark.cluster, pytest.mark.skipif("sync" not in ways(), reason="it takes a C compiler")]


def write_until_refused(server: CrampedServer) -> dict[str, bytes]:
    """Break the syncs of raft.db; returns what the server has acknowledged since."""
    server.put("before", "there")
    server.break_syncs_of("raft.db")
    acknowledged = {"before": b"there"}

    def is_refused() -> bool:
        key, value = f"k{len(acknowledged)}", os.urandom(150_000)
        try:
            with server.client(timeout_s=0.5) as client:
                client.propose(put(key, value))
        except QuorateError:
            return bool(server.status()["storage_error"])
        acknowledged[key] = value
        assert server.data_dir.joinpath("raft.db-wal").stat().st_size < 4 << 20
        return False

    wait_until("writes are refused", is_refused)
    return acknowledged


@pytest.mark.slow
def test_a_failed_checkpoint_is_said_everywhere_and_made_up_for(cluster: Cluster) -> None:
    """The log stops growing, and the server goes on by itself."""
    (server,) = cramped(cluster, 1, "sync")
    acknowledged = write_until_refused(server)

    assert "a checkpoint has failed" in server.status()["storage_error"]
    assert "a checkpoint has failed" in server.refuses(5, "health").out
    server.wait_log("a checkpoint has failed: .*raft.db.*I/O error")
    metrics = server.ask("metrics")
    assert metrics["storage_failing"] == [[[], 1]]
    assert metrics["storage_errors"][0][1] > 0

    server.free()
    server.wait_status("it takes writes", lambda said: not said["storage_error"])
    wait_until("it leads", lambda: server.put("after", "too"))
    server.kill()
    server.start()
    cluster.leader()
    assert {key: server.get(key) for key in acknowledged} == acknowledged


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_a_server_that_ends_after_a_failed_checkpoint_loses_nothing(cluster: Cluster, is_killed: bool) -> None:
    """It refuses to start while the disk fails, and has all that it acknowledged afterwards."""
    (server,) = cramped(cluster, 1, "sync")
    acknowledged = write_until_refused(server)
    if is_killed:
        server.kill()
    else:
        server.stop()
        assert "the checkpoint at closing has failed" in server.log_text()

    server.start()
    assert server.wait_exit() == 1
    assert "I/O error" in server.log_text().splitlines()[-1]

    server.free()
    server.start()
    cluster.leader()
    assert {key: server.get(key) for key in acknowledged} == acknowledged
