"""A call waits only for the contested keys and the closed instances that it needs. All times are virtual."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict

import pytest

from quorate import NoLeader, Replicated, Table, command, query, run_query
from quorate.replicated.calls import call as call_module
from quorate.replicated.calls.call import MethodCall, WaitClock
from quorate.replicated.calls.obstacles import Obstacles
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import FindClosed
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.restore_protocol import InstancePart, RestoreInstance, encode_instance_part
from storage.kv.state.keyspace import PendingDelete
from storage.kv.state.stored_values import value_of
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.quorate.replicated.rivals import HOP_S, Process, World, now

CALL_S = 10 * HOP_S
"""More than a fetch and a commit take."""
ACME = "replicated/account/acme/"


class Account(Replicated, name="account"):
    """A tenant."""

    balance: int = 0
    price: int = 1
    rows: Table[int, int]

    @command
    def charge(self) -> None:
        self.balance += 1

    @command
    def book(self, key: int) -> None:
        self.rows[key] = self.rows.get(key, 0) + 1

    @command
    def charge_both(self, other: str) -> None:
        self.charge()
        Account.on(self, other).charge()

    @command
    def charge_price(self) -> None:
        self.balance += run_query(Account.on(self, "shared"), lambda shared: shared.price)


class Gate(Replicated, name="gate"):
    """The shared instance through which calls reach their tenants."""

    tenants: Table[str, str]
    total: int = 0

    @command
    def admit(self, key: str) -> None:
        Account.on(self, self.tenants.get(key, key)).charge()

    @command
    def count_and_admit(self, key: str) -> None:
        self.total += 1
        self.admit(key)

    @query
    def look(self, key: str) -> int:
        return run_query(Account.on(self, self.tenants.get(key, key)), lambda account: account.balance)


def balances(world):
    """The balance of each account."""
    rows = world.store.keyspace.pairs(prefix_span(b"replicated/account/"))
    return {key.split(b"/")[2].decode(): int(value_of(row)) for key, row in rows if key.endswith(b"/balance")}


# --- contested keys ---------------------------------------------------------------------------------------------------


class Crowd:
    """Callers in three processes, which count their calls by name, and the charges that each account should have."""

    def __init__(self, monkeypatch, seconds):
        self.world, self.seconds = World(monkeypatch, 1), seconds
        self.rng, self.processes = self.world.rng, self.world.processes(3, timeout_s=5)
        self.took_s, self.charged, self._callers = defaultdict(list), Counter(), []

    def add(self, name, count, call, pause_s=0.0, processes=3):
        """Add so many callers to each process. `call` gets that, and returns a call with the charged accounts."""
        self._callers += [(name, call, pause_s, one) for one in self.processes[:processes] for _ in range(count)]

    def tenant_of(self, process):
        """One of 50 tenants that only this process serves."""
        return f"p{self.processes.index(process)}t{self.rng.randrange(50)}"

    async def run(self):
        """Return the calls a second under each name. No call may fail, or count other than once."""
        end = now() + self.seconds
        await asyncio.gather(*(self._repeat(*caller, end) for caller in self._callers))
        assert balances(self.world) == self.charged
        return {name: len(took_s) / self.seconds for name, took_s in self.took_s.items()}

    async def _repeat(self, name, call, pause_s, process, end):
        while (began := now()) < end:
            work, *accounts = call(process)
            await work
            self.charged.update(accounts)
            self.took_s[name].append(now() - began)
            await asyncio.sleep(2 * pause_s * self.rng.random())


def charge(process, tenant):
    """A call straight to a tenant."""
    return Account.on(process, tenant).charge.aio(), tenant


def admit(process, tenant):
    """A call through the gate."""
    return Gate.on(process).admit.aio(tenant), tenant


def count_and_admit(process, tenant):
    """A call that also changes the gate's hot row."""
    return Gate.on(process).count_and_admit.aio(tenant), tenant


def charge_both(process, tenant, other):
    """A call that changes two accounts."""
    return Account.on(process, tenant).charge_both.aio(other), tenant, other


