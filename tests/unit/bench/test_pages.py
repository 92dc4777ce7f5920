"""The pages show what the kept results say."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench import calls, pages, work
from bench.pages import (
    CALLS,
    FAILOVERS,
    HEADLINES,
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
    text = (DOCS / PAGE).read_text("utf-8")
    assert with_figures(text, command, FIGURES[command]) == text


@pytest.mark.parametrize("command", RESULTS)
def test_the_page_has_a_place_for_every_command(command: str) -> None:
    """A long run must not end with a result that has nowhere to go."""
    assert "new" in with_figures((DOCS / PAGE).read_text("utf-8"), command, "new")


def test_the_readme_quotes_the_page() -> None:
    """Its figures are of the same results."""
    text = (ROOT / "README.md").read_text("utf-8")
    assert with_figures(text, HEADLINES, headlines(KEPT)) == text


def test_the_machine_is_described_once_unless_a_result_is_of_another(tmp_path: Path) -> None:
    """A benchmark that fails leaves its earlier result, which must not pass for a new one."""
    result = read(KEPT / FAILOVERS, FailoverResult)
    keep(result, tmp_path / FAILOVERS)
    keep(CallsResult(replace(result.machine, load=9, commit="later"), "15", "today", 1, []), tmp_path / CALLS)
    assert pages.conditions(tmp_path).count(result.machine.processor) == 1

    keep(replace(result, machine=replace(result.machine, quorate="0.0.1")), tmp_path / FAILOVERS)

    assert "\n- `make failover`: Quorate 0.0.1 on" in pages.conditions(tmp_path)


def test_every_headline_call_is_measured_beside_postgresql() -> None:
    """A renamed load would drop out of the README in silence."""
    measured = {(row.title, row.delay_ms) for row in calls.ROWS.values() if row.baseline_title == calls.POSTGRES}
    measured |= {(row.title, 0) for row in work.ROWS.values() if row.baseline_title == calls.POSTGRES}

    assert set(pages.HEADLINE_CALLS) <= measured


def test_the_headlines_begin_with_the_calls_that_are_measured(tmp_path: Path) -> None:
    """A loss is shown like a win, and either result may be missing."""
    folder = shutil.copytree(
        KEPT, tmp_path / "results", ignore=shutil.ignore_patterns(CALLS, pages.WORK, pages.MILLION)
    )
    machine, store = read(KEPT / pages.COMPARED, Result).machine, headlines(folder)
    many = calls.ROWS["booking-64"].title

    def measure(file: str, load: str, delay_ms: float, ours: float, theirs: float) -> None:
        row = Comparison(load, delay_ms, calls.POSTGRES, [Run(ours)], [Run(theirs)], [])
        keep(CallsResult(machine, "15.1", "today", 1, [row]), folder / file)

    assert "PostgreSQL" not in store
    measure(pages.WORK, many, 0, 3_000, 2_000)
    won = f"| {many} | 0 ms | 3,000/s | 2,000/s | primary | 1.50 |"
    assert f"---|\n{won}\n\n" in headlines(folder).removesuffix(store)
    measure(CALLS, "a booking", 2, 100, 400)
    assert f"---|\n| a booking | 2 ms | 100/s | 400/s | primary | 0.25 |\n{won}\n\n" in headlines(folder)
    assert headlines(folder).endswith(store)


@pytest.mark.parametrize("worst", ["order50-2ms", "query", "booking"])
def test_the_headlines_have_the_worst_row_once(worst: str, tmp_path: Path) -> None:
    """A choice of rows must not hide the greatest loss."""
    folder = shutil.copytree(KEPT, tmp_path / "results")
    rows = [
        Comparison(row.title, row.delay_ms, row.baseline_title, [Run(1 if name == worst else 90)], [Run(100)], [])
        for name, row in calls.ROWS.items()
    ]
    keep(replace(read(KEPT / CALLS, CallsResult), comparisons=rows), folder / CALLS)

    assert headlines(folder).count("| 1/s | 100/s | primary | 0.01 |") == 1


@pytest.mark.parametrize("load", ["put-512", "get-64"])
def test_the_headlines_have_the_worst_load_beside_etcd_once(load: str, tmp_path: Path) -> None:
    folder = shutil.copytree(KEPT, tmp_path / "results")
    result = json.loads((folder / pages.COMPARED).read_text("utf-8"))
    for run in result["runs"][load]["Quorate"]:
        run["sample"]["rate"] = 7
    (folder / pages.COMPARED).write_text(json.dumps(result), "utf-8")

    assert headlines(folder).count("in flight | `Client` | 7/s |") == 1


def test_a_new_result_changes_the_page_and_the_readme(tmp_path: Path) -> None:
    """What `make failover` measures is in its table and in the headline, and nothing else changes."""
    shutil.copytree(DOCS, tmp_path / "docs")
    shutil.copy(ROOT / "README.md", tmp_path)
    before = (tmp_path / "docs" / PAGE).read_text("utf-8")
    result = read(KEPT / FAILOVERS, FailoverResult)
    result.seconds["kill"]["Quorate"][:] = [7.25] * result.runs

    keep(result, tmp_path / "docs/results" / FAILOVERS)
    write(tmp_path / "docs/results")

    after = (tmp_path / "docs" / PAGE).read_text("utf-8")
    assert "| SIGKILL of the leader | 7.25 (7.25-7.25) |" in after
    assert "| `Client` | 7.25 s |" in (tmp_path / "README.md").read_text("utf-8")
    assert with_figures(after, "make failover", FIGURES["make failover"]) == before


def test_the_headlines_name_the_release_and_the_build_of_python(tmp_path: Path) -> None:
    """A row of another release says so."""
    shutil.copytree(KEPT, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns(pages.WORK, pages.MILLION))
    failovers = read(KEPT / FAILOVERS, FailoverResult)
    machine = replace(failovers.machine, quorate="9.0.0", python="3.13.0 without profile-guided optimisation")
    booking = Comparison("a booking", 2, "PostgreSQL", [Run(100)], [Run(200)], [])
    keep(CallsResult(machine, "15", "today", 1, [booking]), tmp_path / CALLS)
    keep(replace(failovers, machine=machine), tmp_path / FAILOVERS)

    assert f"Measured with Quorate 9.0.0 on Python {machine.python}: {machine.processor}" in headlines(tmp_path)
    assert ", and with Quorate " in headlines(tmp_path)


def test_a_result_elsewhere_changes_no_page(tmp_path: Path) -> None:
    """A run that is not to be published has no page beside it."""
    keep(read(KEPT / FAILOVERS, FailoverResult), tmp_path / "tried" / FAILOVERS)
    write(tmp_path / "tried")
    assert [path.name for path in tmp_path.rglob("*.*")] == [FAILOVERS]
