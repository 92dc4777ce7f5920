"""A write of `client.kv` answers inside a lock as it does outside, and is refused once the lock is lost."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from queue import SimpleQueue
from threading import Event
from uuid import uuid4

import pytest

from quorate import (
    Client,
    ClientError,
    Compare,
    Delete,
    Get,
    LeaseLost,
    Put,
    Queue,
    Replicated,
    SyncClient,
    consume,
    instance_name,
    run_command,
    singleton,
)
from quorate.held_locks import HeldLock
from quorate.testing import MemoryClient
from storage.kv.messages.protocol import TXN_OPS_MAX, VALUE_BYTES_MAX
from tests.support.waiting import wait_until


@pytest.fixture(params=["memory", "server"])
def client(request):
    addresses = request.getfixturevalue("quorate_servers").addresses if request.param == "server" else ()
    with SyncClient(*addresses, timeout_s=30) if addresses else MemoryClient() as client:
        yield client


def is_absent(key):
    return Compare(key, "revision", "==", 0)


# Each gets a key that has the value "old".
WRITES = {
    "put": lambda kv, key: kv.put(key, "new") > 0,
    "largest put": lambda kv, key: kv.put(key, bytes(VALUE_BYTES_MAX)) > 0,
    "put if": lambda kv, key: kv.put(key, "new", revision=kv.get(key).revision) > 0,
    "failing put if": lambda kv, key: kv.put(key, "new", revision=0),
    "most puts": lambda kv, key: kv.put_many({key + "x" * at: "new" for at in range(TXN_OPS_MAX)}) > 0,
    "cas": lambda kv, key: kv.cas(key, "old", "new"),
    "failing cas": lambda kv, key: kv.cas(key, None, "new"),
    "delete": lambda kv, key: kv.delete(key),
    "delete of nothing": lambda kv, key: kv.delete(key + "x"),
    "txn": lambda kv, key: kv.txn([], [Delete(key), Get(key)]).results,
    "failing txn": lambda kv, key: kv.txn([is_absent(key)], [Put(key, b"new")], [Get(key)]).results[0].value,
    "writing otherwise": lambda kv, key: kv.txn([is_absent(key)], [], [Put(key, b"new")]).succeeded,
    "most comparisons": lambda kv, key: kv.txn([is_absent(key + "x")] * TXN_OPS_MAX, [Put(key, b"new")]).succeeded,
}
MISTAKES = {
    "no lease": lambda kv, key: kv.put(key, "new", lease=7),
    "wrong type": lambda kv, key: kv.txn([], [Put(key, 7)]),
    "no operation": lambda kv, _: kv.txn([], []),
}


def outcome(kv, write):
    key = uuid4().hex
    revision = Context().run(kv.put, key, "old")
    try:
        result = write(kv, key)
    except ClientError as error:
        result = type(error), getattr(error, "revision", 0) == revision
    found = kv.get(key)
    return result, found and found.value


@contextmanager
def lost_lock(client):
    """The servers have ended the lock, and its holder has not noticed."""
    with pytest.MonkeyPatch.context() as patch, suppress(LeaseLost), client.lock(uuid4().hex) as lock:
        patch.setattr(HeldLock, "check", lambda _: None)
        Context().run(client.kv.delete, lock.key)
        yield lock


@pytest.mark.parametrize("name", WRITES | MISTAKES)
def test_a_write_answers_inside_a_lock_as_it_does_outside(client, name):
    write = (WRITES | MISTAKES)[name]
    with client.lock(uuid4().hex), client.lock(uuid4().hex):
        inside = outcome(client.kv, write)
    assert inside == outcome(client.kv, write)


@pytest.mark.parametrize("name", WRITES)
def test_a_lost_lock_stops_each_write(client, name):
    with lost_lock(client):
        result = outcome(client.kv, WRITES[name])
    assert result == ((LeaseLost, False), b"old")


def test_a_lost_lock_leaves_reads_leases_other_locks_and_its_own_guard_alone(client):
    key, results = uuid4().hex, []
    with lost_lock(client) as lock:
        results.append(client.kv.txn([lock.guard()], [Put(key, b"new")]).succeeded)
        results.append(client.kv.txn([], [Get(key)]).results)
        client.kv.renew(lease := client.kv.grant(10))
        client.kv.revoke(lease)
        with client.lock(key) as other:
            results.append(other.is_held)
    assert results == [False, [None], True]


def test_only_the_client_that_holds_the_lock_is_fenced(client):
    with MemoryClient() as other:
        with lost_lock(client):
            other.kv.put("key", "new")
        assert other.kv.get("key")


def test_a_task_is_fenced_for_as_long_as_the_lock_was_not_released(client):
    with client.lock(uuid4().hex):
        after_release = copy_context()
    with lost_lock(client) as lock:
        after_loss = copy_context()
        wait_until("the holder has noticed", lambda: not lock.is_held)
    assert after_release.run(outcome, client.kv, WRITES["put"]) == (True, b"new")
    assert after_loss.run(outcome, client.kv, WRITES["put"]) == ((LeaseLost, False), b"old")


async def test_an_asyncio_client_is_fenced(quorate_servers):
    key = uuid4().hex
    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        with suppress(LeaseLost):
            async with client.lock(key) as lock:
                await client.kv.put(key, "held")
                inside = copy_context()
                await asyncio.create_task(client.kv.delete(lock.key), context=Context())
                await asyncio.Event().wait()
        with pytest.raises(LeaseLost):
            await asyncio.create_task(client.kv.put(key, "lost"), context=inside)
        assert (await client.kv.get(key)).value == b"held"


def test_a_singleton_cleans_up_while_it_stops_but_not_after_its_lock_is_gone(client):
    contexts, results = SimpleQueue(), SimpleQueue()

    def work():
        contexts.put(copy_context())
        singleton.wait_until_lost()
        results.put(outcome(client.kv, WRITES["delete"]))

    with singleton(client, name := uuid4().hex, work):
        inside = contexts.get(timeout=30)
    assert results.get(timeout=30) == (True, None)
    with client.lock(name):
        assert inside.run(outcome, client.kv, WRITES["put"]) == ((LeaseLost, False), b"old")


class Office(Replicated, name="office"):
    jobs: Queue[int]


def test_a_handler_writes_only_while_it_has_its_claim(client):
    office, results, has_ended = Office.on(client, uuid4().hex), [], Event()

    def handle(_):
        results.append(outcome(client.kv, WRITES["put"]))
        for claim in client.kv.list(f"replicated/office/{instance_name(office)}/~queue/jobs/claimed/").items:
            Context().run(client.kv.delete, claim.key)
        results.append(outcome(client.kv, WRITES["put"]))
        with ThreadPoolExecutor() as pool:
            results.append(pool.submit(outcome, client.kv, WRITES["put"]).result())
        has_ended.set()

    run_command(office, lambda office: office.jobs.append(1))
    with consume(office.jobs, handle):
        assert has_ended.wait(30)
    assert results == [(True, b"new"), ((LeaseLost, False), b"old"), (True, b"new")]
