"""Indexes are built before a call needs them, and small instances get none."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from quorate import Replicated, SyncClient, Table
from quorate.replicated.calls import costs, early_builds
from quorate.testing import count_requests
from storage.kv.messages.layout import UNIQUE_FLAG
from tests.cluster.harness import generate
from tests.support.cluster import Cluster
from tests.support.fixtures import made
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.sites import Runs, User, fill, found, people, put

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def keyed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One server with a key."""
    folder = tmp_path_factory.mktemp("early")
    for cluster in made(folder, generate(folder / "cluster.key")):
        yield cluster.form(1)


@pytest.fixture
def client(keyed: Cluster) -> Iterator[SyncClient]:
    with SyncClient(keyed.leader().address, key=keyed.key, timeout_s=60) as client:
        yield client


def release(name: str, **indexes: Any) -> Any:
    """A class with these indexes."""
    members = {"__annotations__": {"users": Table[int, User]}} | ({"users": Table(**indexes)} if indexes else {})
    return type("Site", (Runs,), members, name=name)


def defined(client: SyncClient, name: str, instance: str = "default") -> int:
    """How many indexes the table has."""
    items = client.kv.list(f"replicated/{name}/{instance}/~index/users/").items
    return sum(not item.key.endswith(UNIQUE_FLAG) for item in items)


def test_a_key_that_only_reads_gets_the_index_of_a_table_that_has_grown(
    keyed: Cluster, client: SyncClient, tmp_path: Path
) -> None:
    site, key = (
        release("grown", index=["age"]),
        generate(tmp_path / "k", "--client-of", str(keyed.key), "--role", "read"),
    )
    for first in range(0, 400, 50):
        site.on(client).change(fill, {number: User(None, age=number) for number in range(first, first + 50)})

    def is_one_fetch() -> bool:
        with count_requests() as cost:
            assert site.on(reader).ask(found, "age", 77) == [77]
        return cost.fetches == 1

    with SyncClient(keyed.leader().address, key=key, timeout_s=60) as reader:
        wait_until("the reader uses the index", is_one_fetch)


def test_making_the_object_builds_the_indexes(client: SyncClient) -> None:
    release("bound").on(client).change(fill, people(1_100))
    release("bound", unique=["email"], index=["age"]).on(client)
    wait_until("both are defined", lambda: defined(client, "bound") == 2)


def test_making_the_object_connects_no_client() -> None:
    with SyncClient("127.0.0.1:1") as client:
        release("idle", index=["age"]).on(client)
        assert client._current is None


def test_a_new_release_builds_in_all_large_instances_and_in_no_small_one(client: SyncClient) -> None:
    sizes = {"a": 100, "b": 129, "c": 128, "d": 300, "e": 1, "f": 200}
    for name, size in sizes.items():
        release("tenants").on(client, name).change(fill, people(size))
    release("tenants", index=["age"]).on(client, "misspelt").ask(lambda self: len(self.users))
    wait_until("the last one has its index", lambda: defined(client, "tenants", "f"))
    assert [name for name in (*sizes, "misspelt") if defined(client, "tenants", name)] == ["b", "d", "f"]


def test_an_instance_that_is_written_through_another_gets_its_index(client: SyncClient) -> None:
    room, hub = release("room", index=["age"]), release("hub").on(client)

    def fill_both(self: Replicated) -> None:
        room.on(self, "first").change(fill, people(200))
        room.on(self, "last").change(put, 1, User(None))

    room.on(client, "first").change(put, 1, User(None))
    wait_until("the shape is stored", lambda: client.kv.get("replicated/~shape.room"))
    hub.change(fill_both)
    wait_until("it has its index", lambda: defined(client, "room", "first"))


def test_many_instances_share_few_requests(client: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    fetch, counted = early_builds._fetch, list[int]()
    monkeypatch.setattr(early_builds, "_fetch", lambda *args: counted.append(len(args[1].counts)) or fetch(*args))
    site = release("many", index=["age"])
    client.kv.get("connect")
    for number in range(100):
        site.on(client, str(number))
    wait_until("all are counted", lambda: sum(counted) == 100)
    assert len(counted) < 20


def test_a_script_that_exits_at_once_leaves_its_index(
    keyed: Cluster, client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.client._FINISH_S", 30.0)  # for a busy machine
    with SyncClient(keyed.leader().address, key=keyed.key, timeout_s=60) as script:
        release("script", index=["age"]).on(script).change(fill, people(200))
    assert defined(client, "script") == 1


@pytest.mark.slow
def test_a_reader_is_told_why_it_scans(
    keyed: Cluster,
    client: SyncClient,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(costs, "MANY_FETCHES", 2)
    monkeypatch.setattr(costs, "_warned", {})
    release("report").on(client).change(fill, people(3_500))
    key = generate(tmp_path / "k", "--client-of", str(keyed.key), "--role", "read")
    with SyncClient(keyed.leader().address, key=key, timeout_s=60) as reader:
        assert release("report", index=["age"]).on(reader).ask(found, "age", 7) == [7]
    assert "because the servers do not maintain the index" in caplog.text


@pytest.mark.slow
def test_a_deploy_does_not_fill_the_quota(cluster: Cluster) -> None:
    """The rows take 60% of the quota. An index of the emails fits only just, and then none of the notes does."""
    server = cluster.add("--quota=450kB")
    server.start()
    cluster.agree()
    with SyncClient(server.address, timeout_s=60) as client:
        release("tight").on(client).change(fill, {row: User(f"{row:0200}", note=f"{row:0200}") for row in range(500)})
        site = release("tight", index=["email", "note", "age"]).on(client)
        wait_until("the small index is defined", lambda: defined(client, "tight") == 1)
        server.wait_log("would leave little room within the quota")

        assert site.ask(found, "email", f"{7:0200}") == site.ask(found, "note", f"{7:0200}") == [7]
        assert defined(client, "tight") == 2
        site.change(put, -1, User("new"))
