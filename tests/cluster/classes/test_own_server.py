"""Replicated calls read at the server on their host, and do without it when it fails."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from quorate import Client, Replicated, SyncClient, Table, command, query
from quorate.internals import async_client, has_local_server, has_local_socket
from quorate.replicated.calls import batchers
from quorate.replicated.following import local_copy
from tests.cluster.harness import generate
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from transport.client import own_reads, own_server, quorum_reads, stale_reads
from transport.client.connection import ClientLink
from transport.client.local_route import LocalRoute
from transport.client.requests import SESSION_COMMANDS, Call
from transport.protocol import LINEARIZABLE, LOCAL, STALE, decode_payload

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROWS = 1_000


@dataclass
class Note:
    """A record, which a client reads before it replaces it."""

    text: str


class Shop(Replicated, name="shop"):
    """Each row of `links` names the next."""

    links: Table[int, int]
    money: Table[str, int]
    seats: Table[str, str]
    notes: Table[int, Note]

    @command
    def fill(self) -> None:
        self.links.update({key: (key * 7 + 13) % 997 for key in range(ROWS)})

    @command
    def book(self, seat: str) -> None:
        if seat in self.seats:
            raise LookupError("sold out")
        self.seats[seat] = "ann"

    @command
    def cancel(self, seat: str) -> None:
        del self.seats[seat]

    @command
    def transfer(self, source: str, target: str) -> int:
        self.money[source] = self.money.get(source, 0) - 1
        self.money[target] = self.money.get(target, 0) + 1
        return self.money[target]

    @command
    def order(self, name: str, key: int, steps: int) -> None:
        self.money[name] = self.follow(key, steps)

    @command
    def annotate(self, key: int) -> None:
        self.notes[self.links[key] + ROWS] = Note("seen")

    @query
    def follow(self, key: int, steps: int) -> int:
        for _ in range(steps):
            key = self.links[key]
        return key

    @query
    def page(self, rows: int) -> int:
        return len(list(self.links.range(limit=rows)))

    @query
    def owner(self, seat: str) -> str | None:
        return self.seats.get(seat)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The reads and commits of all clients. Only a LOCAL read causes no message between hosts."""
    kinds, begin = list[str](), Client._begin

    def note(client: Client, call: Call) -> None:
        if call.op == own_reads.OWN:
            kinds.append(decode_payload(bytes(call.body))[1])
        elif call.op in (LINEARIZABLE, SESSION_COMMANDS):
            kinds.append(call.op)
        begin(client, call)

    read, propose = LocalRoute.read, LocalRoute.propose
    monkeypatch.setattr(Client, "_begin", note)
    monkeypatch.setattr(LocalRoute, "read", lambda *asked: (kinds.append(asked[2]), read(*asked))[1])
    monkeypatch.setattr(LocalRoute, "propose", lambda *asked: (kinds.append(SESSION_COMMANDS), propose(*asked))[1])
    return kinds


