"""What an earlier release has left on disks is opened whole: data directories, a backup, keys and tokens."""

from __future__ import annotations

import shutil
import subprocess
import time
import urllib.request
from base64 import b64decode
from collections.abc import Iterator
from functools import partial
from inspect import getfile
from pathlib import Path
from typing import Any

import pytest

from quorate import Duplicate, SyncClient, __version__
from storage.kv.messages.protocol import Changed, Leased, decode_result, lease_of, revoke
from storage.levels import LEVEL, SERVED_LEVEL
from tests.etcd.servers import call, endpoint, form
from tests.releases.club import Club
from tests.releases.shop import Shop
from tests.support.cluster import Cluster, State
from tests.support.command import PROGRAM, environment, run
from tests.support.fixtures import made
from tests.support.releases import LEVEL_3, LEVEL_4, PREVIOUS, RECORDED, RELEASE, VERSIONS, unpack
from tests.support.waiting import DEADLINE_S, wait_until
from transport.protocol import SESSION_PROPOSE, SessionCommands

pytestmark = pytest.mark.cluster


class Left:
    """The files of a release in a folder, and what it said was in them."""

    def __init__(self, folder: Path, release: str) -> None:
        self.folder = folder
        self.expected: dict[str, Any] = unpack(folder, release)

    @property
    def state(self) -> State:
        """The store's keys with values and revisions."""
        return {key: (b64decode(value), revision) for key, value, revision in self.expected["store"]["state"]}


@pytest.fixture(params=RECORDED)
def left(request: pytest.FixtureRequest, tmp_path: Path) -> Left:
    """A copy of this test's own."""
    return Left(tmp_path, request.param)


@pytest.fixture
def store(left: Left) -> Iterator[Cluster]:
    """The three servers of the store, not started, at other ports than they had."""
    for cluster in made(left.folder / "store"):
        for _ in range(3):
            cluster.add()
        cluster.servers[0].options = (*left.expected["store"]["tagged"], "--peer", cluster.servers[1].address)
        yield cluster


