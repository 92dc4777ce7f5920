"""No backup, restore, recovery or move makes a key with a deadline permanent, and a backup's age counts."""

import os
import subprocess
import time
from io import BytesIO

import pytest

from quorate import Queue, Replicated, SyncClient, Table, command, query
from storage.backup.file_format import BackupReader, BackupWriter, Head
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.etcd_protocol import DeadlinesRequest
from storage.kv.messages.protocol import encode, etcd_result
from storage.kv.state.stored_values import first_head, with_deadline
from tests.etcd.servers import endpoint, form
from tests.support.command import PROGRAM, environment, run
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster

HOUR_MS = 3_600_000


class Site(Replicated, name="site"):
    """Logins and mail."""

    logins: Table[str, int] = Table(expiring=True)
    outbox: Queue[str]

    @command
    def post(self, mail: str, delay_s: float) -> None:
        self.outbox.append(mail, delay_s=delay_s)

    @command
    def take(self) -> None:
        self.outbox.popleft()

    @query
    def ready(self) -> list[str]:
        return list(self.outbox)

    @command
    def log_in(self, ttl_s: float | None) -> None:
        self.logins.set("ann", 1, ttl_s=ttl_s)

    @command
    def replace(self) -> None:
        del self.logins["ann"]
        self.logins.set("ann", 2, ttl_s=None)


def put(server, value=b"v", **ttls_ms):
    """Write keys under k/, each with its time to live."""
    expiries = {f"k/{name}": ttl_ms for name, ttl_ms in ttls_ms.items()}
    with server.client() as client:
        client.propose(encode(TimedCommit(writes=dict.fromkeys(expiries, value), expiries=expiries)))


def deadlines(server):
    """Those of all keys."""
    keys = [*server.state()]
    with server.client() as client:
        found = etcd_result(client.read(encode(DeadlinesRequest([key.encode() for key in keys]))))
    return dict(zip(keys, found.deadlines, strict=True))


def aged(path, *, has_heads=True):
    """A backup of which one key has expired since; returns the deadlines that a restore has to leave."""
    now_ms = int(time.time() * 1000)
    ends = {"k/lasts": now_ms + HOUR_MS, "k/over": now_ms - 1000, "k/permanent": 0}
    with path.open("wb") as file:
        backup, pairs = BackupWriter(file, Head(5, "0a" * 8, time.time() - 600, "0.4.0")), [(k, b"v") for k in ends]
        if has_heads:
            backup.add(pairs, heads=[with_deadline(first_head(1), end) for end in ends.values()])
        else:
            backup.add(pairs, deadlines={key: end for key, end in ends.items() if end})
        backup.end()
    del ends["k/over"]
    return ends


def about(ends):
    """Equal to deadlines that were sent as durations."""
    return pytest.approx(ends, abs=DEADLINE_S * 1000)


@pytest.mark.slow
def test_a_restore_brings_the_backups_deadlines_and_no_others(cluster, tmp_path):
    server, file = cluster.form(1).leader(), tmp_path / "b"
    for has_heads, mode in (False, ["--force"]), (False, ["--force", "--replace"]), (True, ["--force"]):
        put(server, lasts=0, over=0, permanent=HOUR_MS)
        ends = aged(file, has_heads=has_heads)
        assert server.cli("restore", str(file), *mode).code == 0
        assert deadlines(server) == ends

    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        client.kv.put("k/lasts", "leased", lease=client.kv.grant(600))
        assert server.cli("backup", str(file)).code == 0
        client.kv.delete("k/lasts")
    assert server.cli("restore", str(file), "--replace").code == 0
    assert deadlines(server) == ends


@pytest.mark.long
def test_a_tenants_restore_in_batches_keeps_deadlines(cluster, tmp_path):
    cluster.key = key = tmp_path / "cluster.key"
    tenant, file = str(tmp_path / "tenant.key"), tmp_path / "b"
    run("keys", "generate", str(key))
    run("keys", "generate", tenant, "--client-of", str(key), "--role", "write", "--prefix", "k/")
    server, ends = cluster.form(1).leader(), aged(file)
    restore = "restore", str(file), "--force", "--address", server.address, "--key", tenant
    assert run(*restore).code == 0
    assert deadlines(server) == about(ends)

    put(server, lasts=0)
    assert server.cli("backup", str(file)).code == 0
    put(server, lasts=HOUR_MS, permanent=HOUR_MS)
    assert run(*restore).code == 0
    assert deadlines(server) == {"k/lasts": 0, "k/permanent": 0}


