"""Calls to many instances share their requests, and one instance's trouble stays its own. All times are virtual."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Barrier, Event
from unittest.mock import Mock

import pytest

from quorate import Conflict, Refused, Replicated, SyncClient, Table, TooLarge, command, query
from quorate.replicated.calls import mixed_batches
from quorate.replicated.calls.mixed_batches import MixedBatch
from storage.kv.messages import protocol as kv
from storage.kv.messages.keys import prefix_span
from storage.kv.state.keyspace import PendingDelete
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.quorate.replicated.rivals import HOP_S, Bank, Process, World, bump, now, pause_in_reservation

TENANTS = [f"tenant {number}" for number in range(60)]
CALL_S = 10 * HOP_S
"""More than a fetch and a commit take."""


@dataclass
class Ticket:
    owner: str


class Desk(Replicated, name="desk"):
    tickets: Table[int, Ticket] = Table(index=["owner"])
    files: Table[int, str]

    @command
    def open(self, keys):
        self.tickets.update({key: Ticket("ann") for key in keys})
        return len(self.tickets)

    @command
    def attach(self, size):
        self.files[len(self.files)] = "x" * size

    @command
    def set_password(self):
        Event().wait(0.02)  # Hashing releases the GIL too.
        self.files[0] = "hash"

    @query
    def count(self, owner=None):
        return self.tickets.by("owner").count(owner) if owner else len(self.tickets)


async def for_all(process, call, last):
    """Call for each tenant, and `last` for a further instance; returns its outcome, and the longest other wait."""

    async def timed(tenant):
        began = now()
        await process.call(lambda _: call(tenant))
        return now() - began

    *waits, outcome = await asyncio.gather(*map(timed, TENANTS), process.call(last), return_exceptions=True)
    assert all(isinstance(wait_s, float) for wait_s in waits), waits
    return outcome, max(waits)


@story
async def test_the_calls_of_many_instances_share_their_requests(monkeypatch):
    world = World(monkeypatch, 1)
    process = Process(world, timeout_s=30)
    desks = [Desk.on(process, tenant) for tenant in TENANTS]
    assert await asyncio.gather(*(desk.open.aio(range(at)) for at, desk in enumerate(desks))) == [*range(60)]
    assert world.commits <= 6
    world.reads = 0
    assert await asyncio.gather(*(desk.count.aio() for desk in desks)) == [*range(60)]
    assert world.reads <= 6


@story
async def test_no_call_waits_for_the_reservation_in_another_instance(monkeypatch):
    world = World(monkeypatch, 1)
    await pause_in_reservation(world, bump("a", 4), bump("a"))
    process = Process(world, timeout_s=1)
    for _ in range(2):  # The second time, the instance is kept apart.
        outcome, wait_s = await for_all(process, lambda tenant: Bank.on(process, tenant).bump.aio("a"), bump("a"))
        assert (type(outcome), wait_s < 4 * CALL_S) == (Conflict, True)
    rows = kv.decode_result(world.store.read(kv.list_keys("replicated/bank/tenant", "", 100))).items
    assert [row.value for row in rows] == [b"2"] * 60


@story
async def test_only_the_instance_that_has_lost_leaves_the_batch(monkeypatch):
    world = World(monkeypatch, 1)
    process, propose = Process(world, timeout_s=30), Process.propose

    async def after_a_rival(self, command, **options):
        if b"/default/" in command and b"tenant" in command:
            world.store.apply(kv.put("replicated/bank/default/accounts/a", b"7"))
        return await propose(self, command, **options)

    monkeypatch.setattr(Process, "propose", after_a_rival)
    outcome, _ = await for_all(process, lambda tenant: Bank.on(process, tenant).bump.aio("a"), bump("a"))
    rows = kv.decode_result(world.store.read(kv.list_keys("replicated/bank/", "", 100))).items
    assert (outcome, [row.value for row in rows], world.commits <= 8) == (None, [b"8", *[b"1"] * 60], True)


@pytest.mark.parametrize("trouble", ["right", "limit", "index", "deletion"])
@story
async def test_the_trouble_of_one_instance_fails_and_delays_no_other(monkeypatch, trouble):
    world = World(monkeypatch, 1)
    process = Process(world, timeout_s=30)
    odd, rows = Desk.on(process, "odd"), "replicated/desk/odd/"
    world.store.apply(kv.put_many({f"{rows}tickets/{key:020}": b'{"owner":"ann"}' for key in range(100)}))
    call, last, expected = (lambda tenant: Desk.on(process, tenant).attach.aio(1)), odd.attach.aio, type(None)
    argument = 1
    if trouble == "right":

        def check(request):
            async def checked(self, body, **options):
                if rows.encode() in body:
                    raise Refused("this key file does not allow that instance")
                return await request(self, body, **options)

            return checked

        monkeypatch.setattr(Process, "read", check(Process.read))
        expected = Refused
    elif trouble == "limit":
        argument, expected = 2 << 20, TooLarge
    else:
        for first in range(100, 12_000 if trouble == "index" else 0, 100):
            rows_of = {f"{rows}tickets/{key:020}": b'{"owner":"ann"}' for key in range(first, first + 100)}
            world.store.apply(kv.put_many(rows_of))
        call, last, argument = (lambda tenant: Desk.on(process, tenant).count.aio()), odd.count.aio, "ann"
        if trouble == "deletion":
            argument = None
            monkeypatch.setattr(world.store, "advance", lambda _: None)  # The deletion gets no further.
            world.store.keyspace.sweeps.append(PendingDelete(*prefix_span(rows.encode()), world.store.revision))
    waiting = asyncio.ensure_future(for_all(process, call, lambda _: last(argument)))
    await asyncio.sleep(4 * CALL_S)
    assert len(process.took_s) >= len(TENANTS)
    if expected is type(None):
        assert not waiting.done(), "the odd instance still waits"
        waiting.cancel()
    else:
        assert type((await waiting)[0]) is expected


def test_the_threads_of_many_instances_share_their_commits(quorate_servers, monkeypatch):
    mixed, try_commit = Mock(), MixedBatch.try_commit
    monkeypatch.setattr(MixedBatch, "try_commit", lambda *all: (mixed(len(all[1])), try_commit(*all))[1])
    all_are_there = Barrier(30)

    def open_tickets(tenant):
        all_are_there.wait(30)
        return [Desk.on(client, tenant).open([key]) for key in range(5)]

    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client, ThreadPoolExecutor(30) as pool:
        assert [*pool.map(open_tickets, TENANTS[:30])] == [[1, 2, 3, 4, 5]] * 30
    assert max(call.args[0] for call in mixed.call_args_list) > 1


@pytest.mark.slow
def test_the_threads_of_many_instances_run_a_slow_method_side_by_side(quorate_servers, monkeypatch):
    mixed, run = Mock(), MixedBatch._run
    monkeypatch.setattr(MixedBatch, "_run", lambda *all: (mixed(), run(*all))[1])
    monkeypatch.setattr(mixed_batches, "APART_S", 3_600)
    all_are_there = Barrier(30)

    def set_passwords(tenant):
        for _ in range(3):
            all_are_there.wait(30)
            Desk.on(client, tenant).set_password()

    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client, ThreadPoolExecutor(30) as pool:
        [*pool.map(set_passwords, TENANTS[30:])]
    assert 0 < mixed.call_count < 30


class _Timed:
    """Runs one method in mixed batches of threads, with a clock and durations that the test chooses."""

    def __init__(self, monkeypatch):
        self.now, self.slow_runs = 0.0, {}
        monkeypatch.setattr(mixed_batches, "monotonic", lambda: self.now)
        monkeypatch.setattr(mixed_batches, "_profile_of", lambda call: "hash_password")
        monkeypatch.setattr(MixedBatch, "_run", self._run)

    def _run(self, call, pending):
        call.running_s += call.takes_s
        return True

    def is_tried(self, took_s):
        """Whether a batch of its own runs the method."""
        batch = object.__new__(mixed_batches._MixedThreadBatch)
        batch._slow_runs = self.slow_runs
        return batch._run(Mock(running_s=0.0, takes_s=took_s), None)


def test_a_method_that_stays_slow_is_tried_in_a_batch_ever_less_often(monkeypatch):
    """Each trial makes the callers of a batch wait."""
    method, trials = _Timed(monkeypatch), []
    for method.now in range(400):
        if sum(method.is_tried(0.05) for _ in range(4)):
            trials.append(method.now)
    assert trials == [0, 1, 9, 73, 373]

    method.now = 1_000
    assert all(method.is_tried(0.0) for _ in range(130))
    assert method.slow_runs == {}


@pytest.mark.parametrize(("quick_runs", "is_slow"), [(0, True), (9, True), (99, False)])
def test_a_method_is_slow_if_its_runs_are_on_average(monkeypatch, quick_runs, is_slow):
    """A check of a password is quick for an unknown user, and a quick method may wait for the garbage collector."""
    method = _Timed(monkeypatch)
    tried = [method.is_tried(took_s) for took_s in [0.06, *[0.0001] * quick_runs] * 5]
    assert all(tried) != is_slow


@story
async def test_a_batch_that_is_too_large_is_halved(monkeypatch):
    """Its calls still share their commits."""
    world = World(monkeypatch, 1)
    process = Process(world, timeout_s=30)
    await asyncio.gather(*(Desk.on(process, str(tenant)).attach.aio(20_000) for tenant in range(300)))
    assert (len(world.store), world.commits < 20) == (300, True)
