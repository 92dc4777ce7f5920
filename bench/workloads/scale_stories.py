"""What grows in a cluster, each at a size that is asked for: the stories that `bench.scale` tells and measures.

What lives here: how each of them is prepared, and what of it is measured.  What does not: sizes, figures and the table
(bench/scale.py).
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, Protocol

import zmq

from quorate import Client, Get, KeyValue, Lock, Put
from storage.kv.messages.protocol import put
from transport.client.errors import error_of
from transport.client.frames import decode_answer, encode_request
from transport.protocol import (
    NONCE_BYTES,
    SESSION_OPEN,
    SESSION_PROPOSE,
    Request,
    SessionCommands,
    decode_payload,
    encode_commands,
    encode_payload,
)

VALUE: Final = bytes(100)
BATCH: Final = 128
AT_ONCE: Final = 32
"""Requests of these stories that are under way at a time."""
WATCHES_EACH: Final = 100
"""Of one client."""
HANDOVERS: Final = 10
SEATS_S: Final = 3.0
"""Until all watches have begun, or all wait in a queue."""
TIMES: Final = 20
READ_S: Final = 7.0
PAGES_KEYS: Final = 8_192
LOOK_PERIOD_S: Final = 0.05
TIMEOUT_MS: Final = 60_000


class Stage(Protocol):
    """A cluster of three, and what is measured on it."""

    client: Client
    leader: str
    """Its address."""
    follower: str

    def measured(self) -> AbstractAsyncContextManager[None]:
        """What is done in the block counts.  Whatever is refused in it is noted, with the time until then."""

    def kill_follower(self) -> None:
        """As a power cut does."""

    async def join(self, servers: int) -> None:
        """Have further servers join, until all know that there are so many."""


Story = Callable[[Stage, int], Awaitable[None]]


async def keys(stage: Stage, size: int) -> None:
    """So many are put, 128 at a time."""
    async with stage.measured():
        await _fill(stage.client, "key/", size)


async def value_bytes(stage: Stage, size: int) -> None:
    """A value of this size is put and got again."""
    value = bytes(size)
    async with stage.measured():
        for _ in range(TIMES):
            await stage.client.kv.put("large", value)
            await stage.client.kv.get("large")


async def lease_keys(stage: Stage, size: int) -> None:
    """A lease with so many keys ends, until the last one is gone."""
    kv = stage.client.kv
    lease = await kv.grant(600)
    await _each([partial(kv.txn, [], [Put(f"held/{n:09}", VALUE, lease) for n in part]) for part in _parts(size)])
    async with stage.measured():
        await kv.revoke(lease)
        await until(partial(_is_empty, kv, "held/"))


async def leases(stage: Stage, size: int) -> None:
    """So many begin, hold a key each, and end."""
    kv = stage.client.kv
    async with stage.measured():
        ids = await _each([partial(kv.grant, 600)] * size, BATCH)
        await _each([partial(kv.txn, [], [Put(f"held/{n:09}", VALUE, ids[n]) for n in part]) for part in _parts(size)])
        await _each([partial(kv.revoke, one) for one in ids], BATCH)


async def sessions(stage: Stage, size: int) -> None:
    """So many clients write for the first time: each opens a session and puts in it."""
    async with stage.measured():
        await asyncio.to_thread(_write_first, stage.leader, size)


async def watches(stage: Stage, size: int) -> None:
    """A put reaches all who watch the key."""
    kv = stage.client.kv
    after = await kv.put("watched", b"")
    told = _Count(size)
    async with _watching(stage.leader, ["watched"] * size, after, told), stage.measured():
        await kv.put("watched", b"x")
        await told.all


async def lost_watches(stage: Stage, size: int) -> None:
    """The server of so many quiet watches dies; then each of their keys is put, until all are told."""
    kv = stage.client.kv
    after = await kv.put("other", b"")
    names = [f"quiet/{number:09}" for number in range(size)]
    told = _Count(size)
    async with _watching(stage.follower, names, after, told), stage.measured():
        stage.kill_follower()
        await _each([partial(kv.put_many, {names[n]: VALUE for n in part}) for part in _parts(size)])
        await told.all


async def lock_waiters(stage: Stage, size: int) -> None:
    """A lock that so many wait for is passed on ten times."""
    client = stage.client
    locks = [client.lock("shared", ttl_s=600) for _ in range(size)]
    had = _Count(HANDOVERS)

    async def hold(lock: Lock) -> None:
        async with lock:
            had.tell()
            if had.all.done():
                await asyncio.Event().wait()

    async def all_queue() -> bool:
        return all(lock.token for lock in locks)

    async with AsyncExitStack() as first:
        await first.enter_async_context(client.lock("shared", ttl_s=600))
        waiting = [asyncio.create_task(hold(lock)) for lock in locks]
        await until(all_queue)
        await asyncio.sleep(SEATS_S)
        async with stage.measured():
            await first.aclose()
            await had.all
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


async def txn_gets(stage: Stage, size: int) -> None:
    """A transaction gets a value of 64 KiB so many times."""
    await stage.client.kv.put("large", bytes(64 << 10))
    async with stage.measured():
        for _ in range(TIMES):
            await stage.client.kv.txn([], [Get("large")] * size)


async def listed(stage: Stage, size: int) -> None:
    """So many keys are listed, a thousand a page."""
    await _fill(stage.client, "key/", size)
    async with stage.measured():
        page = await stage.client.kv.list("key/", limit=1_000)
        while page.next:
            page = await stage.client.kv.list("key/", start=page.next, limit=1_000, revision=page.revision)


async def slow_readers(stage: Stage, size: int) -> None:
    """So many ask for ten pages of a megabyte a second and take one (listers.py), for some seconds."""
    value = bytes(1_024)
    for part in _parts(PAGES_KEYS):
        await stage.client.kv.put_many({f"page/{number:06}": value for number in part})
    async with stage.measured():
        command = "-m", "bench.workloads.listers", str(size), "0", stage.leader, stage.follower
        listers = await asyncio.create_subprocess_exec(sys.executable, *command)
        try:
            await asyncio.sleep(READ_S)
        finally:
            listers.kill()
            await listers.wait()


async def old_revision(stage: Stage, size: int) -> None:
    """A key is got, and a hundred are listed, as they were so many changes ago."""
    kv = stage.client.kv
    await _fill(stage.client, "key/", size)
    revision = (await kv.list("key/", limit=1)).revision
    await _fill(stage.client, "key/", size)
    async with stage.measured():
        for number in range(TIMES):
            await kv.get(f"key/{number:09}", revision=revision)
            await kv.list("key/", limit=100, revision=revision)


async def members(stage: Stage, size: int) -> None:
    """As many servers join three as there are to be, until all know of all."""
    async with stage.measured():
        await stage.join(size)


async def until(holds: Callable[[], Awaitable[bool]]) -> None:
    """Return when something holds."""
    while True:
        if await holds():
            return
        await asyncio.sleep(LOOK_PERIOD_S)


async def _is_empty(kv: KeyValue, prefix: str) -> bool:
    return not (await kv.list(prefix, limit=1)).items


async def _fill(client: Client, prefix: str, size: int) -> None:
    await _each([partial(client.kv.put_many, {f"{prefix}{n:09}": VALUE for n in part}) for part in _parts(size)])


def _parts(size: int) -> list[range]:
    return [range(first, min(first + BATCH, size)) for first in range(0, size, BATCH)]


async def _each(calls: Iterable[Callable[[], Awaitable[Any]]], at_once: int = AT_ONCE) -> list[Any]:
    """The results of calls, a few of which are under way at a time; the first that fails ends them."""
    results: list[Any] = []
    waiting = list(calls)
    for first in range(0, len(waiting), at_once):
        results += await asyncio.gather(*(call() for call in waiting[first : first + at_once]))
    return results


def _write_first(address: str, count: int) -> None:
    """Open so many sessions over one connection, and put once in each, as as many clients would."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.RCVTIMEO, TIMEOUT_MS)
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.connect(f"tcp://{address}")

        def ask(op: str, payloads: list[bytes]) -> list[Any]:
            answers: dict[int, Any] = {}
            for first in range(0, len(payloads), BATCH):
                part = payloads[first : first + BATCH]
                for number, payload in enumerate(part, first + 1):
                    dealer.send(encode_request(Request(number, op, payload, TIMEOUT_MS)))
                for _ in part:
                    answer = decode_answer(dealer.recv())
                    if answer.code != "ok":
                        raise error_of(answer)
                    answers[answer.id] = decode_payload(answer.payload)
            return [answers[number] for number in sorted(answers)]

        names = ask(SESSION_OPEN, [encode_payload(os.urandom(NONCE_BYTES)) for _ in range(count)])
        ask(SESSION_PROPOSE, [encode_commands(SessionCommands(name, 1, 1, [put("first", VALUE)])) for name in names])


@asynccontextmanager
async def _watching(address: str, names: Sequence[str], after: int, told: _Count) -> AsyncIterator[None]:
    """Each of the keys is watched, from this server on, while the block runs."""

    async def follow(client: Client, name: str) -> None:
        async for _ in await client.kv.watch(name, after=after):
            told.tell()
            return

    async with AsyncExitStack() as stack:
        parts = [names[first : first + WATCHES_EACH] for first in range(0, len(names), WATCHES_EACH)]
        clients = [await stack.enter_async_context(Client(address, timeout_s=TIMEOUT_MS / 1000)) for _ in parts]
        tasks = [
            asyncio.create_task(follow(client, name))
            for client, part in zip(clients, parts, strict=True)
            for name in part
        ]
        await asyncio.sleep(SEATS_S)
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


class _Count:
    """Counts who has been told."""

    def __init__(self, size: int) -> None:
        self._left = size
        self.all: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def tell(self) -> None:
        self._left -= 1
        if not self._left and not self.all.done():
            self.all.set_result(None)
