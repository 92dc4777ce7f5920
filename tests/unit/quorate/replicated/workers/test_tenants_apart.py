"""The jobs of many tenants share their requests, but not their trouble."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from threading import Event
from uuid import uuid4

import pytest

from quorate import (
    Client,
    Conflict,
    Queue,
    Replicated,
    SyncClient,
    Table,
    command,
    consume,
    instance_name,
    query,
    query_instances,
    run_command,
)
from quorate.memory import memory_of
from quorate.replicated.calls.batch import Batch
from quorate.replicated.calls.call import MethodCall, WaitClock
from quorate.replicated.workers import consumers, handlers, mixed_chains
from quorate.replicated.workers.claim_sender import ClaimSender
from quorate.replicated.workers.handlers import JobHandler
from quorate.replicated.workers.ready_queues import AllQueues
from quorate.replicated.workers.renewals import Renewer
from quorate.testing import MemoryClient
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.protocol import encode
from storage.kv.messages.restore_protocol import InstancePart, RestoreInstance, encode_instance_part
from storage.kv.state.keyspace import PendingDelete
from storage.kv.store import KeyValueStore
from storage.kv.tables import restores
from tests.support.waiting import DEADLINE_S, wait_until

EXCUSED = "has waited for an instance that is being restored"
DONE = {1: 1}, 0, []
hooks = {}
"""By the name of a tenant, what its command does first."""


class Timers(Replicated):
    timers: Queue[int]
    fired: Table[int, int]
    notes: Table[int, str]

    @command
    def add(self, items):
        for item in items:
            self.timers.append(item)

    @command
    def fire(self, item):
        if hook := hooks.get(instance_name(self)):
            hook(self)
        self.fired[item] = self.fired.get(item, 0) + 1

    @query
    def state(self):
        return dict(self.fired), len(self.timers), [one.attempts for one in self.timers.failed()]


@pytest.fixture
def desks():
    yield type("Desk", (Timers,), {}, name=uuid4().hex)
    hooks.clear()


@pytest.fixture
def client(quorate_servers):
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        yield client


@pytest.fixture
def gate():
    """What a slow job waits for."""
    yield (gate := Event())
    gate.set()


@pytest.fixture
def chains(monkeypatch):
    """The tenants of each mixed chain. A busy machine does not make the chains shorter."""
    seen, mixed_chain = [], JobHandler.mixed_chain

    def note(self, jobs, times):
        seen.append([job.queue.split("/")[2] for job in jobs])
        return mixed_chain(self, jobs, times)

    monkeypatch.setattr(JobHandler, "mixed_chain", note)
    monkeypatch.setattr(consumers, "_AHEAD_S", 10**6)
    return seen


@pytest.fixture
def all_quick(monkeypatch, chains):
    for module in consumers, handlers, mixed_chains:
        monkeypatch.setattr(module, "HELD_S", 1_000)


def add_to_each(desks, client, count, items=(1,)):
    names = [f"t{number:03}" for number in range(count)]
    run_command(desks.on(client, names[0]), lambda desk: [desks.on(desk, name).add(items) for name in names])
    return names


def wait_for_states(desks, client, expected):
    def differences():
        states = query_instances(desks, client, desks.state)
        return {name: states.get(name) for name, state in expected.items() if states.get(name) != state}

    try:
        wait_until("the tenants are served", lambda: not differences())
    finally:
        assert differences() == {}


def restore_step(desk, *step):
    backend = vars(desk)["_quorate_backend"]
    backend.client.propose(encode(RestoreInstance(backend.prefix, 1, *step)))


@contextmanager
def restore_begun(desk):
    """Yields a function that has the restore hold the instance for a while. The restore is given up in the end."""
    restore_step(desk, "begin")
    yield lambda: restore_step(desk, "hold") or True
    restore_step(desk, "abort")


# --- the spare slot ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("concurrency", "is_for_all", "most"), [(4, True, 3), (8, True, 7), (3, True, 3), (4, False, 4)]
)
def test_a_tenant_whose_jobs_hang_leaves_a_slot_to_the_others(desks, gate, concurrency, is_for_all, most):
    running, beside = [], []

    def handle(desk, item):
        if instance_name(desk) == "down":
            running.append(item)
            gate.wait()
        else:
            beside.append(len(running))

    with MemoryClient() as client:
        down = desks.on(client, "down")
        down.add(range(20))
        if is_for_all:
            consumer = consume(desks.timers, handle, client=client, concurrency=concurrency, stop_s=0)
        else:
            consumer = consume(down.timers, lambda item: handle(down, item), concurrency=concurrency, stop_s=0)
        with consumer:
            wait_until("its jobs hang", lambda: len(running) >= most)
            if most < concurrency:
                add_to_each(desks, client, 3, range(5))
                wait_until("the others are served", lambda: len(beside) == 15)
            assert {*beside, len(running)} == {most}
            gate.set()
            client.drain()
        assert sorted(running) == [*range(20)]


def test_as_many_tenants_as_slots_get_one_each_and_no_more(desks, gate):
    running = []
    with MemoryClient() as client:
        add_to_each(desks, client, 6, range(3))

        def handle(desk, _):
            running.append(instance_name(desk))
            gate.wait()

        with consume(desks.timers, handle, client=client, concurrency=4) as consumer:
            wait_until("the slots are full", lambda: len(running) >= 4)
            assert (len({*running}), len(consumer._consumer._claims.tokens)) == (4, 4)
            gate.set()


def test_commands_that_hang_do_not_keep_the_spare_slot_from_the_next_tenants(client, desks, gate):
    hooks["down"] = lambda _: gate.wait()
    desks.on(client, "down").add(range(20))
    names = add_to_each(desks, client, 2, range(10))
    with consume(desks.timers, desks.fire, client=client, concurrency=4, attempts=1):
        wait_for_states(desks, client, dict.fromkeys(names, (dict.fromkeys(range(10), 1), 0, [])))
        gate.set()


def test_functions_beyond_their_time_limit_leave_a_slot_too(desks, gate, monkeypatch):
    monkeypatch.setattr("quorate.replicated.workers.overdue.HUNG_LIMITS", 10**6)
    begun = []

    def handle(desk, _):
        begun.append(instance_name(desk))
        if begun[-1] == "down":
            gate.wait()

    with MemoryClient() as client:
        desks.on(client, "down").add(range(20))
        with consume(desks.timers, handle, client=client, concurrency=4, time_limit_s=0.02) as consumer:
            running = consumer._consumer
            wait_until("they fill their slots", lambda: running._overdue.slots() >= 3 and not running._slots)
            desks.on(client, "well").add([1])
            wait_until("the other tenant is served", lambda: "well" in begun)
            assert begun.count("down") == 7
            gate.set()


# --- shared requests --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_command", [True, False])
@pytest.mark.parametrize("each", [1, 3])
@pytest.mark.usefixtures("all_quick")
def test_the_jobs_of_many_tenants_share_their_requests(client, desks, monkeypatch, is_command, each):
    names, done, requests, send = add_to_each(desks, client, 150, range(each)), Counter(), [], ClaimSender.send
    try_commit = Batch.try_commit
    monkeypatch.setattr(ClaimSender, "send", lambda *all: requests.append(1) or send(*all))
    monkeypatch.setattr(Batch, "try_commit", lambda *all: requests.append(1) or try_commit(*all))
    handler = desks.fire if is_command else lambda desk, item: done.update([(instance_name(desk), item)])
    with consume(desks.timers, handler, client=client, concurrency=2):
        wait_for_states(
            desks, client, dict.fromkeys(names, (dict.fromkeys(range(each), 1), 0, [])) if is_command else {}
        )
        wait_until("all have run", lambda: is_command or len(done) == 150 * each)
    assert {*done.values()} <= {1}
    assert len(requests) < 150 * each / 3


@pytest.mark.usefixtures("all_quick")
async def test_an_asyncio_client_chains_them_too(quorate_servers, client, desks, chains):
    names = await asyncio.to_thread(add_to_each, desks, client, 60)
    async with (
        Client(*quorate_servers.addresses, timeout_s=DEADLINE_S) as other,
        consume(desks.timers, desks.fire, client=other),
    ):
        await asyncio.to_thread(wait_for_states, desks, client, dict.fromkeys(names, DONE))
    assert max(map(len, chains)) == consumers.TAKEN_MAX


def test_long_queues_come_to_have_their_slots_to_themselves():
    queues = AllQueues(None, "desk/", "timers")
    for name in "abc":
        queues._add(name, 1)
    turns = [queues.take_shares(queues.peek(), 16, ()) for _ in range(12)]
    assert turns[0] == {"a": 14, "b": 1, "c": 1}
    assert sorted(turns[-3:], key=str) == [{"a": 16}, {"b": 16}, {"c": 16}]


# --- one tenant's trouble in a chain ----------------------------------------------------------------------------------


def fail(_):
    raise ValueError


def write_too_much(desk):
    desk.notes[0] = "x" * 2_000_000


@pytest.mark.parametrize("trouble", [fail, write_too_much])
@pytest.mark.parametrize("culprit", ["t020", "t021"])
@pytest.mark.usefixtures("all_quick")
def test_only_the_job_that_fails_or_is_refused_uses_up_attempts(client, desks, chains, caplog, trouble, culprit):
    names, hooks[culprit] = add_to_each(desks, client, 60), trouble
    with consume(desks.timers, desks.fire, client=client, attempts=3, retry_s=0.001):
        wait_for_states(desks, client, dict.fromkeys(names, DONE) | {culprit: ({}, 0, [3])})
    assert any(culprit in chain for chain in chains)
    assert [culprit in line for line in caplog.messages if "has failed attempt" in line] == [True] * 3


@pytest.mark.slow
@pytest.mark.parametrize("is_command", [True, False])
def test_the_others_go_on_while_one_job_of_their_group_hangs(client, desks, chains, gate, caplog, is_command):
    names, hooks["t030"] = add_to_each(desks, client, 80), lambda _: gate.wait()

    def function(desk, item):
        if instance_name(desk) == "t030":
            gate.wait()
        desk.fire(item)

    with consume(desks.timers, desks.fire if is_command else function, client=client, concurrency=2):
        wait_for_states(desks, client, {name: DONE for name in names if name != "t030"})
        gate.set()
        wait_for_states(desks, client, dict.fromkeys(names, DONE))
    assert any("t030" in chain for chain in chains) == is_command
    # On a busy machine, the warning about a slow call also has the words "lost commits".
    assert not [line for line in caplog.messages if "failed" in line or "lost" in line.replace("lost commits", "")]


@pytest.mark.usefixtures("all_quick")
def test_the_others_go_on_if_a_restore_closes_a_tenant_in_the_midst_of_a_chain(client, desks, chains, caplog):
    names, has_begun, is_held = add_to_each(desks, client, 60), Event(), Event()
    hooks["t020"] = lambda _: has_begun.set() or is_held.wait(DEADLINE_S)
    with consume(desks.timers, desks.fire, client=client):
        with restore_begun(desks.on(client, "t020")) as hold:
            assert has_begun.wait(DEADLINE_S)
            hold()
            is_held.set()
            wait_until("the others are served", lambda: hold() and desks.on(client, "t059").state() == DONE)
            wait_for_states(desks, client, dict.fromkeys(names, DONE) | {"t020": ({}, 1, [])})
        wait_for_states(desks, client, dict.fromkeys(names, DONE))
    assert any("t020" in chain for chain in chains)
    assert "failed" not in caplog.text


@pytest.mark.usefixtures("all_quick")
def test_a_rival_of_one_job_repeats_no_effect_of_the_chain(client, desks, chains):
    names, has_read, has_written = add_to_each(desks, client, 60), Event(), Event()
    hooks["t020"] = lambda desk: (desk.fired.get(1), has_read.set(), has_written.wait(DEADLINE_S))
    with consume(desks.timers, desks.fire, client=client):
        assert has_read.wait(DEADLINE_S)
        run_command(desks.on(client, "t020"), lambda desk: desk.fired.set(1, 10))
        has_written.set()
        wait_for_states(desks, client, dict.fromkeys(names, DONE) | {"t020": ({1: 11}, 0, [])})
    assert any("t020" in chain for chain in chains)


# --- a job that waits for a restore -----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_for_all", [True, False])
@pytest.mark.parametrize("way", ["command", "function", "time limit"])
def test_a_job_that_waits_for_a_restore_uses_up_no_attempt(quorate_servers, client, desks, caplog, way, is_for_all):
    desk, has_begun, is_held = desks.on(client, "acme"), Event(), Event()
    hooks["acme"] = lambda _: has_begun.set() or is_held.wait(DEADLINE_S)
    options = {"attempts": 1, "time_limit_s": 2 if way == "time limit" else None}
    desk.add([1])
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S if way == "time limit" else 2) as other:
        own = desks.on(other, "acme")
        if is_for_all:
            handler = desks.fire if way == "command" else lambda desk, item: desk.fire(item)
            consumer = consume(desks.timers, handler, client=other, **options)
        else:
            consumer = consume(own.timers, own.fire if way == "command" else lambda item: own.fire(item), **options)  # noqa: PLW0108
        with consumer:
            with restore_begun(desk) as hold:
                assert has_begun.wait(DEADLINE_S)
                hold()
                is_held.set()
                wait_until("it has waited in vain", lambda: hold() and (EXCUSED in caplog.text or desk.state()[2]))
            wait_for_states(desks, client, {"acme": DONE})


def test_a_job_that_has_waited_for_another_instance_uses_up_no_attempt(desks):
    call = MethodCall(lambda _: None, None, 1, WaitClock(), met_deletion=True)
    call.end_as_late()
    errors = [call.ending]

    def handle(item):
        if errors:
            raise errors.pop()
        desk.fire(item)

    with MemoryClient() as client, consume((desk := desks.on(client)).timers, handle, attempts=1):
        desk.add([1])
        client.drain()
        assert desk.state() == DONE


def test_a_timeout_counts_if_no_restore_explains_it(desks):
    def handle(_):
        raise TimeoutError

    with MemoryClient() as client, consume((desk := desks.on(client)).timers, handle, attempts=1):
        desk.add([1])
        client.drain()
        assert desk.state() == ({}, 0, [1])


def test_no_item_is_taken_from_a_tenant_that_a_restore_holds(desks, monkeypatch):
    monkeypatch.setattr(restores, "HOLD_MS", 10**8)
    handled = []
    with MemoryClient() as client:
        held, *others = add_to_each(desks, client, 3, [1, 2])
        consumer = consume(desks.timers, lambda desk, _: handled.append(instance_name(desk)), client=client)
        with restore_begun(desks.on(client, held)) as hold:
            hold()
            consumer.start()
            wait_until("the others are served", lambda: len(handled) >= 4)
            assert sorted(handled) == sorted(others * 2)
        wait_until("it is served afterwards", lambda: handled.count(held) == 2)
        consumer.stop()


@pytest.mark.slow
def test_a_running_job_keeps_its_claim_while_the_backlog_of_its_queue_is_deleted(desks, gate, monkeypatch):
    """The store refuses its renewals meanwhile, as it does if the whole instance goes."""
    runs, refusals, send = [], [], ClaimSender.send

    async def note_refusal(*arguments):
        try:
            return await send(*arguments)
        except Conflict as error:
            refusals.append(error)
            raise

    def handle(desk, item):
        runs.append(item)
        gate.wait()
        desk.fire(item)

    monkeypatch.setattr(ClaimSender, "send", note_refusal)
    with MemoryClient() as client, consume(desks.timers, handle, client=client, attempts=1, ttl_s=2):
        desk = desks.on(client, "acme")
        desk.add([1])
        wait_until("the job runs", lambda: runs)
        with monkeypatch.context() as patch:
            patch.setattr(KeyValueStore, "next_end_ms", None)  # The deletion gets no further.
            patch.setattr(KeyValueStore, "advance", lambda *_: None)
            with memory_of(client).access() as store:
                backlog = prefix_span(f"{vars(desk)['_quorate_backend'].prefix}timers/".encode())
                store.keyspace.sweeps.append(PendingDelete(*backlog, store.revision))
            wait_until("a renewal is refused", lambda: refusals)
            with memory_of(client).access() as store:
                store.keyspace.sweeps.clear()
        gate.set()
        client.drain()
        assert (desk.state(), runs) == (DONE, [1])


@pytest.mark.slow
def test_a_coroutine_is_cancelled_while_a_restore_replaces_its_instance(desks, monkeypatch):
    has_begun, has_ended = Event(), Event()

    async def handle(_desk, _item):
        has_begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            has_ended.set()

    with MemoryClient() as client, consume(desks.timers, handle, client=client, ttl_s=2, stop_s=0):
        desk = desks.on(client, "acme")
        desk.add([1])
        assert has_begun.wait(DEADLINE_S)
        with monkeypatch.context() as patch:
            patch.setattr(KeyValueStore, "next_end_ms", None)  # The restore gets no further.
            patch.setattr(KeyValueStore, "advance", lambda *_: None)
            patch.setattr(Renewer, "_cancel_expired_tasks", lambda _: None)
            for step in ("begin",), ("part", 0, encode_instance_part(InstancePart([], b""))), ("commit", 1):
                restore_step(desk, *step)
            assert has_ended.wait(DEADLINE_S)
