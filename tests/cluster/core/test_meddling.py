"""Somebody removes or replaces files of a server, while it runs or after it was killed."""

from __future__ import annotations

import shutil

import pytest

from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def server(cluster: Cluster) -> Server:
    """A cluster of one, with a key."""
    alone = cluster.add()
    alone.start()
    cluster.agree()
    alone.put("early", "1")
    return alone


@pytest.mark.slow
def test_a_server_survives_that_its_logs_and_its_lock_are_removed(cluster: Cluster, server: Server) -> None:
    """Also when nothing is written afterwards: what it had acknowledged is there after a kill, and what came later."""
    files = [server.data_dir / name for name in ("raft.db-wal", "serf.db-wal", "lock")]
    for round_ in range(2):
        for file in files:
            file.unlink()
        if round_:
            server.put("late", "2")
        wait_until("the files are there again", lambda: all(file.exists() for file in files))
        second = Server(cluster.folder, "second", cluster.port(1))
        second.data_dir = server.data_dir
        second.start()
        assert second.wait_exit() == 1
        assert f"in use by another server (pid {server.pid})" in second.log_text()
        server.kill()
        server.start()
        cluster.agree()

        assert server.get("early") == b"1"
        assert server.get("late") == (b"2" if round_ else None)
    server.wait_log(r"raft\.db-wal was removed or replaced while the server used it: .* nothing is lost")


def test_a_log_removed_after_a_kill_is_no_older_state_to_go_on_with(server: Server) -> None:
    """What it held was acknowledged: neither `check` nor the next start take the rest for all there was."""
    server.kill()
    (server.data_dir / "raft.db-wal").unlink()

    checked = run("check", str(server.data_dir))
    assert checked.code == 1
    assert checked.out.startswith("raft.db: it is older than what was last written to it")
    server.start()
    assert server.wait_exit() == 1
    assert "--peer" in server.log_text()


@pytest.mark.slow
def test_a_server_whose_directory_is_moved_ends_and_goes_on_when_it_is_put_back(
    cluster: Cluster, server: Server
) -> None:
    """Within moments, though nobody writes; another directory in its place is left as it is."""
    moved, other = cluster.folder / "moved", cluster.folder / "other"
    server.kill()
    shutil.copytree(server.data_dir, other)
    server.start()
    cluster.agree()
    server.put("late", "2")
    server.data_dir.rename(moved)
    shutil.copytree(other, server.data_dir)

    assert server.wait_exit() == 70
    assert f"{server.data_dir}/raft.db was removed or replaced while the server used it" in server.log_text()
    for file in other.iterdir():
        assert (server.data_dir / file.name).read_bytes() == file.read_bytes(), file.name
    shutil.rmtree(server.data_dir)
    moved.rename(server.data_dir)
    server.start()
    cluster.agree()
    assert (server.get("early"), server.get("late")) == (b"1", b"2")
