"""The part of make.py that records what 0.8.0 is the first to store."""

from __future__ import annotations

import multiprocessing
import os
import shutil
import signal
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from quorate import Retry, SyncClient, consume, delete_instance
from storage.kv.messages.protocol import Get, put, txn
from tests.releases.post import Post
from tests.releases.recording import CLAIM_S, LATE_S, ship, stored_bytes, text, write_shape
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, pass_time, wait_until
from transport.errors import QuorateError
from transport.protocol import SESSION_OPEN, SESSION_PROPOSE, SessionCommands

SENDERS_OF_SEVERAL_STEPS = 1_100
PIECE_BYTES = 256 << 10


def make_post(folder: Path) -> dict[str, Any]:
    """One instance is in a snapshot, and another is in the log, after the steps of a large delete."""
    target = folder.with_suffix(".target")
    target.mkdir()
    write_shape(Post, folder)
    with closing(Cluster(folder)) as cluster:
        server = cluster.add("--backup-to", str(target), "--ship-every", "0.1")
        server.start()
        cluster.agree()
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            instances = {"snapshot": fill_post(server, client, "snapshot")}
            session = open_large_session(server)
            deleted = Post.on(client, "deleted")
            for first in range(0, SENDERS_OF_SEVERAL_STEPS, 100):
                deleted.register(*map(str, range(first, first + 100)))
            assert server.ask("raft.snapshot")["ok"]
            delete_instance(deleted)
            instances |= {"deleted": deleted.content(), "log": fill_post(server, client, "log")}
        for command, suffix in (("backup", ".backup"), ("export", ".jsonl")):
            assert server.cli(command, str(folder.with_suffix(suffix))).code == 0
        ship(server)
        server.kill()
        assert all(magic in stored_bytes(server) for magic in (b"QKV8", b"commit_keyed"))
    with TemporaryDirectory() as disks, closing(Cluster(Path(disks))) as cluster:
        recovered = recover_automatically(cluster, folder.with_name("recovered.target"))
    return {"instances": instances, "session": session, "recovered": recovered}


def fill_post(server: Server, client: SyncClient, instance: str) -> dict[str, Any]:
    """Leave a job in every state. Each job's key names its state."""
    post = Post.on(client, instance)
    post.register("Bob", "Ann")
    worker = multiprocessing.get_context("spawn").Process(target=work_and_die, args=(server.address, instance))
    post.send("claimed")
    worker.start()
    worker.join()
    assert worker.exitcode == 9
    post.send("claimed", "blocked")
    post.send("retried")
    post.send("failed")

    def refuse(letter: str) -> None:
        raise Retry(delay_s=LATE_S) if letter == "retried" else ValueError(letter)

    with consume(post.letters, refuse, attempts=1):
        wait_until("a letter has failed", lambda: post.content()["failed"])
    post.send("delayed", delay_s=LATE_S)
    post.send("ready")
    post.send("ready too")
    return post.content()


def work_and_die(address: str, instance: str) -> None:
    """A worker whose first job ends its process, and so stays claimed."""
    client = SyncClient(address, timeout_s=DEADLINE_S)
    with consume(Post.on(client, instance).letters, lambda _: os._exit(9), ttl_s=CLAIM_S):
        pass_time(DEADLINE_S)


def open_large_session(server: Server) -> dict[str, Any]:
    """Leave a session whose outcomes need two pieces of a snapshot."""
    server.put("large", bytes(PIECE_BYTES))
    commands = [txn([], [Get("large")]), put("large", b"")]
    with server.client() as client:
        session = client.call(SESSION_OPEN, b"12345678")
        outcomes = b"".join(client.call(SESSION_PROPOSE, SessionCommands(session, 1, 1, commands)))
    assert len(outcomes) > PIECE_BYTES
    return {"id": text(session), "commands": [*map(text, commands)], "sha256": sha256(outcomes).hexdigest()}


def recover_automatically(cluster: Cluster, target: Path) -> dict[str, Any]:
    """Replace both followers while the leader has a write that it cannot commit."""
    target.mkdir()
    servers = [cluster.add() for _ in range(3)]
    peers = [f"--peer={address}" for address in cluster.addresses]
    for server in servers:
        server.options = (*peers, "--bootstrap-expect=3", "--auto-recover", f"--backup-to={target}")
        server.start()
    cluster.agree()
    wait_until("they are ready", lambda: all(server.is_ready() for server in servers))
    ship(cluster.leader())
    survivor, lost = cluster.leader(), cluster.followers()
    revision, old_id = survivor.put("committed", "1"), survivor.status()["cluster_id"]
    with survivor.client(timeout_s=2) as client, suppress(QuorateError):
        client.call("status")  # Connect first, because a leader without followers soon steps down.
        for server in lost:
            os.kill(server.pid, signal.SIGSTOP)
        client.propose(put("uncommitted", b"2"))
    for server in lost:
        server.kill()
        shutil.rmtree(server.data_dir)
        server.start()

    def has_successor() -> bool:
        return (survivor.look() or {}).get("cluster_id") not in (old_id, "", None) and survivor.is_ready()

    wait_until("a successor serves", has_successor, 3 * DEADLINE_S)
    cluster.agree()
    assert cluster.leader().get("uncommitted") == b"2"
    ship(cluster.leader())
    return {"cluster_id": old_id, "revision": revision}
