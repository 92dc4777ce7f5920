"""The kept results, and the table of them. A trial replaces only the results of the steps that it runs."""

from __future__ import annotations

import msgspec

from bench.pages import keep, with_figures
from tests.containers.steps import STEPS, applies
from tests.support.command import ROOT

RESULTS = ROOT / "docs/results/containers.json"
PAGE = ROOT / "tests/trials.md"
COLUMNS = {"kubernetes": "Without volumes", "kubernetes-volumes": "With volumes", "compose": "Compose"}


class Result(msgspec.Struct):
    is_finished: bool
    seconds: int
    requests: int
    errors: dict[str, int]
    lost: int | None
    load_average: int
    failing_seconds: int
    """From the first failed request to the last."""

    @property
    def failed(self):
        return sum(self.errors.values())

    def __str__(self):
        if not self.is_finished:
            return "did not finish"
        during = f" within {self.failing_seconds} s" if self.failed else ""
        return f"{self.failed} of {self.requests} failed{during}, {self.lost} lost"


def record(recipe, step, result):
    results = _kept()
    results.setdefault(recipe, {})[step] = result
    keep(results, RESULTS)
    PAGE.write_text(page(), "utf-8")


def page():
    """The page on the trials, with the table of the kept results."""
    results = _kept()

    def cell(recipe, step):
        return str(results.get(recipe, {}).get(step, "not run")) if applies(recipe, step) else "does not apply"

    rows = [["Step", "Event", *COLUMNS.values()], ["---"] * (2 + len(COLUMNS))]
    rows += [[f"`{name}`", step.title, *(cell(recipe, name) for recipe in COLUMNS)] for name, step in STEPS.items()]
    return with_figures(PAGE.read_text("utf-8"), "make containers", "\n".join(f"| {' | '.join(row)} |" for row in rows))


def _kept():
    return msgspec.json.decode(RESULTS.read_bytes(), type=dict[str, dict[str, Result]])
