"""A cluster's name, with real servers: beside release 0.4.0, in data directories, and at the backup target."""

import shutil

import pytest

from tests.support.command import PROGRAM

pytestmark = pytest.mark.cluster


def start_as(server, cluster_name):
    """Start or restart a server with this code.  Of several --cluster-name the last one counts."""
    if server.is_running:
        assert server.stop() == 0
    server.program, server.options = PROGRAM, (*server.options, "--cluster-name", cluster_name)
    server.start()


@pytest.mark.slow
def test_a_target_passes_only_to_its_own_name_or_a_rename(cluster, tmp_path):
    """The ownership lease is free, so only the name keeps the other cluster out.  The new name is stored."""
    (tmp_path / "target").mkdir()
    options = "--backup-to", str(tmp_path / "target")
    server = cluster.add(*options)
    start_as(server, "production")
    cluster.agree()
    server.put("price", "100")
    assert server.stop() == 0
    shutil.rmtree(server.data_dir)

    start_as(server, "shop")
    server.wait_log("belong to the cluster named production, but this cluster is named shop")
    start_as(server, "production:shop")
    server.wait_log("restored 1 key")
    assert server.get("price") == b"100"
    assert b'"cluster_name":"shop"' in (tmp_path / "target" / "quorate.mark").read_bytes()

    start_as(server, "production")
    assert server.wait_exit() == 2
    server.options = options
    server.start()
    server.wait_status("it has the stored name", lambda status: status["cluster_name"] == "shop")
