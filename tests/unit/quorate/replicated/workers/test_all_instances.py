"""One consumer serves a queue of every instance of a class."""

import asyncio
from collections import Counter
from functools import partial
from threading import Event, Lock
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest

from quorate import (
    Client,
    Queue,
    Replicated,
    SyncClient,
    Table,
    command,
    consume,
    delete_instance,
    instance_name,
    query,
    query_instances,
)
from quorate.errors import Compacted, Conflict
from quorate.memory import AsyncMemoryClient, memory_of
from quorate.replicated.workers import ready_queues
from quorate.replicated.workers.claims import Claims
from quorate.replicated.workers.handlers import JobHandler
from quorate.testing import MemoryClient
from storage.kv.messages.claim_protocol import Claimed
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.layout import BEING_RESTORED
from storage.kv.messages.protocol import encode
from storage.kv.messages.restore_protocol import InstancePart, RestoreInstance, encode_instance_part
from storage.kv.state.keyspace import PendingDelete
from storage.kv.store import KeyValueStore
from tests.support.waiting import wait_until


class Timers(Replicated):
    timers: Queue[int]
    fired: Table[int, int]

    @command
    def add(self, items, delay_s=0):
        for item in items:
            self.timers.append(item, delay_s=delay_s)

    @command
    def fire(self, item, step=1):
        if item < 0:
            raise ValueError(item)
        self.fired[item] = self.fired.get(item, 0) + step

    @query
    def state(self):
        return dict(self.fired), len(self.timers), [one.item for one in self.timers.failed()]


@pytest.fixture
def desk_class():
    return type("Desk", (Timers,), {}, name=uuid4().hex)


@pytest.fixture(params=["memory", "server"])
def client(request):
    addresses = request.getfixturevalue("quorate_servers").addresses if request.param == "server" else ()
    with SyncClient(*addresses, timeout_s=30) if addresses else MemoryClient() as client:
        yield client


def test_a_command_runs_once_for_each_item_of_old_and_new_instances(client, desk_class):
    names = [f"Müller {number}" for number in range(12)]
    for name in names[:6]:
        desk_class.on(client, name).add([*range(5), -1])
    handler = partial(desk_class.fire, step=2)
    with (
        consume(desk_class.timers, handler, client=client, concurrency=3, attempts=1),
        consume(desk_class.timers, handler, client=client, attempts=1),
    ):
        for name in names[6:]:
            desk_class.on(client, name).add([*range(5), -1])
        expected = dict.fromkeys(names, (dict.fromkeys(range(5), 2), 0, [-1]))
        wait_until("all are done", lambda: query_instances(desk_class, client, desk_class.state) == expected)


def test_a_long_queue_starves_no_short_one_and_the_limit_holds_for_all(client, desk_class):
    handled, running, lock = [], Counter(), Lock()

    def handle(desk, item):
        with lock:
            running.update(now=1)
            running["most"] = max(running["most"], running["now"])
        desk.fire(item)
        with lock:
            running.subtract(now=1)
            handled.append(instance_name(desk))

    desk_class.on(client, "a large one").add(range(2_000))
    for number in range(5):
        desk_class.on(client, f"small {number}").add([1])
    with consume(desk_class.timers, handle, client=client, concurrency=2):
        wait_until("the small ones are done", lambda: len({*handled}) == 6)
        desk_class.on(client, "late").add([1])
        added_at = len(handled)
        wait_until("the late one is done", lambda: "late" in handled)
    assert max(handled.index(f"small {number}") for number in range(5)) < 50
    assert (handled.index("late") - added_at < 200, running["most"] <= 2) == (True, True)


def test_an_instance_keeps_its_turn_while_another_one_needs_several_commits(quorate_servers, desk_class, monkeypatch):
    commit, mixed_chain, committed = JobHandler.commit, JobHandler.mixed_chain, []

    async def commit_first(self, workers, jobs, take_next):
        committed.append(jobs[0].item)
        result = await commit(self, workers, jobs[:1], None if jobs[1:] else take_next)
        self.command_s = 0.001
        return result

    def chain_all(self, jobs, times):
        committed.extend(job.item for job in jobs)
        return mixed_chain(self, jobs, times)

    monkeypatch.setattr(JobHandler, "commit", commit_first)
    monkeypatch.setattr(JobHandler, "mixed_chain", chain_all)
    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        desk_class.on(client, "large").add([0] * 1_000)
        with consume(desk_class.timers, desk_class.fire, client=client):
            for item in 1, 2, 3, 4:
                wait_until("the large one is served", lambda: committed[-3:] == [0, 0, 0])
                desk_class.on(client, "small").add([item])
                added_at = len(committed)
                wait_until("the small one is served", partial(committed.__contains__, item))
                assert committed.index(item) - added_at < 100


