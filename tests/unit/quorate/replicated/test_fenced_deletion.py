"""`delete_instance` works inside a lock, a singleton or a job as it does outside, and is refused once that is lost."""

import asyncio
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from itertools import count
from queue import SimpleQueue
from uuid import uuid4

import pytest

from quorate import (
    Client,
    LeaseLost,
    OutcomeUnknown,
    Queue,
    Replicated,
    SyncClient,
    Table,
    command,
    consume,
    delete_instance,
    instance_name,
    query,
    singleton,
)
from quorate.held_locks import HeldLock
from quorate.memory import memory_of
from quorate.replicated import fenced_deletion
from quorate.replicated.calls.fence import Fence
from quorate.testing import MemoryClient
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import encode
from storage.kv.messages.restore_protocol import InstancePart, RestoreInstance, encode_instance_part
from storage.kv.store import KeyValueStore
from tests.support.locks import lost_lock


@dataclass
class Guest:
    name: str
    tags: list[str]


class Hotel(Replicated, name="hotel"):
    guests: Table[int, Guest] = Table(unique=["name"])
    jobs: Queue[int]

    @command
    def admit(self, *names: str) -> list[int]:
        return [self.guests.add(Guest(name, ["new"])) for name in names]

    @command
    def order(self) -> None:
        self.jobs.append(1, key="clean")
        self.jobs.append(2, delay_s=3_600)

    @query
    def size(self) -> int:
        return len(self.guests)


class TaggedHotel(Hotel, name="tagged-hotel"):
    guests: Table[int, Guest] = Table(index=["tags"])

    @query
    def newcomers(self) -> int:
        return len([*self.guests.by("tags").range()])


@pytest.fixture(params=["memory", "level 10", "server"])
def client(request):
    addresses = request.getfixturevalue("quorate_servers").addresses if request.param == "server" else ()
    with SyncClient(*addresses, timeout_s=30) if addresses else MemoryClient() as client:
        if request.param == "level 10":
            memory_of(client).store.at_cluster_level(10)
        yield client


@pytest.fixture(params=["small", "large", "too large for a transaction"])
def any_size(request, monkeypatch):
    if request.param == "large":
        monkeypatch.setattr(fenced_deletion, "ROWS_WRITTEN_MAX", 1)
    if request.param != "small":
        monkeypatch.setattr(etcd, "VISITS_MAX", 100)


def filled(client, cls=Hotel):
    hotel = cls.on(client, uuid4().hex)
    hotel.admit(*map(str, range(120)))
    return hotel


def keys_of(client, hotel):
    prefix = f"replicated/hotel/{instance_name(hotel)}/"
    return [item.key.removeprefix(prefix) for item in client.kv.list(prefix).items]


def before_each_command(monkeypatch, client, act):
    """`act` gets the number of the client's command, from 1 on. Its own commands do not count."""
    propose, sent = client.propose, []

    def intercept(request, **options):
        sent.append(request)
        monkeypatch.setattr(client, "propose", propose)
        Context().run(act, len(sent))
        monkeypatch.setattr(client, "propose", intercept)
        return propose(request, **options)

    monkeypatch.setattr(client, "propose", intercept)


def in_handler(hotel, work):
    """What `work` returns or raises in a job of this instance."""
    results = SimpleQueue()

    def handle(_):
        try:
            results.put(work())
        except LeaseLost as error:
            results.put(type(error))

    hotel.order()
    with consume(hotel.jobs, handle):
        return results.get(timeout=30)


def test_a_holder_deletes_all_but_the_counters(client, any_size):
    hotel = filled(client)
    hotel.order()
    with client.lock(uuid4().hex), client.lock(uuid4().hex):
        delete_instance(hotel)
    assert keys_of(client, hotel) == [".keys/guests"]
    assert hotel.admit("0")[0] > 120


