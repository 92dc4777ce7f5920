"""Servers under a memory limit. The limit is pretended, which needs no root, and the memory is their own."""

import asyncio
import os
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from bench.harness.usage import peak_rss_mb
from quorate import Client, Put, Queue, Replicated, StoreFull, SyncClient, Table, command, consume, query
from tests.support.other_ports import etcdctl, http
from tests.support.releases import LEVEL_5, program_of
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.operating, pytest.mark.slow]

LIMITED = """
import runpy, sys
from pathlib import Path
from transport.system import memory

file, real_own = Path(sys.argv.pop(1)), memory.anonymous_bytes

def pretended():
    return [int(mib) << 20 for mib in file.read_text().split()]

def use():
    limit, used, _ = pretended()
    return memory.MemoryUse(used or real_own(), limit)

memory._limits = lambda _: [use()]
memory.anonymous_bytes = lambda: pretended()[2] or real_own()
runpy.run_module("quorate", run_name="__main__")
"""


@dataclass
class Note:
    text: str


class Desk(Replicated, name="desk"):
    notes: Table[int, Note]
    inbox: Queue[int]

    @command
    def post(self, number: int) -> None:
        self.inbox.append(number)

    @command
    def note(self, first: int, count: int = 1) -> None:
        self.notes.update({number: Note(os.urandom(200).hex()) for number in range(first, first + count)})

    @query
    def count(self) -> int:
        return len(self.notes)


class IndexedDesk(Replicated, name="desk"):
    notes: Table[int, Note] = Table(index=["text"])
    inbox: Queue[int]

    @query
    def has(self, text: str) -> bool:
        return any(self.notes.by("text").find(text))


@pytest.fixture
def limit(tmp_path):
    """Sets a server's limit in MiB, also while it runs.

    used: by its whole container; 0 for the server's own memory.
    own: the server's part of that; 0 for its real memory. The rest then shrinks whenever the server grows.
    """

    def set_limit(server, mib, used=0, own=0):
        (tmp_path / "next").write_text(f"{mib} {used} {own}")
        server.program = [sys.executable, "-c", LIMITED, str((tmp_path / "next").replace(tmp_path / server.address))]
        return server

    return set_limit


def burst(server, mib):
    """Send values that do not compress, all at once; returns how many MiB were taken."""

    async def put(client, number):
        with suppress(StoreFull):
            await client.kv.put(f"blob/{number}", os.urandom(256 << 10))
            return 0.25
        return 0

    async def put_all():
        async with Client(server.address, timeout_s=DEADLINE_S) as client:
            return sum(await asyncio.gather(*(put(client, number) for number in range(4 * mib))))

    return asyncio.run(put_all())


def mapped_files_mb(pid):
    """The resident pages of programs and libraries. At a limit the kernel drops them, so they cause no kill."""
    return int(Path(f"/proc/{pid}/status").read_text().split("RssFile:")[1].split()[0]) / 1024


def wait_full(*servers, is_full=True):
    for server in servers:
        server.wait_status(f"full is {is_full}", lambda now: bool(now["store_full"]) == is_full and not now["starting"])


def test_a_burst_is_cut_off_and_deletes_make_room(cluster, limit):
    server = limit(cluster.add(), 160)
    server.start()
    cluster.agree()
    assert 2 < burst(server, 70) < 60
    assert server.cli("kv", "delete", "--prefix", "blob/").code == 0
    wait_full(server, is_full=False)
    assert burst(server, 2) == 2


def test_a_majority_decides_and_a_full_store_goes_on_with_all_but_growth(cluster, limit):
    for index in range(3):
        limit(cluster.add("--etcd", f"127.0.0.1:{cluster.port(index) + 2}"), 300).start()
    cluster.agree()
    leader, (follower, other) = cluster.leader(), cluster.followers()
    # Other processes will take 202 MiB, which leaves a budget of less than 10 MiB.
    assert burst(leader, 14) == 14
    with SyncClient(follower.address, timeout_s=DEADLINE_S) as client:
        desk = Desk.on(client)
        desk.note(0)
        limit(leader, 300, used=266, own=64)
        wait_until("it warns", lambda: "too little memory" in str(leader.ask("health")["warnings"]))
        desk.post(1)

        limit(other, 300, used=266, own=64)
        wait_full(*cluster.servers)
        with pytest.raises(StoreFull, match="memory limit"):
            desk.note(2)
        assert follower.cli("kv", "put", "new", "1").code == 6
        assert http(follower, "PUT", "/v1/kv/new?timeout=60").status == 507
        assert "database space exceeded" in etcdctl(follower, "put", "new", "1")
        assert "[!]alarm: the store is full" in follower.cli("health").out
        wait_until("health names the largest", lambda: "`quorate sizes` is" in str(follower.ask("health")["alarms"]))
        assert "of its budget" in follower.cli("sizes").out

        desk.note(0)
        assert "held" in etcdctl(follower, "lock", "door", "echo", "held")
        with client.lock("door"), consume(desk.inbox, desk.note):
            wait_until("the job has stored its result", lambda: desk.count() == 2)

        leader.kill()
        with pytest.raises(StoreFull):
            desk.note(2)
        limit(other, 1000)
        wait_full(follower, other, is_full=False)
        desk.note(2)
    cluster.same_state([follower, other])


