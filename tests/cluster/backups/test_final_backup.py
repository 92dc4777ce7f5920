"""Real servers with --backup-to stop in order under writes: the final backup has them all, and the seal is lifted."""

import itertools
import shutil
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from storage.kv.messages.protocol import get as get_key
from storage.kv.messages.protocol import put
from tests.cluster.harness import equals, get
from tests.support import hanging_target
from tests.support.bad_memory import BAD_MEMORY, FRAGILE
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server, start_ready
from tests.support.waiting import pass_time, wait_until
from transport.errors import QuorateError

pytestmark = pytest.mark.cluster

LEAVE = "--leave-on-stop"
PATIENT = ("--stop-timeout", "30")
"""Enough on a busy machine."""


def target_of(cluster: Cluster) -> Path:
    """The folder of the backups."""
    (cluster.folder / "backups").mkdir(exist_ok=True)
    return cluster.folder / "backups"


def form(cluster: Cluster, count: int, *options: str) -> list[Server]:
    """A ready cluster of level 4 or more, whose schedule makes no backup after the first."""
    servers = [cluster.add("--backup-to", str(target_of(cluster)), *PATIENT, *options) for _ in range(count)]
    start_ready(*servers)
    servers[0].wait_status("level 4", lambda status: status["level"] >= 4)
    return servers


def successor(cluster: Cluster) -> Server:
    """A new cluster of one empty server with the same target, which is ready."""
    server = cluster.add()
    server.options = ("--backup-to", str(target_of(cluster)), *PATIENT)
    start_ready(server)
    return server


def latest(cluster: Cluster) -> str:
    """The name of the latest backup; "" before the first."""
    return max((path.name for path in target_of(cluster).glob("*.backup")), default="")


def stop_together(*servers: Server) -> list[int]:
    """Signal all, and return their exit codes."""
    for server in servers:
        server.signal(signal.SIGTERM)
    return [server.wait_exit() for server in servers]


@contextmanager
def writes(servers: list[Server]) -> Iterator[list[str]]:
    """Write through each server all the time; gives the keys that were acknowledged."""
    keys: list[str] = []
    over = threading.Event()

    def write(server: Server) -> None:
        numbers = itertools.count()
        while server.is_running and not over.wait(0.01):
            with suppress(QuorateError), server.client(1.0) as client:
                while not over.is_set():
                    client.propose(put(key := f"{server}/{next(numbers)}", b"x"))
                    keys.append(key)

    threads = [threading.Thread(target=write, args=(server,)) for server in servers]
    for thread in threads:
        thread.start()
    try:
        wait_until("writes are acknowledged", lambda: len(keys) > 20)
        yield keys
    finally:
        over.set()
        for thread in threads:
            thread.join()


@contextmanager
def hanging(cluster: Cluster) -> Iterator[None]:
    """The servers, which have to run `hanging_target.PROGRAM`, cannot write to their target."""
    wait_until("the log has begun", (target_of(cluster) / "log").is_dir)
    with hanging_target.hanging(target_of(cluster)):
        yield


LONG = pytest.mark.long


@pytest.mark.parametrize(
    ("count", "options", "apart_s"),
    [
        pytest.param(3, (), 0.0, marks=pytest.mark.slow),
        pytest.param(3, (LEAVE,), None, marks=pytest.mark.slow),
        pytest.param(1, (), 0.0, marks=LONG),
        pytest.param(3, (), None, marks=LONG),
        pytest.param(3, (), 0.02, marks=LONG),
        pytest.param(3, (LEAVE,), 0.0, marks=LONG),
        pytest.param(3, (LEAVE,), 0.3, marks=LONG),
        pytest.param(5, (LEAVE,), 0.15, marks=LONG),
        pytest.param(5, ("--max-voters", "3"), 0.0, marks=LONG),
        pytest.param(5, ("--max-voters", "3"), None, marks=LONG),
    ],
    ids=str,
)
def test_the_final_backup_has_every_acknowledged_write(
    cluster: Cluster, count: int, options: tuple[str, ...], apart_s: float | None
) -> None:
    """The signals come so far apart, or with None each after the server before has ended."""
    servers = form(cluster, count, *options)
    with writes(servers) as keys:
        for server in servers:
            server.signal(signal.SIGTERM)
            if apart_s is None:
                server.wait_exit()
            else:
                pass_time(apart_s)
        assert [server.wait_exit() for server in servers] == [0] * count

    assert latest(cluster).endswith("-final.backup")
    assert set(keys) <= successor(cluster).state().keys()