def test_a_lost_lock_deletes_nothing(client, any_size):
    hotel = filled(client)
    with lost_lock(client):
        with pytest.raises(LeaseLost):
            delete_instance(hotel)
        with pytest.raises(LeaseLost):
            asyncio.run(delete_instance.aio(hotel))
    assert hotel.size() == 120


def test_a_holder_that_is_paused_just_before_the_delete_deletes_nothing(client, monkeypatch):
    hotel = filled(client)
    monkeypatch.setattr(HeldLock, "check", lambda _: None)
    with suppress(LeaseLost), client.lock(uuid4().hex) as lock:
        before_each_command(monkeypatch, client, lambda number: number == 2 and client.kv.delete(lock.key))
        delete_instance(hotel)
    assert hotel.size() == 120


def test_a_lock_that_is_released_meanwhile_no_longer_fences_its_tasks(client, monkeypatch):
    hotel, lock = filled(client), client.lock(uuid4().hex)
    holder = Context()
    holder.run(lock.__enter__)
    before_each_command(monkeypatch, client, lambda number: number == 2 and holder.run(lock.__exit__, None, None, None))
    holder.copy().run(delete_instance, hotel)
    assert hotel.size() == 0


async def test_an_asyncio_client_is_fenced(quorate_servers, monkeypatch):
    monkeypatch.setattr(HeldLock, "check", lambda _: None)
    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        first, second = (Hotel.on(client, uuid4().hex) for _ in range(2))
        await asyncio.gather(first.admit.aio("Ann"), second.admit.aio("Bo"))
        with suppress(LeaseLost):
            async with client.lock(uuid4().hex) as lock:
                await delete_instance.aio(first)
                inside = copy_context()
                await asyncio.create_task(client.kv.delete(lock.key), context=Context())
                await asyncio.Event().wait()
        with pytest.raises(LeaseLost):
            await asyncio.create_task(delete_instance.aio(second), context=inside)
        assert [await first.size.aio(), await second.size.aio()] == [0, 1]


def test_a_singleton_that_has_not_noticed_its_loss_deletes_nothing(client, monkeypatch):
    hotel, contexts = filled(client), SimpleQueue()
    with singleton(client, uuid4().hex, lambda: (contexts.put(copy_context()), singleton.wait_until_lost())):
        inside = contexts.get(timeout=30)
    monkeypatch.setattr(Fence, "check", lambda _: None)
    with pytest.raises(LeaseLost):
        inside.run(delete_instance, hotel)
    assert hotel.size() == 120


def test_a_handler_deletes_its_own_instance_and_then_another(client, any_size):
    own, other = filled(client), filled(client)
    assert in_handler(own, lambda: [delete_instance(hotel) for hotel in (own, own, other)]) == [None] * 3
    assert keys_of(client, own) == keys_of(client, other) == [".keys/guests"]


def lose_claim(client, hotel):
    for claim in client.kv.list(f"replicated/hotel/{instance_name(hotel)}/~queue/jobs/claimed/").items:
        Context().run(client.kv.delete, claim.key)


def lose_second_answer(monkeypatch, client, *, is_applied):
    propose, numbers = client.propose, count(1)

    def intercept(request, **options):
        if next(numbers) != 2:
            return propose(request, **options)
        if is_applied:
            propose(request, **options)
        raise OutcomeUnknown("the answer is lost")

    monkeypatch.setattr(client, "propose", intercept)


async def test_a_handler_deletes_its_own_instance_and_another_at_the_same_time(quorate_servers):
    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        own, other = hotels = [Hotel.on(client, uuid4().hex) for _ in range(2)]
        await asyncio.gather(own.admit.aio("Ann"), other.admit.aio("Bo"), own.order.aio())
        results = asyncio.Queue()

        async def handle(_):
            results.put_nowait(await asyncio.gather(*map(delete_instance.aio, hotels), return_exceptions=True))

        async with consume(own.jobs, handle):
            assert await asyncio.wait_for(results.get(), 30) == [None, None]
        assert [await own.size.aio(), await other.size.aio()] == [0, 0]


