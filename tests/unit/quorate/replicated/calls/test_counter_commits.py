"""Processes that compare the same counters seldom conflict, at level 12, and still agree at level 11."""

from __future__ import annotations

import asyncio
import logging
import operator
from collections import Counter as Tally
from contextlib import suppress

import pytest

from actors.edge.gateway.admission.permissions import keys_in
from quorate import Counter, Counters, Queue, Replicated, command, query, savepoint
from quorate.replicated.calls import costs
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import CounterCommit, OutOfBounds, WideTicket
from storage.kv.messages.keys import prefix_span
from storage.kv.state.stored_values import deadline_of, value_of
from storage.levels import LEVEL, SERVED_LEVEL
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.quorate.replicated.rivals import Process, World, now

SCOPE = "replicated/till/default/"
TTL_MS = 1_000
COMPARISONS = "lt", "le", "gt", "ge", "eq", "ne"
STEPS = *COMPARISONS, *["add"] * 5, "take", "take", "bool", "value", "reset", "del", "in", "len", "range", "undone"

at_each_level = pytest.mark.parametrize("level", [SERVED_LEVEL, LEVEL])


class Till(Replicated, name="till"):
    """Numbers that every process uses."""

    balance: Counter
    plain: int = 0
    counts: Counters[str] = Counters(ttl_s=TTL_MS / 1_000)
    order: Queue[int]

    @command
    def add(self, amount: int) -> None:
        """Change the balance without reading it."""
        self.balance.add(amount)

    @command
    def take(self, cost: int) -> bool:
        """Never overdraw."""
        if self.balance < cost:
            return False
        self.balance.add(-cost)
        return True

    @command
    def take_and_tell(self) -> int:
        """The likeliest exact read."""
        self.take(1)
        return self.balance.value

    @command
    def take_from(self, instance: str) -> int:
        """The same in another instance."""
        return Till.on(self, instance).take_and_tell()

    @command
    def take_plain(self) -> int:
        """The same with an int."""
        self.plain -= 1
        return self.plain

    @command
    def take_both(self) -> None:
        """Only the int can cause a conflict."""
        self.take(1)
        self.take_plain()

    @command
    def count_many(self, keys: int) -> None:
        """Add to so many counters without reading any."""
        for key in range(keys):
            self.counts[str(key)].add()

    @query
    def left(self) -> int:
        """The balance."""
        return self.balance.value

    @command
    def play(self, number: int, steps: list[tuple[str, str, float]]) -> tuple[list[object], bool]:
        """Return what the steps have seen, and whether they have written. If so, the number goes into `order`."""
        seen, has_written = [], False
        for step, key, operand in steps:
            counter = self.counts[key]
            if step == "undone":
                with suppress(KeyError), savepoint(self):
                    if operand > 2:
                        del self.counts[key]
                    counter.add(int(operand))
                    seen.append(counter > 3)
                    raise KeyError
            elif step == "take":
                seen.append(counter < operand)
                if seen[-1]:
                    counter.add()
                    has_written = True
            elif step == "del":
                del self.counts[key]
                has_written = True
            elif step in ("add", "reset"):
                getattr(counter, step)(int(operand) - 2)
                has_written = True
            else:
                seen.append(_look(step, self.counts, counter, key, operand))
        if has_written:
            self.order.append(number)
        return seen, has_written


def _look(step, counts, counter, key, operand):
    """What a step that only reads sees, in a `Counters` or in a dict."""
    if step in COMPARISONS:
        return getattr(operator, step)(counter, operand)
    if step == "range":
        return dict(counts.range() if isinstance(counts, Counters) else counts)
    return {"bool": counter.__bool__, "value": counter.__int__, "len": counts.__len__, "in": lambda: key in counts}[
        step
    ]()


