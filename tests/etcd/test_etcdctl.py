"""Every command of etcdctl works against Quorate, or says what to use instead."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import pytest

from tests.etcd.servers import endpoint, form, post
from tests.support.bad_memory import BAD_MEMORY, FRAGILE
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.etcd


class Running:
    """A command that goes on until it is interrupted."""

    def __init__(self, process: subprocess.Popen[bytes], output: IO[bytes]) -> None:
        self.process = process
        self._output = output

    @property
    def said(self) -> str:
        return os.pread(self._output.fileno(), 1 << 24, 0).decode()

    def wait_for(self, pattern: str) -> None:
        wait_until(f"etcdctl says {pattern!r}", lambda: re.search(pattern, self.said))

    def type(self, line: str) -> None:
        assert self.process.stdin is not None
        os.write(self.process.stdin.fileno(), f"{line}\n".encode())


class Etcdctl:
    """etcdctl with its endpoints. Commands are split at spaces."""

    def __init__(self, *servers: Server | str, user: str = "") -> None:
        endpoints = ",".join(one if isinstance(one, str) else endpoint(one) for one in servers)
        patience = ("--dial-timeout=60s", "--command-timeout=60s", "--keepalive-timeout=60s")
        self._command = ["etcdctl", f"--endpoints={endpoints}", f"--user={user}", *patience]

    def __call__(self, command: str, stdin: str = "", *, fails: bool = False) -> str:
        done = subprocess.run(
            self._command + command.split(),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return (done.stderr if fails else done.stdout).strip()

    def json(self, command: str) -> Any:
        return json.loads(self(f"--write-out=json {command}"))

    def revision(self, command: str = "get any") -> int:
        return int(self.json(command)["header"]["revision"])

    def wait_for_keys(self, prefix: str, count: int) -> None:
        wait_until(f"{prefix} has {count} keys", lambda: self.json(f"get --prefix {prefix}").get("count", 0) == count)

    @contextmanager
    def running(self, command: str) -> Iterator[Running]:
        words = self._command + command.split()
        with TemporaryFile() as file, subprocess.Popen(words, stdin=subprocess.PIPE, stdout=file, stderr=file) as one:
            running = Running(one, file)
            try:
                yield running
            finally:
                one.kill()
                print(f"etcdctl {command}:\n{running.said[-2000:]}")


@pytest.fixture
def ctl(shared: Cluster) -> Etcdctl:
    """etcdctl, which knows all three servers."""
    return Etcdctl(*shared.servers)


def test_keys_are_printed_as_with_etcd(ctl: Etcdctl, etcd: str) -> None:
    """put, get, del and txn."""
    txn = 'value("k/a") = "3"\nversion("k/a") > "1"\n\nput k/a won\nget k/ --prefix\n\ndel k/b\n\n'
    story = [
        *[("put k/a 1", ""), ("put k/b 2", ""), ("put k/a 3 --prev-kv", ""), ("put k/b --ignore-value", "")],
        *[("get k/a", ""), ("get k/none", ""), ("get k/a k/b", ""), ("get k/ --prefix --keys-only", "")],
        ("get k/ --prefix --sort-by=VALUE --order=DESCEND --limit=1", ""),
        *[("txn", txn), ("txn", txn), ("put k/large", "v" * 1_000_000), ("get k/large", "")],
        *[("del k/a --prev-kv", ""), ("del k/ --prefix", "")],
    ]

    assert [ctl(*step) for step in story] == [Etcdctl(etcd)(*step) for step in story]
    assert "etcdserver: request is too large" in ctl("put k/larger", "v" * 1_900_000, fails=True)


def test_the_past_is_readable_until_a_compaction(shared: Cluster) -> None:
    """get --rev, compaction."""
    ctl = Etcdctl(shared.leader())
    old, new = ctl.revision("put past old"), ctl.revision("put past new")
    assert ctl(f"get past --rev={old}") == "past\nold"

    ctl(f"compaction {new}")

    assert "has been compacted" in ctl(f"get past --rev={old}", fails=True)
    assert "has been compacted" in ctl(f"watch past --rev={old}", fails=True)


def test_watches_share_a_stream(ctl: Etcdctl, shared: Cluster) -> None:
    """They see what Quorate's own client writes, and tell their progress."""
    first = ctl.revision("put w/a 1")
    with ctl.running("watch --interactive") as watch:
        watch.type(f"watch w/ --prefix --prev-kv --rev={first}")
        watch.type(f"watch own --rev={first}")
        ctl("del w/a")
        watch.wait_for("^PUT\nw/a\n1\nDELETE\nw/a\n1\nw/a\n\n")
        last = shared.servers[0].put("own", "2")
        watch.wait_for("PUT\nown\n2\n")
        watch.type("progress")
        watch.wait_for(f"progress notify: {last}")


