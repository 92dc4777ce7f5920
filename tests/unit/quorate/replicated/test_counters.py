"""What a method sees of `Counter` and `Counters`, on a store in memory."""

from __future__ import annotations

import math
import operator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction

import pytest

from quorate import (
    Conflict,
    Counter,
    Counters,
    Replicated,
    Table,
    change_rows,
    run_command,
    run_query,
    savepoint,
    transaction,
)
from quorate.memory import MemoryClient
from quorate.testing import count_requests

BALANCE = "replicated/meter/default/balance"
COMPARISONS = operator.lt, operator.le, operator.gt, operator.ge, operator.eq, operator.ne


@dataclass
class Part:
    """A row with an index."""

    size: int


class Meter(Replicated, name="meter"):
    """Each kind of counter."""

    balance: Counter
    calls: Counters[str] = Counters(ttl_s=60)
    costs: Counters[tuple[int, str]]
    years: Counters[int]
    note: int = 0
    parts: Table[int, Part] = Table(index=["size"])


class TableMeter(Replicated, name="meter"):
    """The same class before its rate limit became a `Counters`."""

    calls: Table[str, int] = Table(expiring=True)


@pytest.fixture
def client():
    """A client whose clock only moves when the test says so."""
    return MemoryClient()


@pytest.fixture
def meter(client):
    """An empty instance."""
    return Meter.on(client)


def calls_of(meter):
    """The totals of the rate limit."""
    return run_query(meter, lambda self: dict(self.calls.range()))


def allow(self, user):
    """Let three calls through."""
    if self.calls[user] >= 3:
        return False
    self.calls[user].add()
    return True


@pytest.mark.parametrize("stored", [-(2**63) + 1, -3, 0, 2, 3, 2**63 - 1])
def test_comparisons_are_those_of_an_int(meter, stored):
    """Whatever kind of number is on the other side, and on whichever side it is."""
    numbers = [0, 3, True, 2.5, 3.0, -3.5, 10**30, -(10**30), 2**63, math.inf, -math.inf, math.nan]
    numbers += [Decimal("2.5"), Decimal(3), Decimal("1e999999"), Decimal("-Infinity"), Fraction(5, 2)]
    run_command(meter, lambda self: self.balance.reset(stored))
    for number in numbers:
        for test in COMPARISONS:
            with transaction(meter) as tx:
                assert test(tx.balance, number) is test(stored, number)
                assert test(number, tx.balance) is test(number, stored)
                assert test(tx.balance, tx.calls["ann"]) is test(stored, 0)
                assert bool(tx.balance) is bool(stored)
                assert tx.balance != "3"


@pytest.mark.parametrize("test", COMPARISONS)
@pytest.mark.parametrize("number", [5, 5.5, Decimal("4.5"), math.inf])
@pytest.mark.parametrize("added", [0, -2])
def test_a_block_loses_if_the_outcome_has_changed(client, meter, test, number, added):
    """It wins otherwise, except that `!=` has to stay on its side of the number."""
    for before in range(3, 10):
        for after in range(3, 10):
            client.kv.put(BALANCE, b"%d" % before)
            has_won = False
            with suppress(Conflict):
                with transaction(meter) as tx:
                    tx.balance.add(added)
                    outcome = test(tx.balance, number)
                    _put_elsewhere(client, b"%d" % after)
                has_won = True
            holds = test(after + added, number) == outcome
            if test in (operator.eq, operator.ne):
                holds = holds and (before + added < number) == (after + added < number)
            assert has_won == holds
            assert int(client.kv.get(BALANCE).value) == after + added * has_won


def _put_elsewhere(client, value, key=BALANCE):
    """Write as another process does, outside of the caller's transaction."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.kv.put, key, value).result()


@pytest.mark.parametrize("read", [int, str, "{:5}".format, lambda counter: counter.value])
@pytest.mark.parametrize("is_undone", [False, True])
def test_an_exact_read_after_a_comparison_drops_the_bounds(client, meter, read, is_undone):
    """A savepoint's rollback keeps that read, like any other."""
    client.kv.put(BALANCE, b"100")

    def block():
        with transaction(meter) as tx:
            assert tx.balance >= 5
            with suppress(KeyError), savepoint(tx):
                seen = int(read(tx.balance))
                if is_undone:
                    raise KeyError
            assert tx.balance >= 5
            tx.note = seen
            _put_elsewhere(client, b"50")

    with pytest.raises(Conflict):
        block()


def test_a_block_that_catches_up_reads_the_newer_value(client, meter):
    """It has waited for an index, and its commit is validated at the revision after that wait."""
    client.kv.put(BALANCE, b"100")
    with transaction(meter) as tx:
        assert tx.balance >= 5
        _put_elsewhere(client, b"50")
        assert not tx.parts.by("size").find(3)
        tx.note = tx.balance.value
    assert run_query(meter, lambda self: self.note) == 50


