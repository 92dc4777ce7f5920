"""Stories of watches that keep every promise, and for each promise stories that break it, told by hand."""

from __future__ import annotations

import pytest

from tests.histories.promises import WatchPromise as Promise
from tests.histories.watch_checker import check_watches
from tests.unit.checkers.histories.watching import (
    BROKEN,
    KEPT,
)


@pytest.mark.parametrize("story", KEPT)
def test_what_keeps_the_promises_is_accepted(story: str) -> None:
    """Nothing is asked for that was not promised."""
    assert list(map(str, check_watches(KEPT[story]))) == []


@pytest.mark.parametrize("story", BROKEN)
def test_what_breaks_a_promise_is_found_out(story: str) -> None:
    """The promise is named, with the events that break it, in one line."""
    history, promise, line = BROKEN[story]

    found = check_watches(history)

    assert promise in {violation.promise for violation in found}
    lines = [str(violation) for violation in found if violation.promise is promise]
    assert any(each.startswith(f"{promise.value}: {line}") for each in lines), lines
    assert all("\n" not in each for each in lines)


def test_every_promise_is_broken_by_a_story() -> None:
    """No promise is checked that nothing could break."""
    assert {promise for _, promise, _ in BROKEN.values()} == set(Promise)
