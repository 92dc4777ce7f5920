"""Stories that a register can or cannot tell: one for each way in which a replicated one goes wrong."""

from __future__ import annotations

import pytest

from tests.linearizability.checker import Answer, check
from tests.linearizability.history import History
from tests.linearizability.models import Register
from tests.unit.checkers.linearizability.stories import IMPOSSIBLE, POSSIBLE


def answer(history: History) -> Answer:
    """Whether it is linearizable as registers."""
    return check(history, Register()).answer


@pytest.mark.parametrize("story", POSSIBLE)
def test_what_a_register_can_do_is_accepted(story: str) -> None:
    """No order is asked for where real time gives none, and an unknown outcome stays open to the end."""
    assert answer(POSSIBLE[story]) is Answer.YES


@pytest.mark.parametrize("story", IMPOSSIBLE)
def test_what_no_register_can_do_is_rejected(story: str) -> None:
    """Each of these is a bug that a replicated register has had."""
    assert answer(IMPOSSIBLE[story]) is Answer.NO


def test_the_keys_are_named() -> None:
    """The verdict says which key is to blame."""
    verdict = check(IMPOSSIBLE["one key of two"], Register())

    assert verdict.of(Answer.NO) == ["l"]
    assert verdict.of(Answer.YES) == ["k"]