def _play_on_dict(rows, now_ms, steps):
    """What `Till.play` should see. rows: each total with its deadline."""
    seen = []
    for step, key, operand in steps:
        total, deadline = rows.get(key, (0, now_ms + TTL_MS))
        if step == "undone":
            seen.append((0 if operand > 2 else total) + int(operand) > 3)
        elif step == "take":
            seen.append(total < operand)
            if seen[-1]:
                rows[key] = total + 1, deadline
        elif step == "del":
            rows.pop(key, None)
        elif step in ("add", "reset"):
            rows[key] = (total if step == "add" else 0) + int(operand) - 2, deadline
        else:
            seen.append(_look(step, {name: row[0] for name, row in rows.items()}, total, key, operand))
    return seen


@at_each_level
@pytest.mark.parametrize("round_", range(8))
@story
async def test_random_calls_match_a_dict(level, round_, seed, monkeypatch):
    """They overlap in three processes and share batches, while the counters expire."""
    world, calls = World(monkeypatch, seed + round_, level), []
    rng, store, apply = world.rng, world.store, world.store.apply
    store.advance_wall(10**12)
    history = [(store.wall_ms, [])]  # the time of each command, and the numbers of the calls that it has written

    def apply_later(command):
        store.advance_wall(store.wall_ms + rng.choice((1, 1, 1, 300)))
        history.append((store.wall_ms, []))
        result = apply(command)
        order = [int(value_of(row)) for _, row in store.keyspace.pairs(prefix_span(f"{SCOPE}order/".encode()))]
        history[-1][1].extend(order[sum(len(numbers) for _, numbers in history) :])
        return result

    async def call_often(till):
        for _ in range(15):
            steps = [(rng.choice(STEPS), rng.choice("aab"), rng.randrange(12) / 2) for _ in range(rng.randint(1, 4))]
            number, began = len(calls), len(history) - 1
            calls.append(None)
            calls[number] = steps, *await till.play.aio(number, steps), began, len(history)

    monkeypatch.setattr(store, "apply", apply_later)
    tills = [Till.on(process) for process in world.processes(3)]
    await asyncio.gather(
        *(call_often(till) for till, tasks in zip(tills, (1, 2, 4), strict=True) for _ in range(tasks))
    )

    rows, states = {}, []  # `states` has all that the store has passed through with each command.
    for now_ms, numbers in history:
        rows = {key: row for key, row in rows.items() if row[1] > now_ms}
        states.append([({**rows}, now_ms)])
        for number in numbers:
            assert _play_on_dict(rows, now_ms, calls[number][0]) == calls[number][1]
            states[-1].append(({**rows}, now_ms))
    assert sum(len(numbers) for _, numbers in history) == sum(call[2] for call in calls)
    for steps, seen, has_written, began, ended in calls:
        possible = [states[began][-1], *(state for passed in states[began + 1 : ended] for state in passed)]
        assert has_written or any(_play_on_dict({**rows}, at, steps) == seen for rows, at in possible)


async def spend(world, method, processes=8, calls=40):
    """Have each process make so many calls, one after another. Returns their results, and the seconds for all."""

    async def repeat(till):
        return [await method(till) for _ in range(calls)]

    began = now()
    results = await asyncio.gather(*(repeat(Till.on(process)) for process in world.processes(processes)))
    return [result for some in results for result in some], now() - began


@at_each_level
@story
async def test_a_budget_is_spent_exactly(level, monkeypatch):
    """At level 12, only the commits that meet the empty budget lose."""
    world = World(monkeypatch, 1, level)
    till = Till.on(world.processes(1)[0])
    await till.add.aio(600)
    results, _ = await spend(world, lambda till: till.take.aio(2))
    assert (results.count(True), await till.left.aio()) == (300, 0)
    assert world.commits <= 1 + 300 + 8 or level < LEVEL


