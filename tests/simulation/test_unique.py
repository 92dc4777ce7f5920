"""Under the simulator's faults, the servers keep an index unique against writers that do not declare it."""

from __future__ import annotations

import json
from collections import Counter
from functools import partial

import pytest

from storage.kv import store
from storage.kv.messages.protocol import Changed, decode_result, put, put_many
from tests.simulation import simulation
from tests.simulation.clients import TIMEOUT_S, SimClient, _Promise
from tests.simulation.invariants import Invariant
from tests.simulation.runner import run_seeds
from tests.simulation.unique_book import BY_EMAIL, MARK, USERS
from transport.client.requests import SESSION_COMMANDS, Call

pytestmark = pytest.mark.slow


class Registrar(SimClient):
    """Writes one or two rows with few emails. Its tenth write defines the index, over the duplicates so far."""

    answers: Counter[str]

    def _next(self, caller):
        if not self._simulation.is_stormy:
            return
        rng, self._written = self._rng, self._written + 1
        by = f"{self._name}.{self._written}"
        rows = {
            f"{USERS}{key}": json.dumps({"email": rng.choice([None, *"abcdef"]), "by": by}).encode()
            for key in rng.sample(range(5), rng.randint(1, 2))
        }
        if self._written % 10 == 0:
            rows = {BY_EMAIL.key(USERS): BY_EMAIL.value, MARK: b"", "defined by": by.encode()}
        body = put_many(rows) if len(rows) > 1 else put(*rows.popitem())
        promise = _Promise(lambda result, error: self._answered(call, caller, None if error else result))
        self._add(call := Call(SESSION_COMMANDS, body, self._simulation.clock.now + TIMEOUT_S, promise))

    def _answered(self, call, caller, result):
        call.finish()
        if result:
            self._simulation.judge.ledger.acknowledge(call.body)
            self.answers["written" if isinstance(decode_result(result), Changed) else "refused"] += 1
        self._simulation.clock.later(self._rng.expovariate(10), partial(self._next, caller))


@pytest.fixture
def answers(monkeypatch):
    monkeypatch.setattr(simulation, "SimClient", Registrar)
    monkeypatch.setattr(simulation.Simulation, "HAS_EXTRAS", False)
    monkeypatch.setattr(Registrar, "answers", Counter(), raising=False)
    return Registrar.answers


def test_no_writer_adds_a_duplicate(answers):
    assert [one for one in run_seeds(range(5)) if not one.held] == []
    print(dict(answers))
    assert min(answers["written"], answers["refused"]) > 100


@pytest.mark.usefixtures("answers")
def test_servers_that_do_not_check_are_found_out(monkeypatch):
    monkeypatch.setattr(store, "why_duplicate", lambda *_: "")
    assert next(one for one in run_seeds(range(5)) if not one.held).invariant == Invariant.UNIQUE
