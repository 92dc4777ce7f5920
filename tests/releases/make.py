"""Makes what a release leaves on its users' disks, for the tests that open it with the code of today.

`make release` runs it.  Before that, add here whatever the release is the first to store.

Only what a user could do is done to the servers.  What they said of their content is kept beside it, in expected.json:
so a test compares with the word of the old release, not with what today's code reads out of its files.

- store/: three servers of one cluster.  A snapshot each, and a log behind it; two were killed and have a WAL, the third
  was stopped.  Keys of every kind, a lease, a session, tags, and a member that has left.
- counter/: one server with a state machine of its own (examples/counter.py).
- keyed/: one server whose cluster was moved from old.key to cluster.key.
- store.backup, cluster.key, client.key, tokens.toml: what commands have written.
- etcd/, etcd.backup, from 0.2.0 on: one killed server that was filled through etcd's API.
- shop/, shop.backup, shop.snapshot, from 0.3.0 on: one killed server with a replicated class (shop.py) and a restore
  behind it, and its backups by `backup` and by etcd's API.
- counter.backup, from 0.3.0 on: a program's own state.
- club/, club.target, from 0.4.0 on: one server with indexes, deadlines and a failed item (club.py), sealed by its stop,
  and its backup target with the ownership lease and the final backup.
- depot/, depot.target, backup.key, from 0.5.0 on: one killed server of a named cluster (depot.py), and its encrypted
  target with a log behind the base.  Both have a stored shape, the indexes and claims of level 5, and the bookmark of
  an interrupted `change_rows`.
- depot.jsonl, depot.shape.json, from 0.5.0 on: what `export` and `check_shape` have written.
- market/, from 0.6.0 on: one killed server with compressed pages, the indexes of level 6, a counter of keys and a
  schedule (market.py).  market.target, .backup, .jsonl and .shape.json go with it.
- market-restored/, from 0.6.0 on: one killed server whose log has the compressed parts of a restore.
- post/, from 0.8.0 on: one killed server with keyed jobs in every state, a renamed field (post.py), a session in pieces
  and the steps of a large delete.  post.target, .backup, .jsonl and .shape.json go with it.
- recovered.target, from 0.8.0 on: the target of an automatic recovery, with a write that was never committed.
- forum/, from 0.9.0 on: one killed server with topics, and with keys of jobs that remember a failure (forum.py).
  forum.target, .backup, .jsonl and .shape.json go with it.

From 0.11.0 on, the backups are compressed, and the unique indexes have their marks.
"""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from zstandard import FRAME_HEADER

from quorate import SyncClient, change_rows, consume
from storage.kv.messages.protocol import (
    VALUE_BYTES_MAX,
    Compare,
    Delete,
    Put,
    cas,
    decode_result,
    delete,
    grant,
    list_keys,
    put,
    put_if,
    put_many,
    txn,
)
from tests.etcd.servers import call, endpoint, form
from tests.releases.club import Club
from tests.releases.depot import Depot, raise_fee
from tests.releases.make_forum import make_forum
from tests.releases.make_post import make_post
from tests.releases.market import Market, reporting
from tests.releases.recording import CLAIM_S, LATE_S, ship, stored_bytes, text, write_shape
from tests.releases.shop import Shop
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server
from tests.support.tiny_pages import TINY_PAGES
from tests.support.waiting import DEADLINE_S, pass_time, wait_until
from transport.protocol import SESSION_OPEN, SESSION_PROPOSE, SessionCommands

KEYS = (
    "a",
    " ",
    "a b",
    "a/b/c",
    "/",
    "..",
    "\n",
    "\x00",
    "%2F?#",
    "'\"\\",
    "é",
    "e\u0301",
    "\U0001f512",
    "\uffff",
    "-",
)
TAGGED = ("--tag", "zone=a")
"""How the first server is started, now and by the test that opens its data."""
LEASE_MS = 3_600_000
MERGED_SEGMENTS = 64
SOON_S = 20
TOKENS = (("--name", "reader"), ("--name", "shop", "--role", "write", "--prefix", "shop/"))


def make_store(folder: Path) -> dict[str, Any]:
    """Three servers; returns what they say they hold."""
    cluster = Cluster(folder)
    try:
        cluster.add(*TAGGED).start()
        cluster.form(3)
        *_, left = cluster.servers
        assert cluster.servers[1].cli("tags", "set", "zone=b", "übung=a=b, c").code == 0
        assert left.cli("leave").code == 0
        left.wait_exit()
        cluster.servers.remove(left)
        cluster.agree()
        return fill_store(cluster, folder)
    finally:
        cluster.close()