@story
async def test_a_client_follows_the_rise_of_the_level(monkeypatch):
    """Until then, it has only one commit refused in ten seconds."""
    world = World(monkeypatch, 1, SERVED_LEVEL)
    till, sent, apply = Till.on(world.processes(1)[0]), [], world.store.apply
    monkeypatch.setattr(world.store, "apply", lambda command: sent.append(kv.decode_command(command)) or apply(command))
    await till.add.aio(100)
    for _ in range(10):
        assert await till.take.aio(1)
    assert sum(bool(commit.bounds) for commit in sent) == 1
    world.store.at_cluster_level(LEVEL)
    await asyncio.sleep(10)
    assert await till.take.aio(1)
    assert sent[-1].bounds
    assert await till.left.aio() == 89


@at_each_level
@story
async def test_every_new_counter_gets_its_expiry(level, monkeypatch):
    """Half of them exist already, which are more than a commit can count."""
    world = World(monkeypatch, 1, level)
    world.store.advance_wall(10**12)
    till = Till.on(world.processes(1)[0])
    await till.count_many.aio(1_200)
    world.store.advance_wall(10**12 + 5)
    await till.count_many.aio(2_400)
    rows = world.store.keyspace.pairs(prefix_span(f"{SCOPE}counts/".encode()))
    assert Tally((value_of(row), deadline_of(row) - 10**12) for _, row in rows) == {
        (b"2", TTL_MS): 1_200,
        (b"1", TTL_MS + 5): 1_200,
    }


@at_each_level
@story
async def test_an_add_gives_an_old_row_its_expiry(level, monkeypatch):
    """No method ever reads the rows, which are more than one request can ask about."""
    world = World(monkeypatch, 1, level)
    world.store.advance_wall(10**12)
    for key in range(1_200):
        world.store.apply(kv.put(f"{SCOPE}counts/{key}", b"5"))
    process = world.processes(1)[0]
    process.open_for_consumers()
    await Till.on(process).count_many.aio(1_200)
    await asyncio.sleep(0.1)
    rows = world.store.keyspace.pairs(prefix_span(f"{SCOPE}counts/".encode()))
    assert Tally((value_of(row), deadline_of(row) - 10**12) for _, row in rows) == {(b"6", TTL_MS): 1_200}


@pytest.mark.parametrize(("changed", "total"), [("b", 5), ("a", 6)])
@story
async def test_a_compared_counter_does_not_stay_in_the_cache(changed, total, monkeypatch):
    """A rival changes it between the fetch and the commit, and the next command commits on the cached rows."""
    world = World(monkeypatch, 1)
    process = world.processes(1)[0]
    till, propose = Till.on(process), process.propose

    async def overtaken(command, **options):
        monkeypatch.setattr(process, "propose", propose)
        world.store.apply(kv.put(f"{SCOPE}counts/a", b"5"))
        return await propose(command, **options)

    world.store.apply(kv.put(f"{SCOPE}counts/a", b"1"))
    monkeypatch.setattr(process, "propose", overtaken)
    await till.play.aio(0, [("lt", "a", 9), ("add", changed, 3)])
    assert await till.play.aio(1, [("value", "a", 0), ("del", "b", 0)]) == ([total], True)


@pytest.mark.parametrize("processes", [1, 8])
@story
async def test_an_exact_read_costs_no_more_than_an_int(processes, monkeypatch):
    """The client knows the sum after its commit, so its next call needs no fetch either."""
    cost = {}
    for method in Till.take_plain, Till.take_and_tell:
        world = World(monkeypatch, 1)
        world.store.apply(kv.put_many({f"{SCOPE}balance": b"1000", f"{SCOPE}plain": b"1000"}))
        results, took_s = await spend(world, lambda till, m=method: getattr(till, m.__name__).aio(), processes)
        assert sorted(results) == [*range(1_000 - len(results), 1_000)]
        cost[method] = world.reads + world.commits, took_s
    assert cost[Till.take_and_tell] == pytest.approx(cost[Till.take_plain], rel=0.1)


