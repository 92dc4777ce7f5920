"""--auto-recover in the middle of an upgrade: the replicas of the release before are killed, and others survive."""

import re

import pytest

from tests.support.command import PROGRAM
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def kill_the_old_half(cluster, previous, folder, old_survivors):
    """Returns the killed replicas, the survivors, and the id of their cluster."""
    folder.mkdir()
    options = "--bootstrap-expect=3", "--auto-recover", f"--backup-to={folder}"
    servers = [cluster.add() for _ in range(8)]  # The last two are replacements, which a test may start.
    blue, green = servers[:3], servers[3:6]
    for server in servers:
        server.program = previous if server in servers[: 3 + old_survivors] else PROGRAM
        server.options = (*(f"--peer={one.address}" for one in (blue if server in blue else servers)), *options)
    for colour in (blue, green):
        for server in colour:
            server.start()
        wait_until("they are ready", lambda colour=colour: all(server.is_ready() for server in colour))
    wait_until("five vote", lambda: sum(peer["voter"] for peer in blue[0].ask("raft.peers")) == 5)
    blue[0].put("A7", "ann")
    wait_until("the survivors have the write", lambda: all(one.get_stale("A7").answer == b"ann" for one in green))
    cluster_id = blue[0].status()["cluster_id"]
    for server in blue:
        server.kill()
    return blue, green, cluster_id


def test_new_survivors_serve_every_write_and_the_old_half_does_not_serve_again(cluster, previous, tmp_path):
    blue, green, old_id = kill_the_old_half(cluster, previous, tmp_path / "backups", 0)
    for server in cluster.servers[6:]:
        server.start()

    def has_successor():
        ids = {(server.look() or {}).get("cluster_id") for server in green}
        return len(ids) == 1 and ids.isdisjoint({old_id, "", None}) and all(server.is_ready() for server in green)

    wait_until("a successor serves", has_successor, 400)
    assert green[0].get("A7") == b"ann"

    for server in blue:
        server.start()
    wait_until("the old half notices", lambda: any("has replaced this cluster" in one.log_text() for one in blue))
    # The old server may have joined the successor by now, and then passes the write on.
    if blue[0].cli("kv", "put", "A7", "bob", "--timeout", "2").code == 0:
        assert green[0].get("A7") == b"bob"


def test_new_survivors_keep_their_data_beside_an_old_one_and_name_the_way_out(cluster, previous, tmp_path):
    """Nothing shows that the voters are lost. A survivor of 0.7.0 would give them up, unless another one objects."""
    _, green, _ = kill_the_old_half(cluster, previous, tmp_path / "backups", 1)

    advice = wait_until(
        "health names a command",
        lambda: re.search(r"or cut off.*(recover --address [\d.:]+)", green[1].cli("health").out),
        400,
    )
    wait_until("the old survivor waits too", lambda: "or cut off" in green[0].cli("health").out)

    assert not [folder for server in green for folder in server.data_dir.glob("before-recovery-*")]
    (chosen,) = (server for server in green if advice[1].endswith(server.address))
    assert chosen.cli("recover", "--yes").code == 0
    wait_until("it serves", chosen.is_ready)
    assert chosen.get("A7") == b"ann"