def fill_store(cluster: Cluster, folder: Path) -> dict[str, Any]:
    """Changes of every kind, before the snapshot and after it; one server is stopped, the others are killed."""
    first, second, third = cluster.servers
    with first.client() as client:
        for key in KEYS:
            client.propose(put(key, f"value of {key!r}".encode()))
        client.propose(put("x" * 2048, b""))
        client.propose(put("every byte", bytes(range(256))))
        client.propose(put("large", bytes(VALUE_BYTES_MAX)))
        client.propose(put("removed", b"1"))
        client.propose(delete("removed"))
        client.propose(put_many({f"many/{number:03}": b"%d" % number for number in range(100)}))
        lease = decode_result(client.propose(grant(LEASE_MS))).lease  # type: ignore[union-attr]
        client.propose(put("leased/before", b"1", lease))
        session = client.call(SESSION_OPEN, b"12345678")
        client.propose(put("counted", b"0"))
        commands = [cas("counted", b"0", b"1"), cas("counted", b"0", b"2")]
        before = SessionCommands(session, 1, 1, commands)
        outcomes_before = client.call(SESSION_PROPOSE, before)
    for server in cluster.servers:
        server.cli("raft", "snapshot")
    with second.client() as client:
        client.propose(put("behind the snapshot", b"1"))
        client.propose(put("leased/after", b"2", lease))
        client.propose(put_if("a", b"changed", 1))
        client.propose(txn([Compare("a", "value", "==", b"changed")], [Put("b", b"by txn"), Delete(" ")]))
        after = SessionCommands(session, 1, 3, [cas("counted", b"1", b"3")])
        outcomes_after = client.call(SESSION_PROPOSE, after)
    assert first.cli("backup", str(folder.parent / "store.backup")).code == 0
    state = cluster.same_state()
    with first.client() as client:
        revision = decode_result(client.read(list_keys("", "", 1))).revision  # type: ignore[union-attr]
    expected = {
        "tagged": TAGGED,
        "cluster_id": first.status()["cluster_id"],
        "members": first.ask("members"),
        "peers": [{key: row[key] for key in ("id", "name", "voter")} for row in first.ask("raft.peers")],
        "revision": revision,
        "state": [[key, text(value), changed] for key, (value, changed) in state.items()],
        "lease": {"id": lease, "ttl_ms": LEASE_MS, "keys": ["leased/after", "leased/before"]},
        "session": {
            "id": text(session),
            "commands": [text(command) for command in [*commands, *after.commands]],
            "outcomes": [text(outcome) for outcome in [*outcomes_before, *outcomes_after]],
        },
    }
    third.stop()
    second.kill()
    first.kill()
    return expected


def make_counter(folder: Path) -> dict[str, Any]:
    """A state machine of a user's own, with a snapshot and a log behind it."""
    cluster = Cluster(folder)
    try:
        server = cluster.add("--app", "examples.counter:Counter")
        server.start()
        cluster.agree()
        with server.client() as client:
            client.propose(b"40")
            server.cli("raft", "snapshot")
            count = int(client.propose(b"2"))
        assert server.cli("backup", str(folder.parent / "counter.backup")).code == 0
        server.kill()
        return {"count": count}
    finally:
        cluster.close()


def make_keyed(folder: Path) -> dict[str, Any]:
    """A server whose key was rotated, and the files of servers, clients and HTTP's."""
    files = folder.parent
    old, new = files / "old.key", files / "cluster.key"
    for key in (old, new):
        assert run("keys", "generate", str(key)).code == 0
    assert run("keys", "generate", str(files / "client.key"), "--client-of", str(new)).code == 0
    tokens = [run("tokens", "generate", str(files / "tokens.toml"), *options).out.strip() for options in TOKENS]
    cluster = Cluster(folder, key=old)
    try:
        server = cluster.add()
        server.start()
        cluster.agree()
        server.put("k", "v")
        assert server.cli("keys", "rotate", str(new)).code == 0
        server.key = new
        assert server.cli("keys", "rotate", "--finish").code == 0
        server.kill()
    finally:
        cluster.close()
    old.unlink()
    return {"tokens": tokens}