SHAPES = {
    "a hot row with one caller in each process": (1, lambda crowd, process: charge(process, "hot"), 175),
    "a hot row with many callers": (16, lambda crowd, process: charge(process, "hot"), 2_700),
    "a hot gate": (16, lambda crowd, process: count_and_admit(process, crowd.tenant_of(process)), 1_400),
    "a hot gate and hot tenants": (
        16,
        lambda crowd, process: count_and_admit(process, crowd.rng.choice("abcd")),
        1_400,
    ),
    "all tenants change a shared row": (
        16,
        lambda crowd, process: charge_both(process, crowd.tenant_of(process), "shared"),
        700,
    ),
    "transfers among six": (8, lambda crowd, process: charge_both(process, *crowd.rng.sample("abcdef", 2)), 90),
}
"""The callers in each process, their call, and the least calls a second."""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("shape", SHAPES)
@story
async def test_contested_rows_keep_their_rate(shape, monkeypatch):
    """A rule that moves calls too eagerly scatters them over batchers, which then compete for one row."""
    callers, call, least_rate = SHAPES[shape]
    crowd = Crowd(monkeypatch, seconds=1.5)
    crowd.add("all", callers, lambda process: call(crowd, process))
    assert (await crowd.run())["all"] > least_rate


@story
async def test_calls_without_rivals_share_their_commits(monkeypatch):
    """Each has a row of its own."""
    crowd = Crowd(monkeypatch, seconds=0.1)
    crowd.add("all", 64, lambda process: [Account.on(process).book.aio(crowd.rng.randrange(10**6))], processes=1)
    assert (await crowd.run())["all"] > 8_000


@story
async def test_quiet_tenants_do_not_wait_for_a_busy_one_at_the_gate(monkeypatch):
    """The busy one's calls wait over 100 ms for their turns."""
    crowd = Crowd(monkeypatch, seconds=1.5)
    crowd.add("busy", 8, lambda process: admit(process, "busy"), pause_s=0.01)
    crowd.add("quiet", 2, lambda process: admit(process, crowd.tenant_of(process)), pause_s=0.05)
    assert (await crowd.run())["busy"] > 350
    assert max(crowd.took_s["quiet"]) < 0.03 < max(crowd.took_s["busy"]) / 3


@story
async def test_reading_a_setting_does_not_join_the_queue_of_its_instance(monkeypatch):
    """The obstacle is the hot row beside it, and not that whole instance."""
    crowd = Crowd(monkeypatch, seconds=1)

    def read_price(process):
        tenant = crowd.tenant_of(process)
        return Account.on(process, tenant).charge_price.aio(), tenant

    crowd.add("hot", 2, lambda process: charge(process, "shared"))
    crowd.add("readers", 4, read_price, pause_s=0.02)
    assert (await crowd.run())["hot"] > 340
    assert max(crowd.took_s["readers"]) < 0.025


# --- closed instances -------------------------------------------------------------------------------------------------


def close(store, how):
    """Close the instance "acme" until the result is called."""
    keys, store.has_scheduler = store.keyspace, True  # So the store takes no step by itself.
    if how == "delete":
        keys.sweeps.append(PendingDelete(*prefix_span(ACME.encode()), keys.revision))
        return keys.sweeps.clear

    def send(step, **fields):
        return store.apply(kv.encode(RestoreInstance(ACME, 1, step, **fields)))

    send("begin")
    send("part", data=encode_instance_part(InstancePart([], b"")))
    if how == "hold":
        send("hold")
        return lambda: send("abort")
    send("commit", number=1)
    return lambda: setattr(store, "has_scheduler", False) or [store.advance(store.time_ms) for _ in range(3)]


each_closure = pytest.mark.parametrize("how", ["hold", "replacement", "delete"])
each_way = pytest.mark.parametrize(
    "call",
    [lambda process, tenant: admit(process, tenant)[0], lambda process, tenant: charge(process, tenant)[0]],
    ids=["through the gate", "in a mixed batch"],
)


@each_closure
@each_way
@story
async def test_only_the_calls_of_a_closed_instance_wait_for_it(how, call, monkeypatch):
    """They arrive together with those of other tenants again and again, and succeed once it opens."""
    world = World(monkeypatch, 1)
    process, waiting = Process(world, timeout_s=30), []
    reopen = close(world.store, how)
    for _ in range(30):
        began, others = now(), [asyncio.ensure_future(call(process, str(tenant))) for tenant in range(20)]
        waiting.append(asyncio.ensure_future(call(process, "acme")))
        await asyncio.gather(*others)
        assert now() - began < 3 * CALL_S
        await asyncio.sleep(0.1)
    assert not any(task.done() for task in waiting)
    reopen()
    await asyncio.gather(*waiting)
    assert balances(world) == dict.fromkeys([*map(str, range(20)), "acme"], 30)


