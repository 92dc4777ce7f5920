"""A queue keeps its order whatever keys it has, gets past unreadable items, and is drained by a watch."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import Context
from typing import Any
from uuid import uuid4

import pytest

from quorate import Client, OutcomeUnknown, Queue, Replicated, SyncClient, Table, command, query
from quorate.testing import Servers
from storage.kv.messages import protocol as kv
from transport.telemetry.logs import trace_of

WAIT_S = 30
Put = Callable[[str, bytes], object]


class Shop(Replicated, name="shop"):
    """The same work in a queue, a table and a list."""

    outbox: Queue[str]
    table: Table[int, str]
    plain: list[str] = []  # noqa: RUF012 - a field's default

    @command
    def post(self, *mails: str) -> None:
        for mail in mails:
            self.outbox.append(mail)

    @command
    def pop(self) -> str:
        return self.outbox.popleft()

    @command
    def post_and_pop(self, mail: str) -> tuple[str, list[str], int]:
        self.post(mail)
        return self.pop(), list(self.outbox), len(self.outbox)

    @command
    def drop(self, index: Any) -> None:
        del self.outbox[index]

    @query
    def mails(self) -> list[str]:
        return list(self.outbox)

    @query
    def next_mail(self) -> str | None:
        return self.outbox.peek()

    @query
    def has_mail(self) -> bool:
        return bool(self.outbox)

    @query
    def first_of_all(self) -> str:
        return self.mails()[0]

    @command
    def fill(self, *jobs: str) -> None:
        self.post(*jobs)
        self.table.update(enumerate(jobs))
        self.plain = list(jobs)

    @query
    def next_job(self, field: str) -> str | None:
        return next(iter(self.table.values() if field == "table" else getattr(self, field)), None)

    @command
    def finish_job(self) -> None:
        del self.outbox[0], self.table[next(iter(self.table))], self.plain[0]


@pytest.fixture(params=["cluster", "memory"])
def opened(request: pytest.FixtureRequest, quorate_servers: Servers) -> Iterator[tuple[Shop, Put]]:
    """A shop, and a way to put a key under its queue's prefix."""
    if request.param == "memory":
        shop = Shop.in_memory()
        backend: Any = shop._quorate_backend
        yield shop, lambda end, value: backend.source.store.apply(kv.put(f"{backend.prefix}outbox/{end}", value))
        return
    with SyncClient(*quorate_servers.addresses, timeout_s=WAIT_S) as client:
        name = uuid4().hex
        yield Shop.on(client, name), lambda end, value: client.kv.put(f"replicated/shop/{name}/outbox/{end}", value)


@pytest.fixture
def shop(opened: tuple[Shop, Put]) -> Shop:
    return opened[0]


@pytest.mark.parametrize(
    "end",
    [f"{1 << 52:019d}00000", f"{kv.NUMBER_MAX}00000", "urgent", "\U0010ffff" * 3, "\ufffdxff", "z" * 1_990],
    ids=lambda end: ascii(end[:24]),
)
async def test_an_append_follows_an_item_with_any_key(opened: tuple[Shop, Put], end: str) -> None:
    """That holds in the store, within a command, and within a batch."""
    shop, put = opened
    put(end, b'"a"')
    shop.post("b")
    assert shop.post_and_pop("c") == ("a", ["b", "c"], 2)

    calls = shop.post.aio("d"), shop.pop.aio(), shop.pop.aio(), shop.post.aio("e"), shop.pop.aio()
    assert await asyncio.gather(*calls) == [None, "b", "c", None, "d"]
    assert shop.mails() == ["e"]


def test_an_unreadable_item_is_named_and_can_be_dropped(opened: tuple[Shop, Put]) -> None:
    shop, put = opened
    for end, value in (("a", b"7"), ("b", b'"good"'), ("c", b"{")):
        put(end, value)

    for blocked in (shop.pop, shop.next_mail):
        with pytest.raises(TypeError, match=r"outbox/a'.*`del self\.outbox\[0\]`"):
            blocked()
    shop.drop(0)
    with pytest.raises(TypeError, match=r"outbox/c'.*`del self\.outbox\[1\]`"):
        shop.mails()
    shop.drop(1)

    assert shop.mails() == ["good"]


