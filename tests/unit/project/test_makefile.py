"""The Makefile's help, its choice by name, and the run of all benchmarks."""

import os
import re
import subprocess

import pytest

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

    assert set(re.findall("make .+", done.stdout)) == RESULTS.keys()
    assert done.returncode
    assert "to repeat them: make bench-work\n" in done.stderr