def test_a_name_that_is_too_long_for_a_claim_holds_up_no_other_instance(client, desk_class, caplog):
    desk_class.on(client, "東" * 180).add([1])
    with consume(desk_class.timers, desk_class.fire, client=client):
        wait_until("the log tells why", lambda: "name is too long" in caplog.text)
        desk_class.on(client, "acme").add([1])
        wait_until("the other instance is served", lambda: desk_class.on(client, "acme").state()[0])


async def test_a_coroutine_gets_its_instance_from_an_asyncio_client(quorate_servers, desk_class):
    handled = asyncio.Queue()

    async def handle(desk, item):
        await desk.fire.aio(item)
        handled.put_nowait((instance_name(desk), item))

    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        async with consume(desk_class.timers, handle, client=client):
            await desk_class.on(client, "acme").add.aio([7], delay_s=0.01)
            assert await asyncio.wait_for(handled.get(), 30) == ("acme", 7)
        assert await desk_class.on(client, "acme").state.aio() == ({7: 1}, 0, [])


def test_drain_waits_for_all_instances_and_an_idle_consumer_makes_no_request(desk_class, monkeypatch):
    with MemoryClient() as client, consume(desk_class.timers, desk_class.fire, client=client):
        for number in range(20):
            desk_class.on(client, str(number)).add([number], delay_s=60 * number)
        client.drain(60 * 20)
        assert all(state[0] for state in query_instances(desk_class, client, desk_class.state).values())
        requests, propose = Mock(), AsyncMemoryClient.propose
        monkeypatch.setattr(AsyncMemoryClient, "propose", lambda *all, **more: (requests(), propose(*all, **more))[1])
        client.drain(3_600)
        desk_class.on(client, "0").add([5])
        client.drain()
        assert requests.call_count <= 3


def test_an_instance_that_is_being_deleted_holds_up_no_other(desk_class, monkeypatch):
    has_begun, may_end = Event(), Event()

    def handle(desk, item):
        if instance_name(desk) == "doomed":
            has_begun.set()
            may_end.wait(30)
        else:
            desk.fire(item)

    with MemoryClient() as client, consume(desk_class.timers, handle, client=client):
        doomed, other = desk_class.on(client, "doomed"), desk_class.on(client, "other")
        doomed.add([1, 2])
        assert has_begun.wait(30)
        monkeypatch.setattr(KeyValueStore, "next_end_ms", None)  # The deletion gets no further.
        monkeypatch.setattr(KeyValueStore, "advance", lambda *_: None)
        with memory_of(client).access() as store:
            prefix = vars(doomed)["_quorate_backend"].prefix
            store.keyspace.sweeps.append(PendingDelete(*prefix_span(prefix.encode()), store.revision))
        may_end.set()
        other.add([1, 2, 3])
        wait_until("the other instance is served", lambda: len(other.state()[0]) == 3)
        assert memory_of(client).store.keyspace.sweeps


def test_a_consumer_that_starts_during_a_restore_serves_the_others_and_then_that_instance(desk_class, monkeypatch):
    with MemoryClient() as client:
        restored, *others = (desk_class.on(client, name) for name in ("b", "a", "c"))
        for desk in restored, *others:
            desk.add([1])
        prefix = vars(restored)["_quorate_backend"].prefix
        part = encode_instance_part(InstancePart([(b"timers/1", b"7", 0)], b""))
        with monkeypatch.context() as patch:
            patch.setattr(KeyValueStore, "next_end_ms", None)  # The restore gets no further.
            patch.setattr(KeyValueStore, "advance", lambda *_: None)
            for step in ("begin",), ("part", 0, part), ("commit", 1):
                client.propose(encode(RestoreInstance(prefix, 1, *step)))
            with consume(desk_class.timers, desk_class.fire, client=client):
                wait_until("the others are served", lambda: all(desk.state()[0] for desk in others))
                assert client.kv.get(prefix + BEING_RESTORED)
                patch.undo()
                wait_until("the restored job has run", lambda: restored.state() == ({7: 1}, 0, []))


