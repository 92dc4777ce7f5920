"""Each kind of call is strictly serializable in virtual time, and the checker misses no weakened safeguard."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from quorate.replicated.calls.batch import Batch
from quorate.replicated.calls.call import MethodCall
from quorate.replicated.calls.guards import Guard
from quorate.replicated.calls.interactive_batch import InteractiveBatch
from quorate.replicated.queues import Queue
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.state import claims, overdue
from storage.kv.tables import commits
from storage.levels import LEVEL, SERVED_LEVEL
from tests.serializability import venue
from tests.serializability.checker import AnomalyError
from tests.serializability.simulated import IN_BURSTS, play
from tests.serializability.venue import (
    BUDGETS,
    CONSUMERS,
    EVERYTHING,
    EXPIRY,
    INDEXES,
    INSTANCES,
    LIMITS,
    MADE_UP_KEYS,
    Operation,
)

MONEY: list[Operation] = [venue.transfer, venue.audit_money]
KINDS: dict[str, list[Operation]] = {
    "made-up keys": MADE_UP_KEYS + MONEY,
    "long calls": [venue.transfer_slowly, venue.transfer],
    "held runs": [venue.try_code, venue.transfer],
    "expiry": EXPIRY,
    "indexes": INDEXES,
    "counts": [venue.join_plan, venue.audit_counts],
    "consumers": CONSUMERS + MONEY,
    "instances": INSTANCES,
    "budgets": BUDGETS,
    "limits": [*LIMITS, venue.refill],
}


def test_all_kinds_of_calls_are_strictly_serializable(seed: int) -> None:
    """Together, and beside lagging replicas, lost messages and paused consumers."""
    play(EVERYTHING, range(seed, seed + 2))


@pytest.mark.parametrize("seeds", [1, pytest.param(100, marks=pytest.mark.long)])
def test_direct_calls_are_strictly_serializable(seed: int, seeds: int) -> None:
    """Their methods wait for each row, at replicas that lag or fall silent in mid-run."""
    play(EVERYTHING, range(seed, seed + seeds), is_direct=True)


@pytest.mark.parametrize("seeds", [1, pytest.param(100, marks=pytest.mark.long)])
def test_blocks_are_strictly_serializable(seed: int, seeds: int) -> None:
    """Beside methods, whose reservations make them wait and catch up."""
    play(EVERYTHING, range(seed, seed + seeds), has_blocks=True)


@pytest.mark.parametrize("seeds", [pytest.param(3, marks=pytest.mark.slow), pytest.param(50, marks=pytest.mark.long)])
@pytest.mark.parametrize("level", [LEVEL, SERVED_LEVEL])
@pytest.mark.parametrize("way", [{}, {"is_direct": True}, {"has_blocks": True}], ids=["batches", "direct", "blocks"])
def test_compared_counters_are_strictly_serializable(way: dict[str, bool], level: int, seed: int, seeds: int) -> None:
    """They stay close to their bounds. The lower level knows no bounds, so the calls read exactly there."""
    play(BUDGETS + LIMITS, range(seed, seed + seeds), level=level, **way)


@pytest.mark.long
@pytest.mark.chaos
@pytest.mark.parametrize("operations", [*KINDS.values(), EVERYTHING], ids=[*KINDS, "everything"])
def test_each_kind_is_strictly_serializable(operations: list[Operation], seed: int) -> None:
    """Calls of one kind meet more often."""
    play(operations, range(seed, seed + 100))


class Mutant(NamedTuple):
    """A function with a piece of its source replaced, and what the checker says about a kind of calls then."""

    kind: str
    function: Callable[..., Any]
    old: str
    new: str
    anomaly: str = "."
    seeds: range = range(40)
    has_blocks: bool = False


MUTANTS = {
    "overdue rows are shown": Mutant("expiry", overdue.view_of, "if cutoff_ms else", "if False else"),
    "rows expire early": Mutant("expiry", commits._put_all, "wall_ms + in_ms", "wall_ms + in_ms // 2"),
    "rows expire late": Mutant("expiry", commits._put_all, "wall_ms + in_ms", "wall_ms + 2 * in_ms"),
    "a deleted row's expiry stays": Mutant("expiry", Transaction.delete, "self.expire(key, 0)", "pass"),
    "lookups are not validated": Mutant("indexes", commits._changed, "= commit.lookups", "= ()"),
    "a free value is not validated": Mutant(
        "indexes", commits._changed, "(keys, lookups, revision)", "(keys, [one for one in lookups if one[2]], revision)"
    ),
    "counts are not validated": Mutant("counts", commits._changed, "if Lookups(", "if False and Lookups("),
    "a lost claim commits": Mutant("consumers", Guard.check_claim, "held = self.key", "held = ''", "twice|two claims"),
    "a lapsed claim is dropped": Mutant(
        "consumers", claims.make_ready, "if any(", "if state == b'claimed' or any(", "never handled"
    ),
    "a delay is cut short": Mutant("consumers", Queue.append, "expire(job, delay_ms)", "expire(job, 1)", "of its time"),
    "another instance is not validated": Mutant(
        "instances",
        commits._changed,
        "in present if",
        "in present if key.startswith(commit.ticket.key[:-6]) and",
    ),
    "another instance is not written": Mutant(
        "instances",
        commits._all_writes,
        "return commit.writes |",
        "return {k: v for k, v in commit.writes.items() if 'annex' not in k} |",
    ),
    "a lower bound is not checked": Mutant("budgets", commits._broken_bounds, "low <= count <= high", "count <= high"),
    "an upper bound is not checked": Mutant("limits", commits._broken_bounds, "low <= count <= high", "low <= count"),
    "a lower bound is one too low": Mutant("budgets", Transaction.is_below, "max(low, limit)", "max(low, limit - 1)"),
    "an upper bound is one too high": Mutant("limits", Transaction.is_below, "limit - 1", "limit"),
    "a second comparison replaces the bounds": Mutant("budgets", Transaction.is_below, "max(low, limit)", "limit"),
    "an exact read keeps the bounds": Mutant("budgets", Transaction._read, "self.bounds.pop(key, None)", "pass"),
    "a long call begins on the rows of its wait": Mutant(
        "long calls", Batch.attempt, " and not self.working_set.on_miss", ""
    ),
    "a block catches up over a change": Mutant(
        "long calls", InteractiveBatch._catch_up, "if self._changed:", "if False:", has_blocks=True
    ),
    "a held run keeps dropped writes": Mutant(
        "held runs", MethodCall.run, "self.transaction.pending = pending", "pass", seeds=IN_BURSTS[:60]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_a_missing_safeguard_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each is taken out of the product's own source."""
    kind, function, old, new, anomaly, seeds, has_blocks = MUTANTS[name]
    source, made = textwrap.dedent(inspect.getsource(function)), dict[str, Any]()
    assert source.count(old) == 1
    exec("from __future__ import annotations\n" + source.replace(old, new), function.__globals__, made)
    for seed in seeds:
        with monkeypatch.context() as patch:
            patch.setattr(function, "__code__", made[function.__name__].__code__)
            try:
                play(KINDS[kind], range(seed, seed + 1), has_blocks=has_blocks)
            except AnomalyError as error:
                found = str(error)
            else:
                continue
        assert re.search(anomaly, found)
        play(KINDS[kind], range(seed, seed + 1), has_blocks=has_blocks)  # With the safeguard, it has no anomaly.
        return
    pytest.fail("the checker has noticed nothing")