def make_etcd(folder: Path) -> dict[str, Any]:
    """Versions, keys that are no text, leases with chosen ids and a compaction, in a snapshot and in the log."""
    cluster = Cluster(folder)
    try:
        (server,) = form(cluster, count=1).servers
        ask = partial(call, endpoint(server))

        def fill(prefix: bytes, lease: int) -> None:
            ask("lease/grant", ID=lease, TTL=LEASE_MS // 1000)
            for value in (b"1", b"2", b"3"):
                for key in (b"changed all along", prefix + b"\xff\xfe", prefix + b"made again"):
                    ask("kv/put", key=key, value=value)
            ask("kv/deleterange", key=prefix + b"made again")
            puts = [{"key": prefix + b"made again"}, {"key": prefix + b"leased", "lease": lease}]
            ask("kv/txn", success=[{"request_put": one} for one in puts])

        leases = (7, 1 << 62)
        fill(b"snapshot/", leases[0])
        ask("kv/compaction", revision=3)
        server.ask("raft.snapshot")
        fill(b"log/", leases[1])
        assert server.cli("backup", str(folder.parent / "etcd.backup")).code == 0
        found = ask("kv/range", key=b"\0", range_end=b"\0")
        lives = [ask("lease/timetolive", ID=lease, keys=True) for lease in leases]
        server.kill()
        return {"header": found["header"], "kvs": found["kvs"], "leases": lives}
    finally:
        cluster.close()


def make_shop(folder: Path) -> dict[str, Any]:
    """Rows from before a restore, in a snapshot and in the log; the restore has made their revisions wide."""
    backup, snapshot = str(folder.parent / "shop.backup"), str(folder.parent / "shop.snapshot")
    cluster = Cluster(folder)
    try:
        (server,) = form(cluster, count=1).servers
        with SyncClient(server.address) as client:
            shop = Shop.on(client, "Ann's")
            shop.order("ann", "tea", "milk")
            assert server.cli("backup", backup).code == server.cli("restore", backup, "--replace").code == 0
            shop.order("Bob Lee", "bread")
            revision = client.kv.put("note", "before")
            client.kv.put("note", "after")
            server.ask("raft.snapshot")
            shop.order("çem#1")
            content = shop.content()
        Path(backup).unlink()
        assert server.cli("backup", backup).code == 0
        subprocess.run(["etcdctl", "--endpoints", endpoint(server), "snapshot", "save", snapshot], check=True)
        server.kill()
        return {"content": content, "note_revision": revision}
    finally:
        cluster.close()


def make_club(folder: Path) -> dict[str, Any]:
    """Deadlines that pass after the stop and in ten years, in a snapshot and in the log."""
    target = folder.with_suffix(".target")
    target.mkdir()

    def refuse(mail: str) -> None:
        raise ValueError(mail)

    cluster = Cluster(folder)
    try:
        server = cluster.add("--backup-to", str(target))
        server.start()
        cluster.agree()
        with SyncClient(server.address) as client:
            club = Club.on(client)
            club.join(1, "ann@club.example", "red", 0.001)
            with consume(club.mails, refuse, attempts=1):
                wait_until("the mail has failed", lambda: club.content()["failed"])
            began = time.time()
            club.join(2, "bob@club.example", "blue", SOON_S)
            club.join(3, "cem@club.example", "red", LATE_S)
            server.ask("raft.snapshot")
            club.join(4, "dan@club.example", "red", SOON_S)
            club.join(5, "eve@club.example", "blue", LATE_S)
            expected = {"red": club.team("red"), "content": club.content(), "late_at": began + LATE_S}
        server.stop()
        assert time.time() < began + SOON_S
        assert list(target.glob("*-final.backup"))
        return expected
    finally:
        cluster.close()


def die_in_a_job(address: str, ttl_s: float) -> None:
    """A worker whose first job ends its process."""
    with SyncClient(address) as client, consume(Depot.on(client).jobs, lambda _: os._exit(9), attempts=1, ttl_s=ttl_s):
        pass_time(DEADLINE_S)


def leave_a_claim(server: Server, ttl_s: float) -> None:
    """The next job stays claimed for so long."""
    worker = multiprocessing.get_context("spawn").Process(target=die_in_a_job, args=(server.address, ttl_s))
    worker.start()
    worker.join()
    assert worker.exitcode == 9


def make_depot(folder: Path) -> dict[str, Any]:
    """Half of it is in a snapshot and in the base; the rest is only in the server's log and in the target's."""
    target, key = folder.with_suffix(".target"), folder.with_name("backup.key")
    target.mkdir()
    assert run("keys", "generate", str(key)).code == 0
    write_shape(Depot, folder)
    cluster = Cluster(folder)
    try:
        server = cluster.add("--cluster-name", "production")
        server.start()
        cluster.agree()
        with SyncClient(server.address) as client:
            depot = Depot.on(client)
            depot.store(range(20))
            depot.order("runs alone")
            leave_a_claim(server, 2)
            leave_a_claim(server, CLAIM_S)
        server.ask("raft.snapshot")
        server.stop()
        server.options += ("--backup-to", str(target), "--backup-key", str(key), "--ship-every", "0.1")
        server.start()
        # Its name ends with the segment that follows it. A base from before the log's start may come first.
        bases = wait_until("the log has its base", lambda: sorted(target.glob("*00000000000?.backup")))
        expected = fill_depot(server, target)
        assert server.cli("export", str(folder.with_suffix(".jsonl"))).code == 0
        server.kill()
        assert max(target.glob("*.backup")) == bases[-1]
        return expected
    finally:
        cluster.close()


def fill_depot(server: Server, target: Path) -> dict[str, Any]:
    """Changes in merged segments and in single ones; returns when all are shipped."""

    def interrupt(done: int, total: int) -> None:
        assert 0 < done < total
        raise InterruptedError

    with SyncClient(server.address) as client:
        depot = Depot.on(client)
        depot.store(range(20, 40))
        ship(server)
        # A change is dated up to a second late.
        pass_time(2)
        earlier = {"at": time.time(), "content": depot.content()}
        pass_time(2)
        for _ in range(MERGED_SEGMENTS):
            ship(server)
        with suppress(InterruptedError):
            change_rows(depot, Depot.parcels, raise_fee, name="fees of 2030", progress=interrupt)
        for job, ttl_s in (("claimed", CLAIM_S), ("lost", 2)):
            depot.order(job)
            leave_a_claim(server, ttl_s)
        wait_until("the short claim has run out", lambda: depot.content()["ready"] == ["lost"])
        content = depot.content()
    ship(server)
    wait_until("segments are merged", lambda: any(target.glob("log/*.from-*")))
    return {
        "cluster_name": server.status()["cluster_name"],
        "state": {key: value.decode() for key, (value, _) in server.state().items()},
        "content": content,
        "earlier": earlier,
        "jobs": ["runs alone", "claimed", "lost"],
    }


def make_market(folder: Path) -> dict[str, Any]:
    """Half of it is in a snapshot, and the rest in the log.  A second cluster restores its backup."""
    target, backup = folder.with_suffix(".target"), str(folder.with_suffix(".backup"))
    target.mkdir()
    write_shape(Market, folder)
    with closing(Cluster(folder)) as cluster:
        cluster.program = TINY_PAGES  # Else only a store of over 64 MiB has pages.
        server = cluster.add("--backup-to", str(target), "--ship-every", "0.1")
        server.start()
        cluster.agree()
        expected = fill_market(server)
        assert server.cli("backup", backup).code == server.cli("export", str(folder.with_suffix(".jsonl"))).code == 0
        ship(server)
        server.kill()
        assert all(magic in stored_bytes(server) for magic in (b"QKV7", FRAME_HEADER))
    with closing(Cluster(folder.with_name("market-restored"))) as cluster:
        server = cluster.form(1).leader()
        assert server.cli("restore", backup).code == 0
        server.kill()
        assert FRAME_HEADER in stored_bytes(server)
    return expected


def fill_market(server: Server) -> dict[str, Any]:
    """The row with the highest key is deleted, so only the counter knows that key."""
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        market = Market.on(client)
        for number in range(100):
            key = market.offer(f"{'Äpfel' if number % 2 else 'äpfel'} {number}", number)
            if number == 50:
                assert server.ask("raft.snapshot")["ok"]
        market.withdraw(key)
        with reporting(market):
            wait_until("a report is due", lambda: market.content()["reports"])
        return {"content": market.content(), "withdrawn": key, "keys": list(server.state())}


def pack(folder: Path, out: Path) -> None:
    """Everything but logs and locks, as of nobody and no time."""

    def anonymous(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if info.name.endswith((".log", "/lock")):
            return None
        info.uid = info.gid = info.mtime = 0
        info.uname = info.gname = ""
        return info

    with tarfile.open(out, "w:xz", preset=9) as archive:
        for path in sorted(folder.iterdir()):
            archive.add(path, path.name, filter=anonymous)


def main(out: Path) -> None:
    """Make it all."""
    logging.disable()  # Jobs fail on purpose.
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        expected = {
            "store": make_store(folder / "store"),
            "counter": make_counter(folder / "counter"),
            "keyed": make_keyed(folder / "keyed"),
            "etcd": make_etcd(folder / "etcd"),
            "shop": make_shop(folder / "shop"),
            "club": make_club(folder / "club"),
            "depot": make_depot(folder / "depot"),
            "market": make_market(folder / "market"),
            "post": make_post(folder / "post"),
            "forum": make_forum(folder / "forum"),
        }
        (folder / "expected.json").write_text(json.dumps(expected, indent=1))
        pack(folder, out)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