def test_a_test_for_a_key_holds_while_others_add(client, meter):
    """But not if they delete it."""
    key = "replicated/meter/default/calls/ann"
    client.kv.put(key, b"1")
    with transaction(meter) as tx:
        tx.note = "ann" in tx.calls and 1
        _put_elsewhere(client, b"2", key)

    def block():
        with transaction(meter) as tx:
            tx.note = "ann" in tx.calls and 2
            with ThreadPoolExecutor(1) as pool:
                pool.submit(client.kv.delete, key).result()

    with pytest.raises(Conflict):
        block()


def test_a_key_has_a_row_from_its_first_change_until_it_is_deleted(meter):
    """Reading creates none, and a total of 0 keeps it."""

    def play(self):
        assert (self.costs[1, "a"].value, (1, "a") in self.costs, len(self.costs)) == (0, False, 0)
        self.costs[1, "a"].add(0)
        self.costs[1, "b"].add(-2)
        self.costs[2, "a"].reset(7)
        del self.costs[9, "missing"]

    run_command(meter, play)

    def look(self):
        assert [*self.costs.range(prefix=(1,))] == [((1, "a"), 0), ((1, "b"), -2)]
        assert [*self.costs.range(reverse=True, offset=1, limit=1)] == [((1, "b"), -2)]
        assert all(key in self.costs for key in self.costs)
        assert (10**50, "a") not in self.costs
        assert not self.calls.range()
        return len(self.costs)

    assert run_query(meter, look) == run_command(meter, look) == 3
    run_command(meter, lambda self: self.costs.clear())
    assert run_query(meter, lambda self: len(self.costs)) == 0


def test_reversed_yields_the_keys(meter):
    """Python would otherwise take it for a sequence, and yield the counters at the keys 1 and 0."""
    run_command(meter, lambda self: [self.years[year].add() for year in (2029, 2030)])
    assert run_query(meter, lambda self: [*reversed(self.years)]) == [2030, 2029]


def test_counters_equal_a_mapping_with_their_rows(meter):
    run_command(meter, lambda self: self.years[2029].add(2))
    assert run_query(meter, lambda self: [self.years == other for other in ({2029: 2}, {2029: 1}, self.years, 2)]) == [
        *(True, False, True, False)
    ]


def test_the_add_that_creates_a_row_sets_its_expiry(client, meter):
    """Later changes keep it."""
    assert run_command(meter, allow, "ann")
    client.advance(59)
    run_command(meter, lambda self: self.calls["ann"].reset(2))
    assert [run_command(meter, allow, "ann") for _ in range(2)] == [True, False]
    client.advance(1)
    assert calls_of(meter) == {}


def test_a_counter_that_is_deleted_and_added_to_begins_anew(client, meter):
    """The store sees no delete, and the delete has taken the deadline away."""
    run_command(meter, allow, "ann")
    client.advance(30)

    def begin_anew(self):
        del self.calls["ann"]
        self.calls["ann"].add(2)

    run_command(meter, begin_anew)
    client.advance(59)
    assert calls_of(meter) == {"ann": 2}
    client.advance(1)
    assert calls_of(meter) == {}


def test_an_undone_delete_keeps_the_expiry(client, meter):
    """And an undone add creates no row."""
    run_command(meter, allow, "ann")
    client.advance(30)

    def play(self):
        with suppress(KeyError), savepoint(self):
            del self.calls["ann"]
            self.calls["bob"].add()
            raise KeyError
        self.calls["ann"].add()

    run_command(meter, play)
    assert calls_of(meter) == {"ann": 2}
    client.advance(30)
    assert calls_of(meter) == {}


def _refuse_by_raising(meter):
    def check(self):
        if self.calls["ann"] >= 3:
            raise PermissionError

    with pytest.raises(PermissionError):
        run_command(meter, check)


def _refuse_in_block(meter):
    with transaction(meter) as tx:
        assert not allow(tx, "ann")


@pytest.mark.parametrize(
    "use",
    [
        lambda meter: run_command(meter, allow, "ann"),
        lambda meter: run_query(meter, lambda self: self.calls["ann"] < 3),
        lambda meter: run_query(meter, lambda self: "ann" in self.calls),
        lambda meter: run_command(meter, lambda self: self.calls["ann"].add()),
        lambda meter: change_rows(meter, Meter.calls, name=None),
        calls_of,
        _refuse_by_raising,
        _refuse_in_block,
    ],
)
def test_a_row_without_an_expiry_does_not_lock_its_user_out(client, meter, use):
    """It gets one as soon as a method uses it in any way."""
    run_command(TableMeter.on(client), lambda self: self.calls.set("ann", 3, ttl_s=None))
    use(meter)
    client.advance(59)
    assert not run_command(meter, allow, "ann")
    client.advance(1)
    assert run_command(meter, allow, "ann")