def test_values_that_compress_worse_than_those_they_replace_are_refused_before_the_kill(cluster, limit):
    server = limit(cluster.add(), 160)
    server.start()
    cluster.agree()
    batches = [[f"row/{number}/{key}" for key in range(128)] for number in range(120)]
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:

        def overwrite(value):
            for keys in batches:
                client.kv.put_many({key: value(8_000) for key in keys})

        overwrite(bytes)
        with pytest.raises(StoreFull):
            overwrite(os.urandom)
        client.kv.put(batches[0][0], os.urandom(8_000))
    # A snapshot in progress holds the old values, which lowers the budget until the snapshot is written.
    server.wait_status("the data is within a tenth of its budget", lambda now: now["store_budget_ratio"] < 1.1)
    assert peak_rss_mb(server.pid) - mapped_files_mb(server.pid) < 160


def test_an_index_an_import_and_a_restore_are_refused_if_they_do_not_fit(cluster, limit, tmp_path):
    server, backup, rows = limit(cluster.add(), 200), str(tmp_path / "backup"), str(tmp_path / "rows.jsonl")
    server.start()
    cluster.agree()
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        for first in range(0, 20_000, 1_000):
            Desk.on(client).note(first, 1_000)
        assert server.cli("backup", backup).code == server.cli("export", rows).code == 0
        limit(server, 200, used=172)
        wait_full(server)
        assert not IndexedDesk.on(client).has("this")
        server.wait_log("a new index of .* does not fit")
        client.kv.delete(client.kv.list("replicated/desk/", limit=9).items[-1].key)
        assert server.cli("restore", backup, "--replace").code == 6
        refused = server.cli("import", rows)
        assert refused.code == 6
        assert "memory limit; the rows imported so far are kept" in refused.err
        assert Desk.on(client).count() == 19_999

        limit(server, 200, used=169)
        wait_until("a full store is replaced", lambda: server.cli("restore", backup, "--replace").code == 0)
        assert Desk.on(client).count() == 20_000


def test_an_upgraded_cluster_over_its_budget_takes_writes_until_near_the_kill(cluster, limit, tmp_path):
    server = cluster.add()
    server.program = program_of(tmp_path / "old", LEVEL_5)
    server.start()
    cluster.agree()
    burst(server, 12)
    for start in range(2):
        server.kill()
        limit(server, 300, used=266).start()
        server.wait_status("it has an alarm", lambda status: status.get("store_over_budget"))
        server.put(f"start/{start}", "")
    limit(server, 300, used=272)
    wait_full(server)


def test_the_stricter_count_of_level_8_keeps_a_store_of_level_7_writable(cluster, limit, tmp_path):
    """The budget is 13 MiB. The leased keys take 15 MiB, of which level 7 counts a tenth."""
    server = cluster.add()
    server.program = program_of(tmp_path / "old", "0.7.0")
    server.start()
    cluster.agree()
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        lease = client.kv.grant(3_600)
        for first in range(0, 7_500, 100):
            client.kv.txn([], [Put(f"{first + number:x<2000}", b"", lease) for number in range(100)])
    for start in range(2):
        server.kill()
        limit(server, 120, used=60).start()
        server.wait_status("it has an alarm", lambda now: now.get("store_over_budget"))
        assert server.cli("kv", "put", f"start/{start}", "1").code == 0


@pytest.mark.parametrize("option", ["--no-memory-guard", "--quota=1GiB"])
def test_the_guard_can_be_turned_off(cluster, limit, option):
    server = limit(cluster.add(option), 200, used=199)
    server.start()
    cluster.agree()
    assert burst(server, 12) == 12


def test_an_instance_is_restored_only_if_memory_has_room_for_both_copies(cluster, limit, tmp_path):
    server, backup = limit(cluster.add(), 256), str(tmp_path / "backup")
    server.start()
    server.wait_ready()
    server.put("replicated/desk/small/n", "1")
    for number in range(1_000):
        if server.status().get("store_budget_ratio", 0) > 0.5:
            break
        server.put(f"replicated/desk/large/files/{number}", os.urandom(1 << 20))
    assert server.cli("backup", backup).code == 0
    server.put("replicated/desk/small/n", "2")
    refused = server.cli("restore", backup, "--replace", "--instance", "desk/large")
    assert "no room for a second copy" in refused.err
    assert server.cli("restore", backup, "--replace", "--instance", "desk/small").code == 0
    assert server.get("replicated/desk/small/n") == b"1"