def test_a_lease_takes_its_keys_along(ctl: Etcdctl) -> None:
    """lease grant, list, timetolive, keep-alive and revoke."""
    lease = ctl("lease grant 600").split()[1]
    ctl(f"put leased v --lease={lease}")
    assert lease in ctl("lease list")
    assert "attached keys([leased])" in ctl(f"lease timetolive {lease} --keys")
    assert "TTL(600)" in ctl(f"lease keep-alive --once {lease}")
    with ctl.running(f"lease keep-alive {lease}") as keeper:
        keeper.wait_for("keepalived")

    ctl(f"lease revoke {lease}")

    assert ctl("get leased") == ""
    assert "already expired" in ctl(f"lease timetolive {lease}")


def test_a_lock_has_one_holder(ctl: Etcdctl) -> None:
    """The second runs its command when the first lets go."""
    with ctl.running("lock job --ttl=600") as first:
        first.wait_for("job/")
        with ctl.running("lock job --ttl=600 echo mine") as second:
            ctl.wait_for_keys("job/", 2)
            assert second.said == ""
            first.process.send_signal(signal.SIGINT)
            assert second.process.wait(DEADLINE_S) == 0
            assert second.said == "mine\n"


def test_an_election_is_observed(ctl: Etcdctl) -> None:
    """The second candidate wins when the first resigns."""
    with ctl.running("elect chief one") as first, ctl.running("elect --listen chief") as observer:
        first.wait_for("one")
        observer.wait_for("one")
        with ctl.running("elect chief two") as second:
            ctl.wait_for_keys("chief/", 2)
            assert second.said == ""
            first.process.send_signal(signal.SIGINT)
            second.wait_for("two")
            observer.wait_for("two")


@pytest.mark.parametrize("prefix", ["out/", "in/"])
def test_a_mirror_follows(shared: Cluster, etcd: str, prefix: str) -> None:
    """From Quorate to etcd, and the other way."""
    ours = endpoint(shared.servers[1])
    source, target = (ours, etcd) if prefix == "out/" else (etcd, ours)
    write, read = Etcdctl(source), Etcdctl(target)
    write(f"put {prefix}old 1")
    with write.running(f"make-mirror --prefix={prefix} --dest-prefix=copy/ {target}"):
        read.wait_for_keys("copy/", 1)
        write(f"put {prefix}new 2")
        write(f"del {prefix}old")
        wait_until("the mirror has both changes", lambda: read("get copy/ --prefix") == "copy/new\n2")


def test_one_endpoint_leads_to_all(shared: Cluster) -> None:
    """member list, endpoint health, status and hashkv, alarm, defrag."""
    ctl = Etcdctl(shared.servers[2])
    urls = {one.name: [f"http://{endpoint(one)}"] for one in shared.servers}
    revision = ctl.revision("put hashed 1")
    shared.same_state()  # A server that lags refuses to hash a revision that it does not have yet.

    assert {one["name"]: one["clientURLs"] for one in ctl.json("member list")["members"]} == urls
    assert [one["health"] for one in ctl.json("endpoint health --cluster")] == [True] * 3
    assert ctl("endpoint status --cluster").count("true") == 1
    hashes = [one["HashKV"]["hash"] for one in ctl.json(f"endpoint hashkv --cluster --rev={revision}")]
    assert hashes == hashes[:1] * 3
    assert ctl("alarm list") == ctl("alarm disarm") == ""
    assert ctl("defrag --cluster").count("Finished") == 3


def test_the_lead_is_moved(ctl: Etcdctl, shared: Cluster) -> None:
    """move-leader."""
    heir = shared.followers()[0]
    (number,) = [one["ID"] for one in ctl.json("member list")["members"] if one["name"] == heir.name]

    assert "Leadership transferred" in ctl(f"move-leader {number:x}")

    shared.agree()
    assert shared.leader() is heir


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("member add new --peer-urls=http://127.0.0.1:1", "--peer"),
        ("member remove 1", "quorate leave"),
        ("member update 1 --peer-urls=http://127.0.0.1:1", "--bind"),
        ("member promote 1", "--max-voters"),
        ("auth enable", "--http-tokens"),
        ("auth disable", "--http-tokens"),
        ("user add u:p", "quorate tokens"),
        ("user delete u", "quorate tokens"),
        ("user passwd u --interactive=false", "quorate tokens"),
        ("user grant-role u r", "quorate tokens"),
        ("user revoke-role u r", "quorate tokens"),
        ("role add r", "quorate tokens"),
        ("role delete r", "quorate tokens"),
        ("role grant-permission r read k", "quorate tokens"),
        ("role revoke-permission r k", "quorate tokens"),
    ],
)
def test_other_commands_say_what_to_use(shared: Cluster, command: str, advice: str) -> None:
    """`migrate`, `snapshot restore` and `snapshot status` are missing here: they work on files, and ask no server."""
    said = Etcdctl(shared.servers[0])(command, "secret\n", fails=True)

    assert advice in said.splitlines()[-1]


