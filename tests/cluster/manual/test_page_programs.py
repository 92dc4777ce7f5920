"""The programs of the pages that talk to a server run as they stand there."""

from __future__ import annotations

import asyncio
from pathlib import Path
from textwrap import indent

import pytest

from quorate import Client, SyncClient
from tests.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.pages import blocks, changed, one_with
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S
from tests.unit.project.running import said

pytestmark = pytest.mark.cluster


@pytest.fixture
def server(cluster: Cluster) -> Server:
    """The server that they ask."""
    one = cluster.add()
    one.start()
    cluster.agree()
    return one


@pytest.mark.slow
def test_the_script_works_although_one_server_is_missing(server: Server, tmp_path: Path) -> None:
    """It knows several servers, of which one is not there."""
    program = one_with("docs/applications/store.md", "client.lock")
    program = changed(program, {"7946": str(server.port), "7956": str(free_ports(1))})

    assert said(program, tmp_path).startswith("hello\ntoken ")
    assert server.get("greeting") == b"hello"


@pytest.mark.slow
def test_the_transaction_commits_and_the_watch_sees_its_change(server: Server, tmp_path: Path) -> None:
    """Both changes are made, and the watch is told of its own."""
    program = one_with("docs/applications/store.md", "kv.txn").replace("7946", str(server.port))

    assert said(program, tmp_path) == "True\n[('stock/apples', b'2')]\n"
    assert server.get("sales/1") == b"apple"


@pytest.mark.slow
def test_the_lock_gives_a_token_and_the_lease_ends_with_the_program(server: Server, tmp_path: Path) -> None:
    """What is written under a lock names its token; a lease is gone with the program."""
    both = (one_with("docs/applications/locks.md", call) for call in ("client.lock(", "client.lease("))
    lock, lease = (program.replace("7946", str(server.port)) for program in both)

    assert said(lock, tmp_path) == "token 1 written\n"
    assert said(lease, tmp_path) == "1\n"
    assert set(server.state()) == {"report/done"}


async def test_the_programs_about_replicated_classes_see_bookings_and_poll(server: Server) -> None:
    """A watch and a stale read see a booking, and the singleton runs its work."""
    printed: asyncio.Queue[object] = asyncio.Queue()
    page = {"__name__": __name__, "print": lambda first, *_: printed.put_nowait(first)}
    desk, watch, stale, poller = (
        blocks(f"docs/{name}.md", heading)[0].text
        for name, heading in (
            ("applications/classes", "Replicated classes"),
            ("applications/live-updates", "Watching a query"),
            ("applications/live-updates", "Stale answers"),
            ("applications/locks", "Singletons"),
        )
    )
    exec(f"{desk}\n{poller}\nasync def watch():\n{indent(watch, '    ')}", page)

    async with asyncio.timeout(DEADLINE_S), Client(server.address, timeout_s=DEADLINE_S) as client:
        page["desk"] = page["Desk"].on(client)
        watching = asyncio.create_task(page["watch"]())
        assert await printed.get() == 0
        await page["desk"].book.aio("A7", "ann")
        assert await printed.get() == 1
        watching.cancel()

        async def serve() -> None:
            assert await printed.get() == "polled"

        await page["main"](client, lambda: printed.put("polled"), serve)

    with SyncClient(server.address, timeout_s=DEADLINE_S) as blocking:
        page["desk"] = page["Desk"].on(blocking)
        exec(stale, page)
    assert printed.get_nowait() == 1