@pytest.mark.parametrize("how", ["replacement", "delete"])
@story
async def test_only_the_queries_of_a_closed_instance_wait_for_it(how, monkeypatch):
    """A hold lets queries through."""
    world = World(monkeypatch, 1)
    gate = Gate.on(Process(world, timeout_s=30))
    reopen = close(world.store, how)
    waiting, began = asyncio.ensure_future(gate.look.aio("acme")), now()
    assert await asyncio.gather(*(gate.look.aio(str(tenant)) for tenant in range(20))) == [0] * 20
    assert (now() - began < 3 * CALL_S, waiting.done()) == (True, False)
    reopen()
    assert await waiting == 0


@each_closure
@each_way
@story
async def test_a_call_that_times_out_names_the_closed_instance(how, call, monkeypatch):
    """During a hold, its commits are rejected just as if others had reserved its rows."""
    world = World(monkeypatch, 1)
    close(world.store, how)
    cause = "deleted" if how == "delete" else "restored"
    with pytest.raises(NoLeader, match=f"the instance 'acme' of account (is|are) being {cause}.*nothing was written"):
        await call(Process(world, timeout_s=1), "acme")


@each_closure
@story
async def test_calls_get_through_a_server_that_does_not_name_closed_instances(how, monkeypatch):
    """A server of the previous release is asked only once for each batch."""
    world = World(monkeypatch, 1)
    process, read, asked = Process(world, timeout_s=30), world.store.read, []

    def read_as_before(query):
        if type(kv.decode_query(query)) is not FindClosed:
            return read(query)
        asked.append(query)
        return read(kv.encode(["unknown"]))

    monkeypatch.setattr(world.store, "read", read_as_before)
    asyncio.get_running_loop().call_later(0.5, close(world.store, how))
    await asyncio.gather(*(admit(process, tenant)[0] for tenant in ("acme", "other")))
    assert (balances(world), len(asked)) == ({"acme": 1, "other": 1}, 1)


@story
async def test_a_call_that_moves_late_does_not_shorten_the_requests_of_its_new_batch(monkeypatch):
    """It has spent most of its time on a restore. The shared commit would have had little time for its answer."""
    world = World(monkeypatch, 1)
    process, timeouts_s, is_sent = Process(world, timeout_s=5), [], asyncio.Event()
    reopen = close(world.store, "replacement")
    monkeypatch.setattr(Obstacles, "current", lambda _: ["replicated/account/shared/balance"])
    late = asyncio.ensure_future(charge_both(process, "acme", "shared")[0])
    await asyncio.sleep(4.5)
    propose = process.propose

    async def propose_slowly(command, *, timeout_s):
        timeouts_s.append(timeout_s)
        is_sent.set()
        await asyncio.sleep(0.15)
        return await propose(command)

    monkeypatch.setattr(process, "propose", propose_slowly)
    first = asyncio.ensure_future(charge(process, "shared")[0])
    await is_sent.wait()
    young = asyncio.ensure_future(charge(process, "shared")[0])
    reopen()
    await asyncio.gather(first, young, late)
    assert [timeout_s > 4 for timeout_s in timeouts_s] == [True, True]


def test_a_moved_call_does_not_wait_while_its_old_batch_blocks_the_loop(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(call_module, "monotonic", lambda: now[0])
    old, new = WaitClock(), WaitClock()

    def run_methods(clock, seconds):
        clock.stopped_at = now[0]
        now[0] += seconds
        clock.resume()

    run_methods(old, 7)
    call = MethodCall(lambda _: None, None, 5, old)
    now[0] += 1
    call.move_to("replicated/account/hot/")
    call = call.again(new)
    run_methods(old, 8)
    run_methods(new, 8)
    now[0] += 1
    assert call.time_left == call.time_to_try == call.again(old).time_left == call.again().time_left == 3
