"""Indexes of tables on real servers: across a restore, a kill and an upgrade, and with limited keys."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from quorate import Duplicate, Refused, Replicated, SyncClient, Table, command, query
from quorate.testing import count_requests
from tests.cluster.harness import generate
from tests.support.cluster import Cluster, Server

pytestmark = pytest.mark.cluster

DEFINITIONS = "replicated/site/default/~index/users/"


@dataclass
class User:
    """A row."""

    email: str


class OldSite(Replicated, name="site"):
    """Code without the index."""

    users: Table[int, User]

    @command
    def add(self, emails: dict[int, str]) -> None:
        """Assign rows."""
        self.users.update({key: User(email) for key, email in emails.items()})


class Site(OldSite, name="site"):
    """Code with it."""

    users: Table[int, User] = Table(unique=["email"])

    @query
    def ids_of(self, email: str) -> list[int]:
        """A lookup."""
        return [key for key, _ in self.users.by("email").find(email)]

    @query
    def count(self, prefix: str) -> int:
        """A count."""
        return self.users.by("email").count(prefix=prefix)

    @command
    def add_next(self, prefix: str) -> None:
        """A write that rests on a count."""
        number = self.count(prefix)
        self.users[-1 - number] = User(f"{prefix}{number}")


class Accounts(Site, name="site"):
    """Code that ignores case."""

    users: Table[int, User] = Table(ignore_case=["email"])


def start(server: Server) -> Server:
    server.start()
    server.wait_ready()
    return server


@pytest.mark.slow
def test_no_lookup_waits_for_its_index_after_a_return_from_backups_or_a_restore(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "target").mkdir()
    server = start(cluster.add("--backup-to", str(tmp_path / "target")))
    with SyncClient(server.address, timeout_s=60) as client:
        for first in range(0, 24_000, 4_000):
            OldSite.on(client).add({key: f"{key}@x" for key in range(first, first + 4_000)})
        assert Site.on(client).ids_of("7@x") == [7]
    assert server.cli("backup", str(tmp_path / "backup")).code == 0
    assert server.stop() == 0
    shutil.rmtree(server.data_dir)
    cluster.servers.append(Server(cluster.folder, "apart", cluster.port(1)))

    for one in cluster.servers:
        start(one)
        assert one is server or one.cli("restore", str(tmp_path / "backup")).code == 0
        with SyncClient(one.address, timeout_s=60) as client, count_requests() as cost:
            assert Site.on(client).ids_of("23999@x") == [23_999]
        assert cost.fetches == 1


@pytest.mark.long
def test_an_index_is_added_to_a_large_table_and_outlasts_a_restore_and_a_kill(cluster: Cluster, tmp_path: Path) -> None:
    """No commit could validate a scan of so many rows."""
    servers = list(cluster.form().running)
    with SyncClient(*(one.address for one in servers), timeout_s=30) as client:
        site = Site.on(client)
        for first in range(0, 12_000, 4_000):
            OldSite.on(client).add({key: f"{key}@x" for key in range(first, first + 4_000)})
        with pytest.raises(Duplicate):
            site.add({-1: "11999@x"})
        assert servers[0].cli("backup", str(tmp_path / "backup")).code == 0
        site.add({7: "seven", -1: "7@x"})
        assert site.ids_of("7@x") == [-1]

        assert servers[0].cli("restore", str(tmp_path / "backup"), "--replace").code == 0
        site.add({-2: "seven"})
        assert (site.ids_of("7@x"), site.ids_of("seven")) == ([7], [-2])

        cluster.leader().kill()
        assert site.ids_of("seven") == [-2]


def test_a_key_that_only_reads_finds_rows_with_and_without_the_definition(cluster: Cluster, tmp_path: Path) -> None:
    """A key for one instance may define the index."""
    cluster.key = generate(tmp_path / "cluster.key")
    rights = "--client-of", str(cluster.key), "--prefix", "replicated/site/default/", "--role"
    reads, writes = (generate(tmp_path / f"{role}.key", *rights, role) for role in ("read", "write"))
    address = cluster.form(1).leader().address
    with (
        SyncClient(address, key=reads, timeout_s=30) as reader,
        SyncClient(address, key=writes, timeout_s=30) as writer,
    ):
        OldSite.on(writer).add({1: "a"})
        assert Site.on(reader).ids_of("a") == Site.on(reader).ids_of.stale("a").answer == [1]
        assert Site.on(reader).count("a") == Site.on(reader).count.stale("a").answer == 1
        assert not writer.kv.list(DEFINITIONS).items

        Site.on(writer).add({2: "b"})
        assert writer.kv.list(DEFINITIONS).items
        assert Site.on(reader).ids_of("b") == [2]
        Site.on(writer).add_next("b")
        assert Site.on(reader).count("b") == 2
        with pytest.raises(Refused):
            Site.on(reader, "other").count("b")