@story
async def test_a_call_that_keeps_losing_its_bounds_gets_a_reservation(monkeypatch):
    """A rival empties the balance just before each of its commits, unless the row is reserved."""
    world = World(monkeypatch, 1)
    key, reservations = f"{SCOPE}balance", f"{SCOPE}~turns".encode()

    class Unlucky(Process):
        async def propose(self, command, *, timeout_s=None):
            if not world.store.keyspace.stored(reservations):
                world.store.apply(kv.put(key, b"0"))
            result = await super().propose(command)
            world.store.apply(kv.put(key, b"1"))
            return result

    world.store.apply(kv.put(key, b"1"))
    assert await Till.on(Unlucky(world, 30)).take.aio(1)
    assert world.commits == 8


@story
async def test_a_lost_bound_leaves_no_reservation_to_release(monkeypatch):
    """Two processes want the last unit."""
    world = World(monkeypatch, 1)
    world.store.apply(kv.put(f"{SCOPE}balance", b"1"))
    results, _ = await spend(world, lambda till: till.take.aio(1), processes=2, calls=1)
    await asyncio.sleep(1)
    assert (sorted(results), world.commits, world.store.revision) == ([False, True], 2, 2)


@pytest.fixture
def warnings(caplog, monkeypatch):
    """Gives the warnings about costly calls, as in a new process."""
    monkeypatch.setattr(costs, "_warned", {})
    monkeypatch.setattr(costs, "SLOW_S", 1_000)  # It is real time, so a busy host would cause a further warning.
    monkeypatch.setattr(costs, "_counter_losses", Tally())
    caplog.set_level(logging.WARNING, "quorate.calls")
    return lambda: [record.getMessage() for record in caplog.records if record.name == "quorate.calls"]


@story
async def test_the_warning_names_the_counter_and_its_instance(warnings, monkeypatch):
    """No single call loses often, because each gets a reservation."""
    world = World(monkeypatch, 1)
    world.store.apply(kv.put("replicated/till/acme/balance", b"1000"))
    await spend(world, lambda till: till.take_from.aio("acme"))
    [warning] = warnings()
    assert warning.startswith("Till.take_from took")
    assert "in the instance 'acme'" in warning
    assert "exact value of the counter till.balance" in warning
    assert "`if self.balance >= 1`" in warning


@story
async def test_a_compared_counter_is_not_blamed(warnings, monkeypatch):
    """It changes with every commit, but the call has lost over another row."""
    world, contested = World(monkeypatch, 1), set()
    world.store.apply(kv.put(f"{SCOPE}balance", b"1000"))
    monkeypatch.setattr(costs, "count_call", lambda _counts, _scope, call, *_: contested.add(call.contested))
    await spend(world, lambda till: till.take_both.aio())
    assert contested - {""} == {f"{SCOPE}plain"}
    assert not warnings()


def test_a_client_needs_the_right_to_what_it_compares():
    """Otherwise it could find a value by bisection."""
    assert "secret" in keys_in(CounterCommit(bounds={"secret": (0, 5)}))


def test_the_store_checks_bounds_before_it_reserves(monkeypatch):
    """A value that is no counter's is outside all bounds."""
    store = World(monkeypatch, 1).store
    store.apply(kv.put_many({"a": b"5", "b": b"five"}))
    ticket = WideTicket("~turns", 1, 100)

    def result(revision=1, **bounds):
        return kv.decode_result(store.apply(kv.encode(CounterCommit(revision, ticket=ticket, bounds=bounds))))

    assert result(a=(5, 5), missing=(0, 0)) == kv.Changed(1)
    assert result(a=(6, 9), b=(-9, 9), missing=(1, 2)) == OutOfBounds(keys=["a", "b", "missing"])
    assert result(revision=2, a=(5, 5)) == OutOfBounds(keys=["a"])
    assert result(**{str(key): (0, 0) for key in range(10_001)}).code == "too_large"
    assert store.revision == 1