def test_a_snapshot_is_a_backup(three: Cluster, tmp_path: Path) -> None:
    """It is saved from a follower.  etcdctl refuses a file whose size leaves no room for a SHA-256."""
    follower, file = three.followers()[0], tmp_path / "snapshot.db"
    ctl = Etcdctl(follower)
    for number in range(5):
        three.leader().put(f"k{number}", os.urandom(700_000))
    ctl(f"put leased v --lease={ctl.json('lease grant 600')['ID']:x}")
    before = ctl.json("get --from-key a")["kvs"]

    assert ctl(f"snapshot save {file}") == f"Snapshot saved at {file}"
    ctl("del --prefix k")
    ctl("put later v")

    assert "is sound: 6 keys" in run("check", str(file)).out
    assert follower.cli("restore", str(file), "--replace").code == 0
    assert ctl.json("get --from-key a")["kvs"] == before


@pytest.mark.long
def test_a_snapshot_of_a_store_in_dispute_is_marked(cluster: Cluster, tmp_path: Path) -> None:
    """etcdctl cannot say so, but `check` does."""
    cluster.may_differ, sound, cluster.program = True, cluster.program, BAD_MEMORY
    bad, good = form(cluster, count=2).servers
    good.stop()
    good.program = sound
    good.start()
    cluster.agree()
    Etcdctl(bad)(f"snapshot save {tmp_path}/before.db")
    bad.put("k", FRAGILE)
    bad.wait_status("it knows of the dispute", lambda said: bool(said["sides"]))

    Etcdctl(bad)(f"snapshot save {tmp_path}/after.db")

    before, after = (run("check", f"{tmp_path}/{name}.db") for name in ("before", "after"))
    assert (before.code, before.err, after.code) == (0, "", 0)
    assert "the backup is in doubt" in after.err


def test_a_server_without_a_majority_gives_no_snapshot(three: Cluster) -> None:
    """Its copy may lack acknowledged writes.  etcdctl would ask again until its own deadline."""
    survivor, other = three.followers()
    for server in (three.leader(), other):
        server.kill()

    assert post(endpoint(survivor), "maintenance/snapshot", {})[0] == 503


def test_a_snapshot_of_etcd_itself_is_recognized(etcd: str, tmp_path: Path) -> None:
    """Both come from the same command."""
    Etcdctl(etcd)(f"snapshot save {tmp_path}/snapshot.db")

    assert "quorate move" in run("check", f"{tmp_path}/snapshot.db").error


def test_a_user_is_a_token(cluster: Cluster, tmp_path: Path) -> None:
    """--user, and the commands that show users and roles. No log has the password."""
    file = str(tmp_path / "tokens.toml")

    def token(*words: str) -> str:
        command = [sys.executable, "-m", "quorate", "tokens", "generate", file, "--role", "write", "--name", *words]
        return subprocess.check_output(command, text=True).strip()

    of_root, of_shop = token("root"), token("shop", "--prefix", "shop/")
    (server,) = form(cluster, "--http-tokens", file, "--log-level", "debug", count=1).servers
    root, shop = Etcdctl(server, user=f"root:{of_root}"), Etcdctl(server, user=f"shop:{of_shop}")

    revision = shop.revision("put shop/cart 1")
    assert shop("lock shop/job --ttl=600 echo mine") == "mine"
    with shop.running(f"watch shop/cart --rev={revision}") as watch:
        watch.wait_for("shop/cart\n1")
    for command in ("put till 1", "get till", "watch till", "user list"):
        assert "permission denied" in shop(command, fails=True)
    assert "user name is empty" in Etcdctl(server)("get shop/cart", fails=True)
    assert "authentication failed" in Etcdctl(server, user=f"root:{of_shop}")("get till", fails=True)
    assert root("user list") == root("role list") == "root\nshop"
    assert "Roles: shop" in root("user get shop")
    assert "prefix shop/" in root("role get shop")
    assert of_shop not in server.log_text()


def test_a_watch_outlives_its_server(three: Cluster) -> None:
    """The server is stopped and killed. The client resumes, and sees each change once."""
    watched, other = three.followers()
    ctl = Etcdctl(other)
    with Etcdctl(watched).running(f"watch k --rev={ctl.revision('put k first')}") as watch:
        watch.wait_for("first\n")
        for end in (watched.stop, watched.kill):
            end()
            ctl(f"put k {end.__name__}")
            watched.start()
            watch.wait_for(f"{end.__name__}\n")

        assert watch.said == "PUT\nk\nfirst\nPUT\nk\nstop\nPUT\nk\nkill\n"
    assert "Traceback" not in watched.log_text()


def test_a_server_without_the_extra_says_what_to_install(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In etcdctl's own output. JSON works there, or the server would not count as formed."""
    (tmp_path / "hpack.py").write_text("raise ModuleNotFoundError(name='hpack')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    (server,) = form(cluster, count=1).servers

    for command in ("get k", "put k", "watch k", "member list"):
        assert "install the extra grpc" in Etcdctl(server)(command, "v" * 200_000, fails=True)
    server.wait_log("install the extra grpc")


@pytest.mark.long
def test_the_checks_run(three: Cluster) -> None:
    """check datascale, and check perf, whose verdict depends on the machine."""
    ctl = Etcdctl(*three.servers)

    assert "PASS" in ctl("check datascale")
    with ctl.running("check perf") as check:
        check.process.wait(2 * DEADLINE_S)
        assert "Throughput" in check.said
        assert "too many errors" not in check.said
