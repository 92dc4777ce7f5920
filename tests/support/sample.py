"""Chooses the cases that `pytest --sample=KEY` runs. An ordinary .ci/run passes its commit as the key."""

import re
from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

ONE_IN = 8
"""Of the cases that are not kept anyway, a sample has one in this many."""


def promised() -> tuple[str, ...]:
    """Return the files and folders that tests/promises.md names."""
    return tuple(re.findall(r"`(tests/[^`]+)`", (Path(__file__).parents[1] / "promises.md").read_text("utf-8")))


def sample(cases: list[str], key: str, quick: Iterable[str] = ()) -> set[str]:
    """Return all cases of the promises, one case of every other test, and some more. The key decides which.

    quick: the cases that `make test` runs. Their tests need no further case.
    """
    lots = {case: int.from_bytes(sha256(f"{key} {case}".encode()).digest()[:4]) / 2**32 for case in cases}
    by_test = defaultdict(list)
    for case in cases:
        by_test[case.partition("[")[0]].append(case)
    for case in quick:
        by_test.pop(case.partition("[")[0], None)
    promises = promised()
    kept = {case for case in cases if case.startswith(promises) or lots[case] < 1 / ONE_IN}
    return kept | {min(siblings, key=lots.get) for siblings in by_test.values()}