def test_a_log_names_an_unreadable_item_by_its_place_and_quotes_no_data(opened: tuple[Shop, Put]) -> None:
    shop, put = opened
    put("secret", b"7")

    with pytest.raises(TypeError, match="secret") as raised:
        shop.next_mail()

    logged = trace_of(raised.value)
    assert "Shop.outbox cannot read its item 0" in logged
    assert "`del self.outbox[0]`" in logged
    assert "secret" not in logged


def test_a_command_drops_only_an_unreadable_item() -> None:
    class Jobs(Replicated, name="jobs"):
        waiting: Queue[int]

        @command
        def drop_unreadable(self) -> None:
            try:
                self.waiting.peek()
            except TypeError:
                del self.waiting[0]

    jobs = Jobs.in_memory()
    store, prefix = jobs._quorate_backend.source.store, "replicated/jobs/default/waiting/"
    store.apply(kv.put_many({prefix + "a": b'"text"', prefix + "b": b"1"}))

    jobs.drop_unreadable()
    jobs.drop_unreadable()

    assert (len(store), bool(store.keyspace.stored(f"{prefix}b".encode()))) == (1, True)


def test_del_takes_an_index_as_a_list_does(shop: Shop) -> None:
    shop.post("a", "b", "c")
    for index, error in ((3, IndexError), (-4, IndexError), (slice(1), TypeError)):
        with pytest.raises(error, match=r"Shop\.outbox"):
            shop.drop(index)
    shop.drop(-2)
    assert shop.mails() == ["a", "c"]


@pytest.mark.parametrize(("name", "answer"), [("next_mail", "a"), ("first_of_all", "a"), ("has_mail", True)])
async def test_a_watch_yields_an_equal_item_after_a_pop_from_elsewhere(shop: Shop, name: str, answer: object) -> None:
    shop.post("a", "a")
    answers = aiter(getattr(shop, name).watch())
    assert await anext(answers) == answer
    Context().run(shop.pop)
    async with asyncio.timeout(WAIT_S):
        assert await anext(answers) == answer


async def test_an_equal_answer_is_skipped_while_the_head_stays() -> None:
    shop = Shop.in_memory()
    shop.post("a")
    answers = aiter(shop.first_of_all.watch())
    await anext(answers)
    Context().run(shop.post, "b")
    second = asyncio.ensure_future(anext(answers))
    for _ in range(10):  # in memory, a watch needs only steps of the loop
        await asyncio.sleep(0)
    Context().run(shop.pop)
    assert await second == "b"


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("field", ["outbox", "table", "plain"])
@pytest.mark.parametrize("wrap", [lambda call: call, asyncio.shield, asyncio.gather], ids=["bare", "shield", "gather"])
async def test_a_loop_gets_equal_jobs_however_it_awaits_its_command(
    shop: Shop, field: str, wrap: Callable[[Any], Awaitable[Any]]
) -> None:
    shop.fill("a", "a", "b")
    done = []
    async with asyncio.timeout(WAIT_S):
        async for job in shop.next_job.watch(field):
            if job is None:
                break
            done.append(job)
            await wrap(shop.finish_job.aio())
    assert done == ["a", "a", "b"]


@pytest.mark.parametrize("field", ["outbox", "plain"])
@pytest.mark.parametrize("is_applied", [True, False])
async def test_a_loop_goes_on_after_an_unknown_outcome(
    quorate_servers: Servers, monkeypatch: pytest.MonkeyPatch, field: str, is_applied: bool
) -> None:
    """If the command was lost, its job comes again."""
    async with Client(*quorate_servers.addresses, timeout_s=WAIT_S) as client, asyncio.timeout(WAIT_S):
        shop, done = Shop.on(client, uuid4().hex), []
        await shop.fill.aio("a", "a", "b")

        async def fail_once(commit: bytes, **_: object) -> bytes:
            monkeypatch.undo()
            if is_applied:
                await client.propose(commit)
            raise OutcomeUnknown("no answer")

        monkeypatch.setattr(client, "propose", fail_once)
        async for job in shop.next_job.watch(field):
            if job is None:
                break
            done.append(job)
            with suppress(OutcomeUnknown):
                await shop.finish_job.aio()
    assert done == (["a", "a", "b"] if is_applied else ["a", "a", "a", "b"])
