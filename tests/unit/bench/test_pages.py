"""The pages show what the kept results say."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench import calls, pages
from bench.pages import (
    CALLS,
    CONDITIONS,
    FAILOVERS,
    PAGE,
    RESULTS,
    figures_of,
    headlines,
    keep,
    read,
    with_figures,
    write,
)
from bench.reports.calls import CallsResult, Comparison, Run
from bench.reports.compare import Result
from bench.reports.failover import FailoverResult
from tests.unit.project.sources import ROOT

DOCS = ROOT / "docs"
KEPT = DOCS / "results"
FIGURES = figures_of(KEPT)


@pytest.mark.parametrize("command", FIGURES)
def test_the_page_shows_what_the_kept_result_says(command: str) -> None:
    """It has a place for each command's figures, and no figure is by hand or of another run."""
    text = (DOCS / pages.page_of(command)).read_text("utf-8")
    assert with_figures(text, command, FIGURES[command]) == text


@pytest.mark.parametrize("command", RESULTS)
def test_the_page_has_a_place_for_every_command(command: str) -> None:
    """A long run must not end with a result that has nowhere to go."""
    assert "new" in with_figures((DOCS / pages.page_of(command)).read_text("utf-8"), command, "new")


def test_the_readme_quotes_the_page() -> None:
    """Its figures are of the same results."""
    text = (ROOT / "README.md").read_text("utf-8")
    assert with_figures(text, CONDITIONS, headlines(KEPT)) == text


def test_the_machine_is_described_once_unless_a_result_is_of_another(tmp_path: Path) -> None:
    """A benchmark that fails leaves its earlier result, which must not pass for a new one."""
    result = read(KEPT / FAILOVERS, FailoverResult)
    keep(result, tmp_path / FAILOVERS)
    keep(CallsResult(replace(result.machine, load=9, commit="later"), "15", "today", 1, []), tmp_path / CALLS)
    assert pages.conditions(tmp_path).count(result.machine.processor) == 1

    keep(replace(result, machine=replace(result.machine, quorate="0.0.1")), tmp_path / FAILOVERS)

    assert "\n- `make failover`: Quorate 0.0.1 on" in pages.conditions(tmp_path)


def test_the_headlines_are_medians_and_end_with_each_worst_load_beside_postgresql(tmp_path: Path) -> None:
    """A choice of rows must not hide the greatest loss."""
    machine = read(KEPT / pages.COMPARED, Result).machine
    booking = Comparison("a booking", 2, calls.POSTGRES, [Run(90), Run(100), Run(900)], [Run(200)] * 3, [])
    worst, other = (replace(booking, load=f"{rate} a second", runs=[Run(rate)] * 3) for rate in (20, 30))
    keep(CallsResult(machine, "15.1", "today", 3, [booking, other]), tmp_path / CALLS)
    keep(CallsResult(machine, "15.1", "today", 3, [worst]), tmp_path / pages.MILLION)

    assert headlines(tmp_path).splitlines()[2:6] == [
        "| a booking | 2 ms | 100 | 200 | 0.50 |",
        "| 30 a second | 2 ms | 30 | 200 | 0.15 |",
        "| 20 a second | 2 ms | 20 | 200 | 0.10 |",
        "",
    ]


def test_each_headline_is_a_row_that_is_measured() -> None:
    assert {(row.title, row.delay_ms) for row in calls.ROWS.values()} >= pages.HEADLINE_LOADS


def test_a_new_result_changes_the_page(tmp_path: Path) -> None:
    """What `make failover` measures is in its table, and nothing else changes."""
    shutil.copytree(DOCS, tmp_path / "docs")
    shutil.copy(ROOT / "README.md", tmp_path)
    (tmp_path / "bench").mkdir()
    shutil.copy(ROOT / "bench/README.md", tmp_path / "bench")
    before = (tmp_path / "docs" / PAGE).read_text("utf-8")
    result = read(KEPT / FAILOVERS, FailoverResult)
    result.seconds["kill"]["Quorate"][:] = [7.25] * result.runs

    keep(result, tmp_path / "docs/results" / FAILOVERS)
    write(tmp_path / "docs/results")

    after = (tmp_path / "docs" / PAGE).read_text("utf-8")
    assert "| SIGKILL of the leader | 7.25 (7.25-7.25) |" in after
    assert with_figures(after, "make failover", FIGURES["make failover"]) == before


def test_a_result_elsewhere_changes_no_page(tmp_path: Path) -> None:
    """A run that is not to be published has no page beside it."""
    keep(read(KEPT / FAILOVERS, FailoverResult), tmp_path / "tried" / FAILOVERS)
    write(tmp_path / "tried")
    assert [path.name for path in tmp_path.rglob("*.*")] == [FAILOVERS]