@pytest.mark.long
def test_a_subclass_of_the_store_keeps_deadlines_in_keys_and_in_its_state(cluster, tmp_path):
    server, file = cluster.add("--app", "tests.cluster.fakes:Shop"), tmp_path / "b"
    server.start()
    cluster.agree()
    ends = aged(file)
    assert server.cli("restore", str(file)).code == 0
    assert deadlines(server) == about(ends)
    put(server, lasts=0, permanent=HOUR_MS)
    assert server.cli("restore", str(file), "--replace", "--force").code == 0
    ends, expected = deadlines(server), about(ends)
    assert ends == expected

    put(server, brief=3000)
    assert server.cli("backup", "--state", str(file)).code == 0
    wait_until("it has expired", lambda: server.get("k/brief") is None)
    put(server, lasts=0)
    assert server.cli("restore", str(file), "--replace").code == 0
    assert deadlines(server) == ends


@pytest.mark.long
def test_founders_and_a_recovery_keep_deadlines_and_count_the_outage(cluster, tmp_path):
    target = tmp_path / "backups"
    target.mkdir()
    old = cluster.add("--backup-to", str(target))
    old.start()
    cluster.agree()
    put(old, lasts=HOUR_MS, permanent=0)
    ends = deadlines(old)
    put(old, brief=3000)
    over_at = time.time() + 3
    old.stop()
    wait_until("its time is over", lambda: time.time() > over_at)

    new = cluster.add("--backup-to", str(target))
    new.options = old.options
    new.start()
    cluster.agree([new])
    assert deadlines(new) == ends

    new.kill()
    assert run("recover", "--data-dir", str(new.data_dir), "--yes").code == 0
    new.start()
    cluster.agree([new])
    assert deadlines(new) == ends


@pytest.mark.long
def test_a_backup_into_a_pipe_has_the_deadlines_after_its_server_has_died(cluster):
    leader = cluster.form(3).leader()
    for first in range(0, 200, 20):
        put(leader, os.urandom(32 << 10), **{f"{n:03}": n % 2 * HOUR_MS for n in range(first, first + 20)})
    ends = {key: end for key, end in deadlines(leader).items() if end}
    line = [*PROGRAM, "backup", "-", "--address", leader.address, "--timeout", "60"]
    with subprocess.Popen(line, env=environment(), stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            beginning = process.stdout.read(1)
            leader.kill()
            rest, _ = process.communicate(timeout=DEADLINE_S)
        finally:
            process.kill()

    backup = BackupReader(BytesIO(beginning + rest), "b")
    assert {key: end for _ in backup.pairs() for key, end in backup.deadlines.items()} == ends
    assert not backup.heads, "the last keys were listed"


@pytest.mark.long
def test_a_move_refuses_a_source_with_deadlines(cluster):
    source = form(cluster, count=1).servers[0]
    put(source, lasts=HOUR_MS)
    refused = run("move", endpoint(source), endpoint(source))
    assert "1 key with a deadline" in refused.error
    put(source, lasts=0)
    assert "the same cluster" in run("move", endpoint(source), endpoint(source)).error


@pytest.mark.long
@pytest.mark.parametrize("app", [(), ("--app", "tests.cluster.fakes:Shop")], ids=["at once", "in batches"])
def test_an_item_that_fell_due_in_the_backup_is_ready_after_the_restore(cluster, tmp_path, app):
    server, file = cluster.add(*app), str(tmp_path / "b")
    server.start()
    cluster.agree()
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        site = Site.on(client)
        site.post("later", 3600)
        site.post("soon", 4)
        assert server.cli("backup", file).code == 0
        wait_until("it is due", site.ready)
        site.take()
        assert server.cli("restore", file, "--replace").code == 0
        assert wait_until("it is due again", site.ready) == ["soon"]
    assert sum(map(bool, deadlines(server).values())) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "how", ["atomic", *(pytest.param(one, marks=pytest.mark.long) for one in ("batches", "state"))]
)
def test_a_restored_claim_has_the_time_that_it_had_left(cluster, tmp_path, how):
    app = [] if how == "atomic" else ["--app", "tests.cluster.fakes:Shop"]
    server, file, queue = cluster.add(*app), str(tmp_path / "b"), "replicated/c/i/q/"
    server.start()
    cluster.agree()
    with server.client() as client:
        client.propose(encode(TimedCommit(writes={queue + "1": b"1"})))
        client.propose(encode(Claim(queue, HOUR_MS, ["a"])))
    assert server.cli("backup", *["--state"] * (how == "state"), file).code == 0
    assert server.cli("restore", file, "--replace", "--force").code == 0
    assert deadlines(server) == about({"replicated/c/i/~queue/q/claimed/a/1": time.time() * 1000 + HOUR_MS})