@pytest.fixture
def patient(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine does not pass for a silent server, a lost leader or a batch that hangs."""
    monkeypatch.setattr(batchers, "PERMIT_MAX_S", 20)
    monkeypatch.setattr(own_server, "PATIENCE_S", 20)
    monkeypatch.setattr(quorum_reads, "PATIENCE_S", 20)


@pytest.fixture
def client(cluster: Cluster, tmp_path: Path) -> Iterator[SyncClient]:
    """A client beside a follower, with the right to one instance."""
    cluster.key = generate(tmp_path / "cluster.key")
    rights = "--role", "write", "--prefix", "replicated/shop/"
    key = generate(tmp_path / "shop.key", "--client-of", str(cluster.key), *rights)
    own = cluster.form().followers()[0]
    with SyncClient(own.address, key=key, timeout_s=80) as client:
        Shop.on(client).fill()
        wait_until("the shape is checked", lambda: not async_client(client)._finishing)
        wait_until("it has found its server", lambda: has_local_server(client))
        assert async_client(client)._own_reads.address == own.address
        yield client


@pytest.mark.usefixtures("patient")
def test_one_request_of_a_call_leaves_the_host(cluster: Cluster, client: SyncClient, sent: list[str]) -> None:
    """That is the commit of a command that writes, and else one read."""
    shop = Shop.on(client)
    wait_used(client, async_client(client)._own_reads.address)

    def leaving(call: Callable[..., Any], *arguments: Any) -> list[str]:
        applied_everywhere(cluster)
        sent.clear()
        with suppress(LookupError):
            call(*arguments)
        return [kind for kind in sent if kind != LOCAL]

    async def book_many() -> None:
        await asyncio.gather(*(shop.book.aio(f"A{number}") for number in range(30)), return_exceptions=True)

    for _ in range(2):
        assert leaving(shop.book, "A1") == [SESSION_COMMANDS]
        assert leaving(shop.book, "A1") == [LINEARIZABLE]
        assert leaving(shop.owner, "A1") == [LINEARIZABLE]
        assert leaving(shop.cancel, "A1") == [SESSION_COMMANDS]
        assert leaving(shop.transfer, "ann", "bob") == [SESSION_COMMANDS]
        assert leaving(shop.annotate, 3) == [SESSION_COMMANDS]
        for size in (5, 50):
            assert leaving(shop.order, "order", 1, size) == [SESSION_COMMANDS]
            assert leaving(shop.follow, 2, size) == [LINEARIZABLE]
        for size in (100, ROWS):
            assert leaving(shop.page, size) == [LINEARIZABLE]

    shop.book("A1")
    assert leaving(lambda: asyncio.run(book_many())) == [SESSION_COMMANDS]

    # What this client has cached is outdated, though no call runs beside it.
    shop.transfer("ann", "bob")
    with SyncClient(cluster.leader().address, key=cluster.key, timeout_s=80) as other:
        Shop.on(other).transfer("ann", "bob")
    assert leaving(shop.transfer, "ann", "bob") == [SESSION_COMMANDS]


def test_stale_reads_stay_on_the_host_unless_its_server_is_cut_off(
    cluster: Cluster, client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Queries, gets and lists do, and they come back to it."""
    shop, key, address = Shop.on(client), "replicated/shop/note", async_client(client)._own_reads.address
    asked, send = set[str](), ClientLink.send

    def note(link: ClientLink, frame: bytes) -> bool:
        if STALE.encode() in frame:
            asked.add(link.address)
        return send(link, frame)

    def stay_here() -> bool:
        asked.clear()
        shop.owner.stale(uuid4().hex)
        client.kv.get_stale(key)
        client.kv.list_stale(key)
        return asked == {address}

    monkeypatch.setattr(ClientLink, "send", note)
    wait_until("they stay on the host", stay_here)

    cluster.isolate(next(server for server in cluster.servers if server.address == address))
    client.kv.put(key, "new")
    shop.book("A1")
    wait_until("they see new writes", lambda: client.kv.get_stale(key).answer and shop.owner.stale("A1").answer)

    cluster.heal()
    wait_until("they are back", stay_here)


@pytest.mark.usefixtures("patient")
def test_a_stale_query_does_not_go_back_when_its_server_is_behind_the_copy(
    cluster: Cluster, client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy follows the leader for a while. Then the own server passes for young, though it lacks a booking."""
    shop, key, address = Shop.on(client), "replicated/shop/note", async_client(client)._own_reads.address
    monkeypatch.setattr(local_copy, "FIRST_ROWS", 1)
    assert shop.owner.stale("A1").answer is None
    applied_everywhere(cluster)
    with SyncClient(cluster.leader().address, key=cluster.key, timeout_s=80) as other:
        cluster.isolate(next(server for server in cluster.servers if server.address == address))
        other.kv.put(key, "new")
        Shop.on(other).book("A2")
        Shop.on(other).book("A1")
    wait_until("the copy has the later booking", lambda: shop.owner.stale("A1").answer)

    for module in (stale_reads, local_copy):
        monkeypatch.setattr(module, "OLD_S", 1_000)
    wait_until("the own server answers again", lambda: client.kv.get_stale(key).answer is None)

    assert shop.owner.stale("A2").answer == "ann"


def wait_used(client: SyncClient, address: str) -> None:
    """Wait until the client reads at this server."""
    shop, reads = Shop.on(client), async_client(client)._own_reads

    def is_used() -> bool:
        # Only a call that wants the own server tries it again. A query of cached rows asks the leader alone.
        shop.book(uuid4().hex)
        return reads.address == address and (reads._breaker.is_usable or has_local_socket(client))

    wait_until("the own server is used", is_used)


def applied_everywhere(cluster: Cluster) -> None:
    """Wait until no server is behind."""
    wait_until(
        "all have applied the same", lambda: len({one.status()["applied_index"] for one in cluster.running}) == 1
    )


def test_calls_do_without_a_server_that_is_cut_off_paused_or_dead(cluster: Cluster, client: SyncClient) -> None:
    """Their results are those of the present, and the server is used again when it is back."""
    shop, reads = Shop.on(client), async_client(client)._own_reads
    own = next(server for server in cluster.servers if server.address == reads.address)
    with SyncClient(cluster.leader().address, key=cluster.key, timeout_s=80) as other:
        faults = (lambda: cluster.isolate(own), cluster.heal), (own.pause, own.resume), (own.kill, own.start)
        for number, (fail, repair) in enumerate(faults):
            shop.book(f"free {number}")
            applied_everywhere(cluster)
            fail()
            Shop.on(other).cancel(f"free {number}")
            Shop.on(other).book(f"taken {number}")
            Shop.on(other).transfer("ann", "bob")

            shop.book(f"free {number}")
            with pytest.raises(LookupError):
                shop.book(f"taken {number}")
            assert shop.transfer("ann", "bob") == 2 * number + 2
            assert shop.owner(f"taken {number}") == "ann"

            repair()
            wait_used(client, own.address)


@pytest.mark.long
def test_a_replica_that_has_missed_a_restore_changes_no_result(
    cluster: Cluster, client: SyncClient, tmp_path: Path
) -> None:
    """The restored rows have revisions below the replica's, so they would pass for unchanged."""
    shop, leader = Shop.on(client), cluster.leader()
    shop.transfer("ann", "bob")
    assert leader.cli("backup", str(tmp_path / "backup")).code == 0
    assert shop.transfer("ann", "bob") == 2
    shop.book("A1")
    applied_everywhere(cluster)
    cluster.isolate(next(one for one in cluster.servers if one.address == async_client(client)._own_reads.address))

    assert leader.cli("restore", str(tmp_path / "backup"), "--replace").code == 0

    assert shop.transfer("ann", "bob") == 2
    shop.book("A1")
