"""The summary at the end of a run: the faults, the acknowledged writes, and how many of those were lost.

It covers the tests that use `story.chaos`. The tests of watches, locks and histories have judges of their own.
"""

from collections import Counter
from collections.abc import Iterator
from typing import TypedDict

import pytest


class Tally(TypedDict):
    """What happened to one cluster. `lost` is None if the test failed for another reason than lost writes."""

    faults: dict[str, int]
    writes: int
    lost: int | None


tallies: list[Tally] = []
"""The tallies of the test that is running."""


@pytest.fixture(autouse=True)
def report_tallies(request: pytest.FixtureRequest) -> Iterator[None]:
    """Put the tallies into the test's report, because with -n another process prints the summary."""
    tallies.clear()
    yield
    request.node.user_properties.extend(("tally", tally) for tally in tallies)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the summary, if any cluster ran under load."""
    reports = [report for group in terminalreporter.stats.values() for report in group]
    found = [value for report in reports for name, value in getattr(report, "user_properties", ()) if name == "tally"]
    if found:
        terminalreporter.section("chaos summary")
        for line in summarize(found):
            terminalreporter.line(line)


def summarize(found: list[Tally]) -> Iterator[str]:
    """Yield the lines of the summary."""
    faults = sum((Counter(tally["faults"]) for tally in found), Counter[str]())
    yield f"clusters under load: {len(found)}"
    yield f"faults: {faults.total()}"
    for fault, count in faults.most_common():
        yield f"{count:5}  {fault}"
    yield f"acknowledged writes: {sum(tally['writes'] for tally in found):,}"
    if unjudged := sum(tally["writes"] for tally in found if tally["lost"] is None):
        yield f"writes without a verdict, because their test failed: {unjudged:,}"
    if losses := [tally["lost"] for tally in found if tally["lost"] is not None]:
        yield f"lost writes: {sum(losses):,}"