@pytest.mark.slow
def test_a_restart_that_ends_the_quorum_seals_the_cluster_until_it_is_back(cluster: Cluster) -> None:
    """The first stop leaves a quorum.  After the second, the server that is left takes no write and no new member."""
    first, second, third = form(cluster, 3)
    assert first.stop() == 0
    third.put("before", "1")
    assert second.stop() == 0
    assert latest(cluster).endswith("-final.backup")
    assert get(third, "/ready")[0] == 503
    third.has_no_leader_for("sealed", lambda client: client.propose(put("during", b"1")))
    new = cluster.add(join=third)
    new.start()
    new.wait_log("its cluster is sealed")

    start_ready(second)
    third.put("after", "1")
    new.wait_ready()
    wait_until("the latest backup is not final", lambda: "final" not in latest(cluster))
    assert third.state().keys() == {"before", "after"}


@LONG
def test_the_last_server_makes_a_final_backup_when_it_is_told_to_leave(cluster: Cluster) -> None:
    """It gets no signal."""
    (last,) = form(cluster, 1)
    last.ask("leave")
    assert last.wait_exit() == 0
    assert latest(cluster).endswith("-final.backup")


@pytest.mark.parametrize("is_recovered", [pytest.param(False, marks=pytest.mark.slow), pytest.param(True, marks=LONG)])
def test_old_disks_serve_nobody_once_another_cluster_has_had_the_target(cluster: Cluster, is_recovered: bool) -> None:
    """That holds after the other has released the target, too.  Without --backup-to they are a cluster of their own."""
    (old,) = form(cluster, 1)
    old.put("seat", "free")
    assert old.stop() == 0
    new = successor(cluster)
    new.put("seat", "ann")
    assert new.stop() == 0
    final = latest(cluster)
    assert final.endswith("-final.backup")

    if is_recovered:
        assert run("recover", "--data-dir", str(old.data_dir), "--yes").code == 0
    old.start()
    old.wait_log("stays sealed.*belongs to cluster")
    assert not old.ask("health")["ready"]
    old.has_no_leader_for("sealed", lambda client: client.propose(put("seat", b"bob")))
    old.has_no_leader_for("sealed", lambda client: client.read(get_key("seat")))
    stale = old.get_stale("seat")
    assert (stale.answer, stale.age_s) == (b"free", None)
    assert old.cli("backup", str(cluster.folder / "rescued.backup"), "--consistency", "stale").code == 0
    old.stop()
    assert latest(cluster) == final

    old.options = ()
    start_ready(old)
    old.put("seat", "bob")


@LONG
def test_no_server_confirms_a_read_while_the_target_cannot_say_who_has_served_since(cluster: Cluster) -> None:
    """Nor does a follower.  All do once the target is back."""
    servers = form(cluster, 2)
    servers[0].put("seat", "free")
    assert stop_together(*servers) == [0, 0]
    away = target_of(cluster).rename(cluster.folder / "away")
    for server in servers:
        server.start()
    wait_until("the leader has tried the target", lambda: any("stays sealed" in one.log_text() for one in servers))
    for server in servers:
        server.has_no_leader_for("sealed", lambda client: client.read(get_key("seat")))
    away.rename(cluster.folder / "backups")
    wait_until("all are ready", lambda: all(server.ask("health")["ready"] for server in servers))
    assert [server.get("seat") for server in servers] == [b"free"] * 2