def test_erasing_an_instance_erases_its_jobs(desk_class):
    with MemoryClient() as client, consume(desk_class.timers, desk_class.fire, client=client):
        desk_class.on(client, "acme").add([1], delay_s=60)
        delete_instance(desk_class.on(client, "acme"))
        client.drain(120)
        assert query_instances(desk_class, client, desk_class.state) == {}


async def test_a_stop_cannot_come_between_an_answer_and_the_task_that_has_asked(monkeypatch):
    """The stop would otherwise give back tokens that the answer has already used up."""
    queues = Mock(has_others=True)
    claims, answers = Claims(Mock(), queues, 10), []
    queues.note_queue_state = lambda *_, **__: taking.cancel()
    # The first answer says that one of the two instances is closed, so each gets a request of its own.
    sent = AsyncMock(side_effect=[Conflict("closed"), Claimed(1, {}, [], []), Claimed(1, {}, [], [])])
    monkeypatch.setattr(claims.sender, "send_until_answered", sent)

    async def take():
        tokens = [token for name in "ab" for token in claims.new_tokens(1, f"replicated/desk/{name}/timers/")]
        answers.append(await claims.exchange([], tokens))

    await asyncio.wait([taking := asyncio.create_task(take())])
    assert answers == [[]]


def test_the_items_of_several_instances_go_back_at_a_stop(client, desk_class):
    begun = []

    async def hang(desk, _):
        begun.append(desk)
        await asyncio.Event().wait()

    for name in "abc":
        desk_class.on(client, name).add([1])
    with consume(desk_class.timers, hang, client=client, concurrency=3, stop_s=0):
        wait_until("all have begun", lambda: len(begun) == 3)
    assert query_instances(desk_class, client, desk_class.state) == dict.fromkeys("abc", ({}, 1, []))


@pytest.mark.slow
def test_long_jobs_of_several_instances_keep_their_claims(quorate_servers, desk_class):
    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:

        def handle(desk, item):
            client.kv.put(key := uuid4().hex, "", lease=client.kv.grant(3))
            wait_until("the claim's first TTL is over", lambda: client.kv.get(key) is None)
            desk.fire(item)

        for name in "abc":
            desk_class.on(client, name).add([1])
        with consume(desk_class.timers, handle, client=client, concurrency=3, ttl_s=2, attempts=1):
            expected = dict.fromkeys("abc", ({1: 1}, 0, []))
            wait_until("all are done", lambda: query_instances(desk_class, client, desk_class.state) == expected)


@pytest.mark.parametrize("was_restored", [False, True])
async def test_a_queue_that_was_passed_over_keeps_its_revision_unless_the_store_was_restored(monkeypatch, was_restored):
    """After a restore with lower revisions, the old one would keep the empty queue in the line."""
    store = Mock(list=AsyncMock(return_value=Mock(revision=1)))
    monkeypatch.setattr(ready_queues, "plain_store", lambda _: store)
    monkeypatch.setattr(ready_queues, "_SEARCH_AGAIN_S", 0)
    queues, queue = ready_queues.AllQueues(Mock(), "desk/", "timers"), "desk/a/timers/"
    monkeypatch.setattr(queues, "_search", AsyncMock())
    monkeypatch.setattr(queues, "_watch", AsyncMock(side_effect=[Compacted("restored"), EOFError()]))
    queues._add(queue, 1_000)
    queues.pass_over(queue)
    if was_restored:
        with pytest.raises(EOFError):  # This ends the second watch.
            await queues.follow(Mock())
    await queues.until_item(Mock())
    queues.note_queue_state(queue, 5, is_drained=True)
    assert queues.is_empty == was_restored


def test_misuse_says_what_to_do(desk_class):
    with MemoryClient() as client:
        desk = desk_class.on(client)
        for arguments, options, text in [
            ((desk_class.timers, desk_class.fire), {}, "needs client="),
            ((desk.timers, desk.fire), {"client": client}, "only with the queue of a class"),
            ((desk_class.fired, print), {"client": client}, "or of a class"),
            ((desk_class.timers, lambda _: None), {"client": client}, "with an instance and one item"),
            ((desk_class.timers, desk_class.state), {"client": client}, "is a query"),
        ]:
            with pytest.raises(TypeError, match=text):
                consume(*arguments, **options)