def test_a_table_and_counters_share_their_rows(client, meter):
    """A row keeps the expiry that the table has given it."""
    before = TableMeter.on(client)
    run_command(before, lambda self: self.calls.set("ann", 1, ttl_s=5))
    run_command(meter, allow, "ann")
    assert run_query(before, lambda self: dict(self.calls)) == {"ann": 2}
    client.advance(5)
    assert calls_of(meter) == {}


def test_a_number_beyond_a_counter_is_compared_exactly(client, meter):
    """A `Table[K, int]` may have stored it."""
    run_command(TableMeter.on(client), lambda self: self.calls.set("ann", 10**30, ttl_s=5))
    assert run_command(meter, lambda self: (self.calls["ann"] > 10**29, self.calls["ann"] > 10**31)) == (True, False)


def test_change_rows_deletes_more_keys_than_a_command_can(meter):
    """Here all but the last hour."""
    for hour in range(3):
        run_command(meter, lambda self, hour: [self.costs[hour, str(n)].add() for n in range(3_000)], hour)

    def forget(self, key, _total):
        del self.costs[key]

    assert change_rows(meter, Meter.costs, forget, name=None, stop=(2,)) == 6_000
    assert run_query(meter, lambda self: len(self.costs)) == 3_000


@pytest.mark.parametrize("name", [None, "move"])
def test_change_rows_skips_the_counters_that_it_creates(meter, name):
    """Each total moves to a key that the walk has yet to reach."""
    run_command(meter, lambda self: [self.costs[hour, "a"].add(hour) for hour in range(0, 400, 2)])

    def move(self, key, total):
        del self.costs[key]
        self.costs[key[0] + 101, "a"].add(total)

    assert change_rows(meter, Meter.costs, move, name=name) == 200
    assert run_query(meter, lambda self: dict(self.costs.range())) == {(n + 101, "a"): n for n in range(0, 400, 2)}


def test_a_loop_over_keys_fetches_ahead(meter):
    """As it does in a table."""
    with count_requests() as count:
        run_command(meter, lambda self, users: [allow(self, user) for user in users], [*map(str, range(200))])
    assert count.fetches <= 2


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda self: self.calls.__setitem__("ann", 1), r"Meter.calls cannot be assigned.*reset"),
        (lambda self: dict(self.costs), r"Meter.costs is not a dict.*range"),
        (lambda self: self.costs.items(), r"Meter.costs is not a dict.*range"),
        (lambda self: self.balance - 1 >= 0, r"Meter.balance does not support \+ or -.*alone on one side"),
        (lambda self: 1 + self.calls["ann"], r"Meter.calls does not support \+ or -"),
        (lambda self: self.calls["ann"].add(0.5), "can only add an int"),
        (lambda self: self.calls[5].add(), "Meter.calls"),
        (lambda self: self.calls["ann"], "cannot return a KeyedCounter"),
    ],
)
def test_a_mistake_gets_advice(meter, mistake, advice):
    """Each is natural for a dict of ints."""
    with pytest.raises(TypeError, match=advice):
        run_command(meter, mistake)


def test_a_query_cannot_change_a_counter(meter):
    """Neither by adding nor by deleting."""
    for change in lambda self: self.calls["ann"].add(), lambda self: self.calls.__delitem__("ann"):
        with pytest.raises(TypeError, match=r"is a query and cannot change Meter\.calls"):
            run_query(meter, change)


@pytest.mark.parametrize("ttl_s", [0, -1, math.nan, 2_000_000_000, "60", True])
def test_a_bad_expiry_is_refused(ttl_s):
    """At the class statement."""
    with pytest.raises((TypeError, ValueError), match="Counters takes a"):
        Counters(ttl_s=ttl_s)


@pytest.mark.parametrize(
    ("annotation", "body"),
    [
        (Counters, {}),
        (Counters[str], {"calls": {}}),
        (Counters[str], {"calls": Table(expiring=True)}),
        (Table[str, int], {"calls": Counters(ttl_s=1)}),
        (Table[str, Counter], {}),
        (list[Counters[str]], {"calls": []}),
    ],
)
def test_a_bad_declaration_is_refused(annotation, body):
    """The message names the field."""
    with pytest.raises(TypeError, match=r"Bad\.calls"):
        type("Bad", (Replicated,), {"__annotations__": {"calls": annotation}, **body}, name="bad")