@LONG
def test_a_survivor_of_a_sealed_cluster_takes_the_lease_before_any_write(cluster: Cluster) -> None:
    """Else founders would say of the final backup that no write is lost."""
    servers = form(cluster, 2)
    survivor = cluster.leader()
    assert stop_together(*servers) == [0, 0]
    assert run("recover", "--data-dir", str(survivor.data_dir), "--yes").code == 0
    away = target_of(cluster).rename(cluster.folder / "away")
    survivor.start()
    survivor.wait_log("stays sealed.*no folder")
    away.rename(cluster.folder / "backups")
    survivor.wait_ready()
    survivor.put("seat", "ann")
    wait_until("the latest backup is not final", lambda: "final" not in latest(cluster))


@LONG
def test_a_backup_of_a_copy_in_doubt_is_stored_but_is_not_final(cluster: Cluster) -> None:
    """Founders will not restore it, so the exit code says that the disks are needed."""
    cluster.may_differ = True
    options = "--backup-to", str(target_of(cluster)), "--stop-timeout", "6"
    bad, good = cluster.add(*options), cluster.add(*options)
    bad.program = BAD_MEMORY
    start_ready(bad, good)
    for server in bad, good:
        server.wait_status("it is compared", lambda said: said["compared_index"] and not said["starting"])
    bad.put("k", FRAGILE)
    for server in bad, good:
        server.wait_status("its copy is in doubt", lambda said: bool(said["doubt"]))

    assert stop_together(bad, good) == [74, 74]
    assert "without a final backup" in good.log_text()
    assert [path.name for path in target_of(cluster).glob("*-doubt.backup")] == [latest(cluster)]
    assert "final" not in latest(cluster)
    new = cluster.add()
    new.options = options
    new.start()
    new.wait_log("a copy of the store that is in doubt")


@LONG
def test_a_hanging_target_ends_the_stop_in_time_with_exit_code_74(cluster: Cluster) -> None:
    """The disks still have everything."""
    cluster.program = hanging_target.PROGRAM
    servers = form(cluster, 3, "--stop-timeout", "5")
    with hanging(cluster):
        servers[0].put("kept", "1")
        assert stop_together(*servers) == [74] * 3
    assert all("without a final backup" in server.log_text() for server in servers)
    assert "final" not in latest(cluster)

    start_ready(*servers)
    servers[0].put("more", "1")
    assert servers[0].get("kept") == b"1"


@LONG
def test_the_next_leader_makes_the_final_backup_of_one_that_has_died(cluster: Cluster) -> None:
    """The first one is killed while it waits for the target."""
    cluster.program = hanging_target.PROGRAM
    servers = form(cluster, 3)
    leader, followers = cluster.leader(), cluster.followers()
    with writes(servers) as keys:
        with hanging(cluster):
            for server in followers:
                server.signal(signal.SIGTERM)
            leader.wait_log("about to lose its quorum, so it is now sealed")
            leader.kill()
        assert [server.wait_exit() for server in followers] == [0, 0]

    assert set(keys) <= successor(cluster).state().keys()


@LONG
@pytest.mark.parametrize("at_once", [1, 3])
def test_a_replacement_seals_nothing(cluster: Cluster, at_once: int) -> None:
    """New servers come first, one by one or all together."""
    old = form(cluster, 3, LEAVE)
    for at in range(0, 3, at_once):
        start_ready(*(cluster.add(*old[0].options, join=old[at]) for _ in range(at_once)))
        assert stop_together(*old[at : at + at_once]) == [0] * at_once

    cluster.running[0].put("kept", "1")
    assert not any("so it is now sealed" in server.log_text() for server in cluster.servers)