@pytest.mark.slow
def test_a_cluster_goes_on_where_it_was(left: Left, store: Cluster) -> None:
    """Two were killed and have a WAL.  Keys, values and revisions, members and tags, the lease and the session: all."""
    expected = left.expected["store"]
    directories = [path.parent for path in left.folder.glob("*/*/raft.db")]
    assert len(directories) == 3 + len(left.expected) + ("market" in left.expected)
    for directory in directories:
        checked = run("check", str(directory))
        assert (checked.code, checked.err) == (0, ""), checked

    # Two directories are enough to raise the level, and the third catches up later.
    *majority, late = store.servers
    for server in majority:
        server.start()
    for server in majority:
        server.wait_status("it serves", lambda status: status["caught_up"] and status["level"] >= SERVED_LEVEL)
    assert store.same_state(majority) == left.state
    late.start()
    store.agree()
    late.wait_status("the level has risen", lambda status: status["level"] == LEVEL)
    store.leader().check_replicas_agree()

    assert store.same_state() == left.state
    first = store.servers[0]
    assert first.status()["cluster_id"] == expected["cluster_id"]
    peers = [{key: row[key] for key in ("id", "name", "voter")} for row in first.ask("raft.peers")]
    assert peers == expected["peers"]
    known = {row["name"]: (row["id"], row["tags"]) for row in expected["members"] if row["status"] == "alive"}
    assert {row["name"]: (row["id"], row["tags"]) for row in first.ask("members") if row["name"] in known} == known

    session = expected["session"]
    commands, outcomes = ([b64decode(one) for one in session[name]] for name in ("commands", "outcomes"))
    lease = expected["lease"]
    with first.client() as client:
        again = SessionCommands(b64decode(session["id"]), 1, 1, commands)
        assert client.call(SESSION_PROPOSE, again) == outcomes
        assert store.same_state() == left.state, "what is sent again is not done again"

        found = decode_result(client.read(lease_of(lease["id"])))
        assert isinstance(found, Leased)
        assert (found.ttl_ms, found.keys) == (lease["ttl_ms"], len(lease["keys"]))
        ended = decode_result(client.propose(revoke(lease["id"])))
    assert ended == Changed(expected["revision"] + 1)
    assert store.same_state().keys() == left.state.keys() - set(lease["keys"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "left", [RELEASE, *(pytest.param(one, marks=pytest.mark.long) for one in list(RECORDED)[1:])], indirect=True
)
def test_a_server_is_recovered_alone(left: Left, store: Cluster) -> None:
    """The other two are lost: `recover` makes a cluster of what the killed one has, and its backup can be restored."""
    survivor, second, third = store.servers
    for lost in (second, third):
        shutil.rmtree(lost.data_dir)
    recovered = run("recover", "--data-dir", str(survivor.data_dir), "--yes")
    assert recovered.code == 0, recovered
    survivor.options = ()
    survivor.start()
    store.agree()
    assert store.same_state([survivor]) == left.state

    second.options = ()
    second.start()
    store.agree([second])
    old, new = left.folder / "store.backup", left.folder / "new.backup"
    assert second.cli("restore", str(old)).code == 0
    content = {key: value for key, (value, _) in left.state.items()}
    assert {key: value for key, (value, _) in second.state().items()} == content
    assert survivor.cli("backup", str(new)).code == 0
    assert second.cli("restore", str(new), "--force").code == 0
    assert {key: value for key, (value, _) in second.state().items()} == content


@pytest.mark.slow
def test_a_state_machine_of_ones_own(left: Left) -> None:
    """Its snapshot and the log behind it."""
    for cluster in made(left.folder / "counter"):
        server = cluster.add("--app", "examples.counter:Counter")
        server.start()
        cluster.agree()
        with server.client() as client:
            assert int(client.read(b"")) == left.expected["counter"]["count"]


@pytest.mark.slow
@pytest.mark.parametrize("release", list(RECORDED)[1:])
def test_what_was_written_through_etcds_api(release: str, tmp_path: Path) -> None:
    """Versions, revisions of creation, keys that are no text, and leases are kept.  The backup has keys and TTLs."""
    expected = unpack(tmp_path, release)["etcd"]
    for cluster in made(tmp_path / "etcd"):
        (server,) = form(cluster, count=1).servers
        ask = partial(call, endpoint(server))
        server.wait_status("the level rises", lambda status: status["level"] == LEVEL)
        found = ask("kv/range", key=b"\0", range_end=b"\0")
        assert found["kvs"] == expected["kvs"]
        for name in ("cluster_id", "member_id", "revision"):
            assert found["header"][name] == expected["header"][name]
        for lease in expected["leases"]:
            now = ask("lease/timetolive", ID=lease["ID"], keys=True)
            assert (now["grantedTTL"], now["keys"]) == (lease["grantedTTL"], lease["keys"])

        ask("kv/deleterange", key=b"\0", range_end=b"\0")
        restored = server.cli("restore", str(tmp_path / "etcd.backup"))
        assert restored.code == 0, restored
        kvs = ask("kv/range", key=b"\0", range_end=b"\0")["kvs"]
        for kv, was in zip(kvs, expected["kvs"], strict=True):
            assert (kv["key"], kv.get("value"), "lease" in kv) == (was["key"], was.get("value"), "lease" in was)


def test_a_replicated_class_goes_on_with_its_rows_and_their_history(tmp_path: Path) -> None:
    """A new item comes after those that the queue has."""
    expected = unpack(tmp_path, LEVEL_3)["shop"]
    for cluster in made(tmp_path / "shop"):
        (server,) = form(cluster, count=1).servers
        server.wait_status("the level rises", lambda status: status["level"] == LEVEL)
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            shop = Shop.on(client, "Ann's")
            assert shop.content() == expected["content"]
            shop.order("dan", "salt")
            assert shop.content()["outbox"] == [*expected["content"]["outbox"], "dan"]
        (note,) = call(endpoint(server), "kv/range", key=b"note", revision=expected["note_revision"])["kvs"]
        assert b64decode(note["value"]) == b"before"


@pytest.mark.slow
@pytest.mark.parametrize("file", ["shop.backup", "shop.snapshot"])
def test_the_backups_of_a_replicated_class_are_restored(cluster: Cluster, file: str, tmp_path: Path) -> None:
    """One was made by `backup`, the other by `etcdctl snapshot save`."""
    expected = unpack(tmp_path, LEVEL_3)["shop"]
    (server,) = cluster.form(1).servers
    restored = server.cli("restore", str(tmp_path / file))
    assert restored.code == 0, restored
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        assert Shop.on(client, "Ann's").content() == expected["content"]


@pytest.mark.slow
@pytest.mark.parametrize("disks", ["club", "empty"])
def test_a_sealed_cluster_goes_on_with_its_indexes_and_deadlines(disks: str, tmp_path: Path) -> None:
    """On its own disk, or from its final backup.  The times of Bob and Dan have passed since it stopped."""
    expected = unpack(tmp_path, LEVEL_4)["club"]
    assert time.time() < expected["late_at"], "ten years have passed: the times of Cem and Eve are over too"
    for cluster in made(tmp_path / disks):
        server = cluster.add("--backup-to", str(tmp_path / "club.target"))
        server.start()
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            club = Club.on(client)
            wait_until("two mails are due", lambda club=club: len(club.content()["due"]) == 2)
            assert club.content() == {
                "logins": ["cem@club.example", "eve@club.example"],
                "due": ["bob@club.example", "dan@club.example"],
                "failed": expected["content"]["failed"],
            }
            assert club.team("red") == expected["red"]
            with pytest.raises(Duplicate):
                club.join(6, "ann@club.example", "blue", 60)


def test_the_backup_of_a_programs_own_state_is_restored(cluster: Cluster, tmp_path: Path) -> None:
    """The new cluster has never run that release."""
    expected = unpack(tmp_path, LEVEL_3)["counter"]
    server = cluster.add("--app", "examples.counter:Counter")
    server.start()
    cluster.agree()
    restored = server.cli("restore", str(tmp_path / "counter.backup"))
    assert restored.code == 0, restored
    with server.client() as client:
        assert int(client.read(b"")) == expected["count"]


@pytest.mark.slow_after(1)
def test_keys_and_tokens(left: Left) -> None:
    """The key files of a server and of a client, the ring that a rotation has left, and the tokens of HTTP."""
    for cluster in made(left.folder / "keyed", left.folder / "cluster.key"):
        server = cluster.add("--http-tokens", str(left.folder / "tokens.toml"))
        server.start()
        cluster.agree()
        got = run("kv", "get", "k", "--address", server.address, "--key", str(left.folder / "client.key"))
        assert (got.code, got.out) == (0, "v"), got
        for token in left.expected["keyed"]["tokens"]:
            url = f"http://{server.http}/v1/kv/shop/none"
            request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
            with pytest.raises(urllib.error.HTTPError) as answer, urllib.request.urlopen(request):
                pass
            assert answer.value.code == 404, "the token is known, the key is not there"
            answer.value.close()


@pytest.mark.slow
def test_releases_alternate_on_one_data_directory(cluster: Cluster, previous: tuple[str, str]) -> None:
    """An upgrade that is taken back, and made after all: each opens what the other one leaves when it is killed.

    That can be done until every server has the new release.
    """
    other, server = cluster.add(), cluster.add()
    other.program = previous
    other.start()
    for number, program in enumerate([PROGRAM, previous, PROGRAM]):
        server.program = program
        server.start()
        cluster.agree()
        assert sorted(cluster.same_state()) == [f"k{one}" for one in range(number)]
        server.put(f"k{number}", "v")
        server.kill()
    checked = run("check", str(server.data_dir))
    assert checked.code == 0, checked


@pytest.mark.long
def test_an_earlier_release_refuses_data_of_this_level_and_takes_its_backup(
    cluster: Cluster, previous: tuple[str, str], tmp_path: Path
) -> None:
    """It says so in one line and spoils nothing.  The way back is a new cluster."""
    (server,) = cluster.form(1).servers
    server.put("k", "v")
    server.kill()

    refused = run(*server.command, program=previous)
    assert refused.code == 1
    assert "raft.db has format" in refused.error

    server.start()
    cluster.agree()
    backup = str(tmp_path / "backup")
    assert server.cli("backup", backup).code == 0
    fresh = cluster.add()
    fresh.program, fresh.options = previous, ()
    fresh.start()
    cluster.agree([fresh])
    assert run("restore", backup, "--address", fresh.address, program=previous).code == 0
    assert fresh.get("k") == b"v"


@pytest.mark.slow
def test_a_directory_without_a_quorum_leaves_the_target_alone_until_its_cluster_is_back(
    left: Left, store: Cluster
) -> None:
    """Only a leader raises the level, so until then the server has old data and today's rules for the target."""
    (target := left.folder / "new.target").mkdir()
    peers = [f"--peer={address}" for address in store.addresses]
    for server in store.servers:
        server.options = (*peers, "--backup-to", str(target), "--auto-recover", "--bootstrap-expect", "3")
    alone, second, _ = store.servers
    alone.start()
    alone.wait_status("it has loaded its log", lambda status: status["store_keys"] and "backups" in status)
    assert alone.cli("backup", "--consistency", "stale", str(left.folder / "stale.backup")).code == 0
    assert alone.stop() == 74, "the target lacks its data"
    assert [*target.rglob("*.backup")] == []

    for server in (alone, second):
        server.start()
    wait_until("a put is acknowledged", lambda: alone.cli("kv", "put", "after", "1").code == 0)
    wait_until("the target has a backup", lambda: [*target.glob("*.backup")])
    wait_until("this server has applied the put", lambda: "after" in alone.state())
    kept = {key: value for key, (value, _) in alone.state().items()}
    assert kept.keys() == {*left.state, "after"}
    wait_until("all is shipped", lambda: (saved := alone.ask("backup.ship")) and not saved["why_not"])
    for other in made(left.folder / "other"):
        (server,) = other.form(1).servers
        assert server.cli("restore", str(target)).code == 0
        assert {key: value for key, (value, _) in server.state().items()} == kept


@pytest.mark.slow
def test_a_server_beside_a_cluster_below_the_served_level_says_so_and_nothing_is_lost(
    cluster: Cluster, earlier: tuple[str, str]
) -> None:
    """Somebody upgrades one server at a time, although all should have been stopped."""
    cluster.program = earlier
    cluster.form()
    new = cluster.followers()[0]
    new.stop()
    cluster.leader().put("before", "1")
    new.program = PROGRAM
    new.start()
    new.wait_log("Stop all servers")
    assert "Stop all servers" in new.cli("health").out
    old = next(server for server in cluster.servers if server is not new)
    old.put("beside", "2")

    for server in cluster.servers:
        server.kill()
        server.program = PROGRAM
    for server in cluster.servers:
        server.start()
    cluster.agree()
    assert sorted(cluster.same_state()) == ["before", "beside"]


OLD_PROGRAM = """
import asyncio, sys, quorate

async def main():
    async with quorate.Client(sys.argv[1], timeout_s=60) as client, client.lock("old/lock"):
        revision = await client.kv.put("old/k", "v")
        async for update in await client.kv.watch("old/k", after=revision - 1):
            print(quorate.__version__, update.changes[0].value.decode())
            break

asyncio.run(main())
"""


@pytest.mark.slow
def test_clients_of_an_earlier_release_are_served(cluster: Cluster, previous: tuple[str, str], tmp_path: Path) -> None:
    """Its library and its command line, by a cluster at this release's level."""
    (server,) = cluster.form(1).servers
    python, code = previous[0], Path(previous[1]).parent
    command = [python, "-c", OLD_PROGRAM, server.address]
    printed = subprocess.check_output(command, cwd=code, env=environment(), text=True, timeout=DEADLINE_S)
    assert printed == f"{VERSIONS[code.name]} v\n"

    backup = str(tmp_path / "backup")
    wait_until("it is healthy", lambda: run("health", "--address", server.address, program=previous).code == 0)
    views = [["status"], ["members"], ["raft", "peers"]]
    for words in [*views, ["backup", backup], ["restore", backup, "--force"], ["kv", "get", "old/k"]]:
        done = run(*words, "--address", server.address, program=previous)
        assert done.code == 0, done
    assert done.out == "v"


OLD_SHOP = """
import runpy, sys, quorate

with quorate.SyncClient(sys.argv[1], timeout_s=60) as client:
    shop = runpy.run_path(sys.argv[2])["Shop"].on(client)
    shop.order("bob", "milk")
    print(quorate.__version__, *shop.content()["outbox"])
"""


@pytest.mark.slow
def test_two_releases_of_the_library_share_a_replicated_object(cluster: Cluster, previous: tuple[str, str]) -> None:
    """Each reads what the other wrote."""
    (server,) = cluster.form(1).servers
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        shop = Shop.on(client)
        shop.order("ann", "tea")
        command, code = [previous[0], "-c", OLD_SHOP, server.address, getfile(Shop)], Path(previous[1]).parent
        printed = subprocess.check_output(command, cwd=code, env=environment(), text=True, timeout=DEADLINE_S)
        shop.order("cem")
        assert printed == f"{VERSIONS[PREVIOUS]} ann bob\n"
        assert (shop.content()["outbox"], shop.content()["sold"]) == (["ann", "bob", "cem"], 2)


@pytest.mark.slow
def test_status_shows_what_waits_for_the_last_old_server(cluster: Cluster, previous: tuple[str, str]) -> None:
    """The level also waits while that server is down, and rises when it is back with this release."""
    last, asked, _ = cluster.add(), cluster.add(), cluster.add()
    last.program = previous
    for server in cluster.servers:
        server.start()
    cluster.agree()

    def shows(*lines: str) -> bool:
        shown = " ".join(asked.cli("status").out.split())
        return all(line in shown for line in lines)

    waits = f"upgrade level {LEVEL} is waiting for s0"
    wait_until("both releases show", lambda: shows(f"releases {VERSIONS[PREVIOUS]}: s0; {__version__}: s1, s2", waits))

    last.stop()
    wait_until("it is missed", lambda: asked.ask("members")[0]["status"] == "failed")
    wait_until("the level still waits", lambda: shows("no answer: s0", waits))

    def is_done() -> bool:
        status = asked.cli("status", "--format", "json").json
        releases = [(row["version"], row["known_level"]) for row in status["servers"]]
        return (status["level"], status["upgrade"], releases) == (LEVEL, None, [(__version__, LEVEL)] * 3)

    last.program = PROGRAM
    last.start()
    cluster.agree()
    wait_until("nothing waits", is_done)


@pytest.mark.slow
def test_an_older_file_of_a_release_before_is_not_opened_with_a_newer_log(
    cluster: Cluster, old: tuple[str, str], tmp_path: Path
) -> None:
    """It was copied before the upgrade, and put back after the server was killed."""
    server = cluster.add()
    server.program = old
    server.start()
    cluster.agree()
    server.stop()
    copy = shutil.copy(server.data_dir / "raft.db", tmp_path)
    server.start()
    cluster.agree()
    server.put("k", "v")
    server.stop()
    server.program = PROGRAM
    server.start()
    cluster.agree()
    server.put("k", "w")
    server.kill()

    shutil.copy(copy, server.data_dir / "raft.db")
    checked = run("check", str(server.data_dir))
    assert checked.code == 1
    assert checked.out.startswith("raft.db-wal: it does not belong to the raft.db next to it")
