"""Real servers whose syncs hang: the loop goes on, the lead moves, and nothing acknowledged is lost."""

from __future__ import annotations

import errno
import signal
from pathlib import Path

import pytest

from bench.harness.slow_disk import NoSlowDiskError, SlowDisk, build
from storage.kv.messages.protocol import put
from tests.support.cluster import Cluster
from tests.support.load import Load
from tests.support.server import Server
from tests.support.verdict import check
from tests.support.waiting import wait_until
from tests.support.witness import Witness
from transport.errors import QuorateError

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What slows a disk."""
    try:
        return build(tmp_path_factory.mktemp("slow-disk"))
    except NoSlowDiskError as error:
        pytest.skip(str(error))


def on_slow_disks(cluster: Cluster, count: int, program: Path) -> dict[Server, SlowDisk]:
    """Servers whose syncs take 2 ms, once they agree."""
    disks = {}
    for _ in range(count):
        server = cluster.add()
        disk = disks[server] = SlowDisk(program, server.data_dir.with_suffix(".disk"))
        disk.delay(0.002)
        server.program = (*disk.prefix, *server.program)
        server.start()
    cluster.agree()
    return disks


def hang_in_a_write(server: Server, disk: SlowDisk) -> None:
    """The write is neither acknowledged nor seen, and the server answers reads meanwhile."""
    key = f"open-{server.put('kept', '1')}"
    disk.stall()

    def hangs() -> bool:
        with server.client(0.2) as client, pytest.raises(QuorateError):
            client.propose(put(key, b"1"))
        status = server.status()
        return disk.is_waited_for() and status["last_index"] > status["durable_index"]

    wait_until("a write hangs", hangs)
    assert (server.get("kept"), server.get(key)) == (b"1", None)


@pytest.mark.slow
@pytest.mark.alone
def test_a_leader_whose_disk_is_stuck_hands_over_and_says_so(cluster: Cluster, program: Path) -> None:
    """The others serve, and it catches up when its disk goes on."""
    disks = on_slow_disks(cluster, 3, program)
    with Witness(cluster.servers) as witness, Load([server.address for server in disks], seed=1) as load:
        load.more(50)
        stuck = cluster.leader()
        disks[stuck].stall()
        cluster.leader(among=[server for server in disks if server is not stuck])
        load.serves_again()

        stuck.wait_status("its disk is stuck", lambda said: said["disk_stuck_s"] > 0)
        assert "a write to raft.db has been stuck for" in stuck.refuses(5, "health").out
        stuck.wait_log("a write to .* has not finished after")

        disks[stuck].resume()
        stuck.wait_status("its disk goes on", lambda said: not said["disk_stuck_s"])
        check(cluster, load, witness)


@pytest.mark.slow
@pytest.mark.alone
def test_a_follower_whose_disk_hangs_loses_its_vote_and_regains_it(cluster: Cluster, program: Path) -> None:
    """The leader says so in its log, `health` and `raft peers`."""
    disks = on_slow_disks(cluster, 1, program)
    (hung,) = disks
    on_slow_disks(cluster, 3, program)
    leader = cluster.servers[1]
    leader.wait_status("all vote", lambda said: len(said["voters"]) == 4)

    def leads() -> bool:
        hung.cli("raft", "transfer", leader.name)
        return cluster.leader() is leader

    def reports_of_one_term() -> tuple[str, str] | None:
        """Nothing after an election, as on a busy machine: a server that cannot store the new term is just silent."""
        wait_until("it leads", leads)
        cluster.agree()
        before = leader.status()
        disks[hung].stall()
        wait_until("a put is acknowledged", lambda: leader.put("after", "2"))
        leader.wait_status("it stands by", lambda said: hung.name in said["standbys"])
        reports = leader.cli("health").out, leader.cli("raft", "peers").out
        after = leader.status()
        disks[hung].resume()
        leader.wait_status("it votes again", lambda said: len(said["voters"]) == 4)
        if (before["role"], after["role"], before["term"]) != ("leader", "leader", after["term"]):
            return None
        assert after["standbys"] == [hung.name]
        return reports

    health, peers = wait_until("one leader sees it all", reports_of_one_term, timeout_s=10)
    assert f"{hung.name} counts as failed" in health
    assert "failed: it answers, but does not store entries" in peers
    leader.wait_log(f"{hung.name} counts as failed")


@pytest.mark.slow
def test_a_commit_in_the_thread_meets_an_error_a_crash_a_stop_and_a_kill(cluster: Cluster, program: Path) -> None:
    """After each, the server has what it acknowledged and takes writes again."""
    ((server, disk),) = on_slow_disks(cluster, 1, program).items()

    def goes_on() -> None:
        wait_until("it takes writes", lambda: server.put("later", "2"))
        assert server.get("kept") == b"1"

    hang_in_a_write(server, disk)
    disk.resume(errno.ENOSPC)
    server.wait_status("its disk is full", lambda said: "the disk is full" in said["storage_error"])
    disk.resume()
    goes_on()

    hang_in_a_write(server, disk)
    server.crash("persistence")
    disk.resume()
    goes_on()

    hang_in_a_write(server, disk)
    server.signal(signal.SIGTERM)
    wait_until("only the disk's actor is left", lambda: server.look() is None)
    disk.resume()
    assert server.wait_exit() == 0
    server.start()
    goes_on()

    hang_in_a_write(server, disk)
    server.kill()
    disk.resume()
    server.start()
    goes_on()


@pytest.mark.long
def test_a_sync_that_ends_with_an_io_error_is_not_acknowledged(cluster: Cluster, program: Path) -> None:
    """The server gives up while the disk fails, and has all that it acknowledged when it is started again."""
    ((server, disk),) = on_slow_disks(cluster, 1, program).items()
    hang_in_a_write(server, disk)
    disk.resume(errno.EIO)
    assert server.wait_exit() == 70
    assert "I/O error" in server.log_text()

    disk.resume()
    server.start()
    assert wait_until("it answers", lambda: server.get("kept")) == b"1"