def test_a_deletion_goes_on_if_the_handler_erases_its_claim_between_the_two_transactions(client, monkeypatch):
    own, other = filled(client), filled(client)

    def work():
        inside = copy_context()
        before_each_command(monkeypatch, client, lambda number: number == 2 and inside.run(delete_instance, own))
        delete_instance(other)

    assert in_handler(own, work) is None
    assert [own.size(), other.size()] == [0, 0]


@pytest.mark.parametrize(("is_applied", "is_lost"), [(True, False), (False, False), (False, True)])
def test_a_handler_repeats_its_own_deletion_unless_its_job_may_have_passed_on(client, monkeypatch, is_applied, is_lost):
    own, other = filled(client), filled(client)

    def work():
        lose_second_answer(monkeypatch, client, is_applied=is_applied)
        with pytest.raises(OutcomeUnknown):
            delete_instance(own)
        if is_lost:
            lose_claim(client, own)
        delete_instance(own)
        delete_instance(other)

    assert in_handler(own, work) is (LeaseLost if is_lost else None)
    assert [own.size(), other.size()] == [120 * is_lost] * 2


def test_a_paused_handler_does_not_take_its_successors_deletion_for_its_own(client, monkeypatch):
    own, other = filled(client), filled(client)

    def work():
        before_each_command(monkeypatch, client, lambda number: number == 2 and delete_instance(own))
        with pytest.raises(LeaseLost):
            delete_instance(own)
        delete_instance(other)

    assert in_handler(own, work) is LeaseLost
    assert other.size() == 120


def test_a_handler_without_its_claim_deletes_nothing(client, any_size):
    own, other = filled(client), filled(client)

    def work():
        delete_instance(other)
        lose_claim(client, own)
        delete_instance(own)

    assert in_handler(own, work) is LeaseLost
    assert [own.size(), other.size()] == [120, 0]


def test_only_the_client_that_holds_the_lock_is_fenced(client):
    with MemoryClient() as other:
        here, there, alone = filled(client), filled(other), filled(Hotel.in_memory())
        with other.lock("held"):
            delete_instance(here)
        with client.lock(uuid4().hex):
            delete_instance(there)
            delete_instance(alone)
        assert here.size() == there.size() == alone.size() == 0


def test_the_entries_of_an_indexed_list_are_not_removed_by_one_transaction(client, monkeypatch):
    hotel = filled(client, TaggedHotel)
    assert hotel.newcomers() == 120
    monkeypatch.delattr(fenced_deletion.FencedDeletion, "_deletion")
    with client.lock(uuid4().hex):
        delete_instance(hotel)
    assert hotel.size() == 0


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_deletion_waits_for_a_restore_and_is_fenced_meanwhile(monkeypatch, is_lost):
    monkeypatch.setattr(HeldLock, "check", lambda _: None)
    with MemoryClient() as client, pytest.MonkeyPatch.context() as standstill:
        hotel = filled(client)
        part = encode_instance_part(InstancePart([(b"guests/1", b'{"name":"Ann","tags":[]}', 0)], b""))

        def act(number):
            if number == 5 and is_lost:  # The first attempt has taken three commands.
                client.kv.delete(lock.key)
            if number == 5:
                standstill.undo()

        with suppress(LeaseLost), client.lock("lock") as lock:
            standstill.setattr(KeyValueStore, "next_end_ms", None)  # The restore gets no further.
            standstill.setattr(KeyValueStore, "advance", lambda *_: None)
            for step in ("begin",), ("part", 0, part), ("commit", 1):
                client.propose(encode(RestoreInstance(f"replicated/hotel/{instance_name(hotel)}/", 1, *step)))
            before_each_command(monkeypatch, client, act)
            delete_instance(hotel)
        standstill.undo()
        assert hotel.size() == int(is_lost)