@LONG
def test_empty_replicas_wait_for_the_last_old_server_and_found_the_next_cluster(cluster: Cluster) -> None:
    """Had it let them in, they would wait for a quorum for ever."""
    servers = equals(cluster, 3)
    for server in servers:
        server.options += ("--backup-to", str(target_of(cluster)), *PATIENT)
    start_ready(*servers)
    servers[0].put("kept", "1")
    for group in (servers[:2], servers[2:]):
        assert {*stop_together(*group)} == {0}
        for server in group:
            shutil.rmtree(server.data_dir)
            server.start()
        servers[0].wait_log("its cluster is sealed")

    wait_until("all are ready", lambda: all(server.ask("health")["ready"] for server in servers))
    servers[0].put("more", "1")
    assert servers[0].get("kept") == b"1"


@LONG
def test_a_replica_that_has_joined_just_before_the_end_takes_the_cluster_over(cluster: Cluster) -> None:
    """It is not ready yet, and Raft may not know it."""
    old = form(cluster, 3, LEAVE)
    old[0].put("kept", "1")
    new = cluster.add(*old[0].options, join=old[2])
    new.start()
    new.wait_log("met s2")
    assert stop_together(*old) == [0] * 3

    new.put("more", "1")
    assert new.get("kept") == b"1"


def has_on_disk(server: Server, value: bytes) -> bool:
    """Whether any file in its data directory has these bytes."""
    return any(value in path.read_bytes() for path in server.data_dir.rglob("*") if path.is_file())


@LONG
def test_erase_on_stop_deletes_a_copy_that_is_safe_elsewhere(cluster: Cluster) -> None:
    """One server leaves, and joins again under its name.  Then all stop."""
    run("keys", "generate", key := str(cluster.folder / "backup.key"))
    servers = form(cluster, 3, LEAVE, "--erase-on-stop", "--backup-key", key)
    with servers[2].client() as client:
        client.propose(put("guest", b"ann@example.org"))
    wait_until("all have stored it", lambda: all(has_on_disk(server, b"ann@") for server in servers))

    assert servers[2].stop() == 0
    assert not has_on_disk(servers[2], b"ann@")
    start_ready(servers[2])
    assert stop_together(*servers) == [0, 0, 0]

    assert not any(has_on_disk(server, b"ann@") for server in servers)
    start_ready(*servers)
    assert "guest" in servers[0].state()
    assert stop_together(*servers) == [0, 0, 0]
    assert not any(has_on_disk(server, b"ann@") for server in servers)


@LONG
def test_erase_on_stop_keeps_the_data_without_a_final_backup(cluster: Cluster) -> None:
    cluster.program = hanging_target.PROGRAM
    (server,) = form(cluster, 1, LEAVE, "--erase-on-stop", "--stop-timeout", "3")
    with hanging(cluster):
        with server.client() as client:
            client.propose(put("guest", b"ann@example.org"))
        assert server.stop() == 74

    start_ready(server)
    assert "guest" in server.state()


@LONG
@pytest.mark.parametrize("fault", ["base deleted", "base damaged", "key replaced"])
def test_erase_on_stop_deletes_the_last_copy_only_if_the_target_restores(cluster: Cluster, fault: str) -> None:
    """The stop ships the last write, and has no time for a whole backup."""
    key = cluster.folder / "backup.key"
    run("keys", "generate", str(key))
    (server,) = form(cluster, 1, LEAVE, "--erase-on-stop", "--stop-timeout", "2.2", "--backup-key", str(key))
    wait_until("a base is recorded", lambda: b".backup" in (target_of(cluster) / "quorate.mark").read_bytes())
    with server.client() as client:
        client.propose(put("guest", b"ann@example.org"))
    base = target_of(cluster) / latest(cluster)
    if fault == "base deleted":
        base.unlink()
    elif fault == "base damaged":
        base.write_bytes(base.read_bytes()[:-8] + bytes(8))
    else:
        key.unlink()
        run("keys", "generate", str(key))

    server.stop()

    # The leader may have stored a new base, or begun to use the new key, just in time.
    start_ready(server)
    assert "guest" in server.state()
