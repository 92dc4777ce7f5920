"""Under the simulator's faults, the servers keep a budget above its floor, and an expiring counter below its limit."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest

from storage.kv.messages.commit_protocol import CounterCommit
from storage.kv.messages.protocol import NUMBER_MAX, Changed, decode_result, encode
from storage.kv.tables import commits
from tests.simulation import simulation
from tests.simulation.clients import TIMEOUT_S, SimClient, _Promise
from tests.simulation.invariants import Invariant
from tests.simulation.mutations.table import rewritten
from tests.simulation.runner import run_seeds
from transport.client.requests import SESSION_COMMANDS, Call

pytestmark = pytest.mark.slow

ACCOUNT = "replicated/account/default/"
BALANCE = ACCOUNT + "balance"
LIMIT = 3
WINDOW_MS = 700


class Charger(SimClient):
    """Sends the commits of charges and top-ups without reading first, so that many are out of bounds."""

    answers: Counter[str]

    def _next(self, caller):
        if not self._simulation.is_stormy:
            return
        rng, self._written = self._rng, self._written + 1
        by = {ACCOUNT + "last_call": f"{self._name}.{self._written}".encode()}
        cents, window = rng.randint(1, 3), f"{ACCOUNT}windows/{rng.randrange(2)}"
        if rng.random() < 0.2:
            commit = CounterCommit(writes=by | {BALANCE: 6}, bounds={BALANCE: (-NUMBER_MAX, cents)})
        else:
            commit = CounterCommit(
                writes=by | {BALANCE: -cents, window: 1},
                bounds={BALANCE: (cents, NUMBER_MAX), window: (-NUMBER_MAX, LIMIT - 1)},
                first_expiries={window: WINDOW_MS},
            )
        promise = _Promise(lambda result, error: self._answered(call, caller, None if error else result))
        self._add(call := Call(SESSION_COMMANDS, encode(commit), self._simulation.clock.now + TIMEOUT_S, promise))

    def _answered(self, call, caller, result):
        call.finish()
        if result:
            ledger = self._simulation.judge.ledger
            ledger.acknowledge(call.body)
            self.answers["written" if isinstance(decode_result(result), Changed) else "refused"] += 1
            self.answers["expired"] = max(self.answers["expired"], ledger.counters.expired)
        self._simulation.clock.later(self._rng.expovariate(10), partial(self._next, caller))


@pytest.fixture
def answers(monkeypatch):
    monkeypatch.setattr(simulation, "SimClient", Charger)
    monkeypatch.setattr(simulation.Simulation, "HAS_EXTRAS", False)
    monkeypatch.setattr(Charger, "answers", Counter(), raising=False)
    return Charger.answers


def test_exactly_the_commits_within_their_bounds_are_applied(answers):
    assert [one for one in run_seeds(range(5)) if not one.held] == []
    print(dict(answers))
    assert min(answers["written"], answers["refused"]) > 100
    assert answers["expired"] > 5


FAULTS = {
    "overdrawn by one": ("_broken_bounds", "low <= count", "low - 1 <= count"),
    "one too many": ("_broken_bounds", "count <= high", "count <= high + 1"),
    "the last cent is refused": ("_broken_bounds", "low <= count", "low < count"),
    "each add renews the window": ("_all_expiries", "if not deadline_of(", "if True or deadline_of("),
}


@pytest.mark.usefixtures("answers")
@pytest.mark.parametrize("fault", FAULTS)
def test_servers_with_a_wrong_bound_are_found_out(fault):
    with rewritten(commits, *FAULTS[fault]):
        assert next(one for one in run_seeds(range(5)) if not one.held).invariant == Invariant.BOUNDS
