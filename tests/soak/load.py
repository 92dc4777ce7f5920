"""What else goes on in a soak: work that keeps servers busy, or fills their memory and disks, and must leave nothing.

What lives here: one method for each kind, done again and again at the pace in JOBS. What does not: clients that have to
be told in time (crowd.py).

Nothing goes wrong with the cluster meanwhile, so all of it has to succeed.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import count, cycle
from pathlib import Path
from typing import Any, Final

import aiohttp

from quorate import Client, Get
from storage.kv.messages.protocol import LIST_LIMIT_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX
from tests.soak.lateness import Lateness
from tests.support.command import PROGRAM, environment
from tests.support.server import Server
from transport.protocol import NONCE_BYTES, SESSION_OPEN

ARCHIVE: Final = "archive/"
ARCHIVE_KEYS: Final = 4_096
"""Of 1 KiB each, which many read and nobody writes."""
ARCHIVE_VALUE: Final = b"x" * 1_024
LARGE_VALUE: Final = b"x" * VALUE_BYTES_MAX
PAST: Final = "past"
PAST_REMEMBERED: Final = 50

TIMEOUT_S: Final = 10.0
SLOW_READERS: Final = 3
"""One at each server."""
PIECE_BYTES: Final = 64 << 10
PIECE_PAUSE_S: Final = 0.2
SESSIONS: Final = 20


class Load:
    """All of it, from `run` until it is cancelled. folder: for backups."""

    def __init__(self, servers: Sequence[Server], lateness: Lateness, seed: int, folder: Path) -> None:
        self._servers = servers
        self._addresses = [server.address for server in servers]
        self._lateness = lateness
        self._rng = random.Random(f"{seed}-load")
        self._folder = folder
        self._numbers = count(1)
        self._rotation = cycle(servers)
        self._past: deque[tuple[int, str]] = deque(maxlen=PAST_REMEMBERED)
        """Revisions, and what was written at each."""

    async def run(self) -> None:
        """All of it at once."""
        timeout = aiohttp.ClientTimeout(total=None, sock_read=TIMEOUT_S)
        async with (
            Client(*self._addresses, timeout_s=TIMEOUT_S) as self._client,
            aiohttp.ClientSession(timeout=timeout, read_bufsize=PIECE_BYTES) as self._http,
            asyncio.TaskGroup() as group,
        ):
            group.create_task(self._read_slowly())
            for job, pause_s in JOBS:
                group.create_task(self._do_on(job, pause_s), name=job.__name__)

    async def _do_on(self, job: Callable[[Load], Awaitable[None]], pause_s: float) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(0.5, 1.5) * pause_s)
            with self._lateness.has_to_work(job.__name__.replace("_", " ").strip()):
                await job(self)

    # --- reads ------------------------------------------------------------------------------------------------------

    async def _read_slowly(self) -> None:
        """Ask for more pages than are taken, in a process of its own: what is not taken has to wait somewhere."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "bench.workloads.listers", str(SLOW_READERS), "0", *self._addresses
        )
        try:
            await process.wait()
            self._lateness.fail("the slow readers ended by themselves")
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()

    async def _read_an_archive(self) -> None:
        """Page by page, as it was when the first one was read."""
        page = await self._client.kv.list(ARCHIVE)
        revision, found = page.revision, len(page.items)
        while page.next:
            await asyncio.sleep(self._rng.random())
            page = await self._client.kv.list(ARCHIVE, start=page.next, revision=revision)
            found += len(page.items)
        self._expect(found == ARCHIVE_KEYS, f"{found} keys in the archive")

    async def _download_a_page(self) -> None:
        """Over HTTP, by a reader that takes it in pieces."""
        query = {"prefix": ARCHIVE, "limit": str(LIST_LIMIT_MAX)}
        async with self._http.get(f"http://{self._any().http}/v1/kv", params=query) as response:
            response.raise_for_status()
            async for _ in response.content.iter_chunked(PIECE_BYTES):
                await asyncio.sleep(PIECE_PAUSE_S)

    async def _get_many_keys(self) -> None:
        """In one transaction."""
        first = self._rng.randrange(ARCHIVE_KEYS - TXN_OPS_MAX)
        answer = await self._client.kv.txn([], [Get(archived(first + number)) for number in range(TXN_OPS_MAX)])
        self._expect(all(answer.results), "a transaction did not find all keys")

    async def _read_the_past(self) -> None:
        """Write a key, and read what it was at an earlier revision."""
        value = str(next(self._numbers))
        self._past.append((await self._client.kv.put(PAST, value), value))
        revision, then = self._rng.choice(self._past)
        found = await self._client.kv.get(PAST, revision=revision)
        self._expect(found is not None and found.value.decode() == then, f"{PAST} was not {then} at {revision}")

    # --- writes -----------------------------------------------------------------------------------------------------

    async def _write_a_large_value(self) -> None:
        """Over HTTP, read it by the library, and remove it."""
        key = f"large/{next(self._numbers)}"
        async with self._http.put(f"http://{self._any().http}/v1/kv/{key}", data=LARGE_VALUE) as response:
            response.raise_for_status()
        found = await self._client.kv.get(key)
        self._expect(found is not None and found.value == LARGE_VALUE, f"{key} is not what was written")
        self._expect(await self._client.kv.delete(key), f"{key} was gone before it was removed")

    async def _open_sessions(self) -> None:
        """Without a word afterwards."""
        await open_sessions(self._client, SESSIONS)

    # --- gossip -----------------------------------------------------------------------------------------------------

    async def _send_an_event(self) -> None:
        """Which every server hears."""
        payload = str(next(self._numbers))
        await self._client.call("event.send", {"name": "soak", "payload": payload.encode()})
        async with asyncio.timeout(TIMEOUT_S):
            for server in self._servers:
                cursor, heard = "", False
                while not heard:
                    query = {"cursor": cursor, "wait": "1"}
                    async with self._http.get(f"http://{server.http}/v1/events", params=query) as response:
                        response.raise_for_status()
                        page = await response.json()
                    cursor = page["cursor"]
                    heard = any(row.get("payload") == payload for row in page["entries"])

    async def _ask_a_query(self) -> None:
        """Which every server acknowledges."""
        asked = await self._client.call("query.send", {"name": "soak", "timeout_s": TIMEOUT_S})
        cursor, replies = "", [{"type": ""}]
        while replies[-1]["type"] != "done":
            question = {"query": asked["id"], "cursor": cursor, "wait_s": 1.0}
            page: dict[str, Any] = await self._client.call("query.follow", question)
            cursor = page["cursor"]
            replies += page["entries"]
        self._expect(not replies[-1]["missing"], f"no acknowledgement of a query from {replies[-1]['missing']}")

    # --- files ------------------------------------------------------------------------------------------------------

    async def _make_a_snapshot(self) -> None:
        """At one server after the other."""
        await self._run(next(self._rotation), "raft", "snapshot")

    async def _make_a_backup(self) -> None:
        """Of the whole store."""
        file = self._folder / "store.backup"
        await self._run(self._any(), "backup", str(file))
        file.unlink(missing_ok=True)

    async def _run(self, server: Server, *arguments: str) -> None:
        process = await asyncio.create_subprocess_exec(
            *PROGRAM, *arguments, "--address", server.address, "--timeout", str(TIMEOUT_S),
            env=environment(), stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        try:
            _, said = await process.communicate()
        except BaseException:
            process.kill()
            await process.wait()
            raise
        self._expect(process.returncode == 0, f"{' '.join(arguments)} has failed: {said.decode().strip()}")

    # --- what they share --------------------------------------------------------------------------------------------

    def _any(self) -> Server:
        return self._rng.choice(self._servers)

    def _expect(self, holds: bool, otherwise: str) -> None:
        if not holds:
            self._lateness.fail(otherwise)


JOBS: Final = (
    (Load._read_an_archive, 5.0),
    (Load._download_a_page, 1.0),
    (Load._get_many_keys, 1.0),
    (Load._read_the_past, 0.5),
    (Load._write_a_large_value, 4.0),
    (Load._open_sessions, 1.0),
    (Load._send_an_event, 2.0),
    (Load._ask_a_query, 5.0),
    (Load._make_a_snapshot, 20.0),
    (Load._make_a_backup, 60.0),
)
"""What is done, and how many seconds pass before it is done again."""


def archived(number: int) -> str:
    """A key of the archive."""
    return f"{ARCHIVE}{number:06}"


async def open_sessions(client: Client, number: int) -> None:
    """Open sessions that nobody uses."""
    await asyncio.gather(*(client.call(SESSION_OPEN, secrets.token_bytes(NONCE_BYTES)) for _ in range(number)))
