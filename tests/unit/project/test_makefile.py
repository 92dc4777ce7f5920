"""The Makefile's help, its choice by name, the run of all benchmarks, and who runs its long suites."""

import os
import re
import subprocess

import pytest
import yaml

from bench.pages import RESULTS
from tests.unit.project.sources import ROOT


def make(*words):
    environment = {"PATH": os.environ["PATH"], "NAME": "a-laptop"}
    return subprocess.run(["make", *words], cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


def test_the_help_fits_one_screen():
    lines = make("help").stdout.splitlines()

    assert len(lines) < 24
    assert max(map(len, lines)) <= 80


def test_all_that_is_listed_can_be_chosen_by_name():
    suites, benchmarks = make("list").stdout.split("\nBenchmarks", 1)

    for kind, listed in ("suite", suites), ("bench", benchmarks):
        targets = re.findall(r"^  (\S+)", listed, re.MULTILINE)
        assert targets
        for target in targets:
            assert make(kind, f"NAME={target.removeprefix('bench-')}", "MAKE=echo").stdout == f"{target}\n"
    assert make("bench", "MAKE=echo").stdout == "bench-puts\n"


@pytest.mark.parametrize("words", ["cals", "suite NAME=cals", "bench NAME=cals"])
def test_a_wrong_name_gets_one_line(words):
    done = make(*words.split())

    assert done.returncode
    assert re.fullmatch(r'.*there is no \w+ "cals"; see `make \w+`.*\n', done.stderr)


def test_every_published_figure_is_measured_although_one_benchmark_fails():
    done = make("figures", "MAKE=test bench-work !=")

    assert set(re.findall("make .+", done.stdout)) == {*RESULTS}
    assert done.returncode
    assert "to repeat them: make bench-work\n" in done.stderr


def scheduled_targets():
    """The targets of make that the workflows with a schedule run."""
    for file in (ROOT / ".github/workflows").glob("*.yml"):
        workflow = yaml.safe_load(file.read_text("utf-8"))
        if "schedule" in workflow[True]:  # YAML reads the key `on` as true.
            for job in workflow["jobs"].values():
                assert job["with"]["target"] == "${{ matrix.target }}"
                yield from job["strategy"]["matrix"]["target"]


def targets_of_a_release():
    """The targets of make that the steps of a release ask for, in a sentence that gives the reason."""
    steps = (ROOT / "RELEASING.md").read_text("utf-8")
    for request in re.findall(r"Run (`make [^.]+), because ", " ".join(steps.split())):
        yield from re.findall(r"`make ([\w-]+)`", request)


def test_each_long_suite_runs_on_a_schedule_or_before_a_release():
    """A suite that nobody runs decays. Add it to a workflow, say why not in RELEASING.md, or drop it."""
    printed = make("--eval=suites: ; @echo $(LONG_SUITES); echo $(CI_SUITES)", "suites").stdout
    long, of_ci = (set(line.split()) for line in printed.splitlines())

    assert {*scheduled_targets(), *targets_of_a_release()} - of_ci - {"--all"} == long
