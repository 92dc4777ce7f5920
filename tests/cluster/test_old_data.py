"""What an earlier release has left on disks is opened whole: data directories, a backup, keys and tokens."""

from __future__ import annotations

import shutil
import urllib.request
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from quorate import __version__
from storage.kv_protocol import Changed, Leased, decode_result, lease_of, revoke
from storage.levels import LEVEL
from tests.support.cluster import Cluster, State
from tests.support.command import PROGRAM, run
from tests.support.fixtures import made
from tests.support.releases import unpack
from tests.support.waiting import wait_until
from transport.client.protocol import SESSION_PROPOSE, SessionCommands

pytestmark = pytest.mark.cluster


class Left:
    """The files of a release in a folder, and what it said was in them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.expected: dict[str, Any] = unpack(folder)

    @property
    def state(self) -> State:
        """The store's keys with values and revisions."""
        return {key: (b64decode(value), revision) for key, value, revision in self.expected["store"]["state"]}


@pytest.fixture
def left(tmp_path: Path) -> Left:
    """A copy of this test's own."""
    return Left(tmp_path)


@pytest.fixture
def store(left: Left) -> Iterator[Cluster]:
    """The three servers of the store, not started, at other ports than they had."""
    for cluster in made(left.folder / "store"):
        for _ in range(3):
            cluster.add()
        cluster.servers[0].options = (*left.expected["store"]["tagged"], "--peer", cluster.servers[1].address)
        yield cluster


def test_a_cluster_goes_on_where_it_was(left: Left, store: Cluster) -> None:
    """Two were killed and have a WAL.  Keys, values and revisions, members and tags, the lease and the session: all."""
    expected = left.expected["store"]
    directories = [path.parent for path in left.folder.glob("*/*/raft.db")]
    assert len(directories) == 6
    for directory in directories:
        checked = run("check", str(directory))
        assert (checked.code, checked.err) == (0, ""), checked

    for server in store.servers:
        server.start()
    store.agree()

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


def test_a_state_machine_of_ones_own(left: Left) -> None:
    """Its snapshot and the log behind it."""
    for cluster in made(left.folder / "counter"):
        server = cluster.add("--app", "examples.counter:Counter")
        server.start()
        cluster.agree()
        with server.client() as client:
            assert int(client.read(b"")) == left.expected["counter"]["count"]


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


def test_the_releases_take_turns(cluster: Cluster, old: tuple[str, str]) -> None:
    """An upgrade that is taken back, and made after all: each opens what the other one leaves when it is killed.

    That can be done until every server has the new release.
    """
    other, server = cluster.add(), cluster.add()
    other.program = old
    other.start()
    for number, program in enumerate([PROGRAM, old, PROGRAM]):
        server.program = program
        server.start()
        cluster.agree()
        assert sorted(cluster.same_state()) == [f"k{one}" for one in range(number)]
        server.put(f"k{number}", "v")
        server.kill()
    checked = run("check", str(server.data_dir))
    assert checked.code == 0, checked


def test_status_shows_what_waits_for_the_last_old_server(cluster: Cluster, old: tuple[str, str]) -> None:
    """The level also waits while that server is down, and rises when it is back with this release."""
    last, asked, _ = cluster.add(), cluster.add(), cluster.add()
    last.program = old
    for server in cluster.servers:
        server.start()
    cluster.agree()

    def shows(*lines: str) -> bool:
        shown = " ".join(asked.cli("status").out.split())
        return all(line in shown for line in lines)

    waits = f"upgrade level {LEVEL} waits for s0; it brings etcd's API"
    wait_until("both releases show", lambda: shows(f"releases 0.1.0: s0; {__version__}: s1, s2", waits))
    assert "ask a server of 0.2.0 or later" in last.cli("status").out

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
    assert checked.out.startswith("raft.db-wal: it does not belong to the raft.db beside it")
