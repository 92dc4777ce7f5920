"""The checker against the definition, on histories small enough to try every order."""

from __future__ import annotations

import pytest
from hypothesis import given, settings

from tests.linearizability import search
from tests.linearizability.checker import Answer, judge
from tests.linearizability.models import Model, Register
from tests.linearizability.operation import Operation
from tests.linearizability.problem import Problem
from tests.linearizability.search import Search
from tests.unit.checkers.linearizability.brute_force import explains, has_order, keeps_real_time
from tests.unit.checkers.linearizability.small import small_histories
from tests.unit.checkers.linearizability.stories import ok, tell

BUDGET_STEPS = 1_000_000
MANY = settings(max_examples=150)


class Plain(Register):
    """A register that gives the search no hints."""

    needs = Model.needs
    makes = Model.makes
    simplify = Model.simplify


@pytest.mark.slow
@MANY
@given(small_histories())
def test_the_answer_is_that_of_brute_force(operations: list[Operation]) -> None:
    """Zones, search and simplification together say what trying every order says."""
    judgement = judge(operations, Register(), BUDGET_STEPS)

    assert (judgement.answer is Answer.YES) == has_order(operations, Register())


@pytest.mark.slow
@MANY
@given(small_histories())
def test_the_order_given_is_one(operations: list[Operation]) -> None:
    """It explains every result, respects real time, and leaves nothing out that happened."""
    judgement = judge(operations, Register(), BUDGET_STEPS)
    if judgement.answer is Answer.YES:
        assert explains(judgement.order, Register())
        assert keeps_real_time(judgement.order)
        assert {operation for operation in operations if operation.is_definite} <= set(judgement.order)


@pytest.mark.slow
@MANY
@given(small_histories())
def test_the_search_alone_knows_too(operations: list[Operation]) -> None:
    """Without the zones, and without any hint, the answer is the same."""
    for model in (Register(), Plain()):
        found = Search(Problem.of(operations, model), BUDGET_STEPS).order()
        assert (found is not None) == has_order(operations, Register())


@pytest.mark.slow
def test_a_search_in_short_rounds_gives_the_same_verdicts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A search that starts anew every few steps still ends, and with the right answer."""
    monkeypatch.setattr(search, "ROUND_STEPS", 5)

    @MANY
    @given(small_histories())
    def holds(operations: list[Operation]) -> None:
        found = Search(Problem.of(operations, Register()), BUDGET_STEPS).order()
        assert (found is not None) == has_order(operations, Register())

    holds()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("round_steps", [5, 20, search.ROUND_STEPS])
def test_a_search_by_chance_keeps_the_later_of_two_alike_writes_for_later(
    monkeypatch: pytest.MonkeyPatch, round_steps: int
) -> None:
    """Nobody reads "early" or "late", so they are alike. Only "late" can be why the compare-and-set loses."""
    monkeypatch.setattr(search, "ROUND_STEPS", round_steps)

    def story(at: int) -> list[Operation]:
        return [
            ok("a", (at, at + 3), "write", "early"),
            ok("b", (at + 1, at + 5), "write", "seen"),
            ok("c", (at + 2, at + 9), "write", "late"),
            ok("d", (at + 4, at + 6), "read", gives="seen"),
            ok("d", (at + 7, at + 8), "cas", "seen", "never", gives=False),
        ]

    history = tell(*(operation for at in range(0, 5_000, 10) for operation in story(at)))

    assert has_order(list(tell(*story(0))), Register())
    assert judge(list(history), Register(), BUDGET_STEPS).answer is Answer.YES
