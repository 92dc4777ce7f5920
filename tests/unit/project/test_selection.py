"""Which tests pytest and CI choose, and what a run of the chaos tests reports."""

import os
import re
import subprocess
import sys

import pytest

from scripts.checks import STAGES
from tests.support.selection import SUITES
from tests.unit.project.sources import ROOT

pytestmark = pytest.mark.slow

CUTS = "tests/chaos/test_cuts.py"
KILLED_LEADER = "tests/chaos/test_kills.py::test_the_leader_is_killed"


def run_pytest(*words, code=0, **variables):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "QUORATE_"))}
    line = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *words]
    done = subprocess.run(line, cwd=ROOT, env=inherited | variables, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def collected(*words):
    return {line for line in run_pytest("--collect-only", *words).splitlines() if "::" in line}


def test_the_chaos_folder_runs_the_basic_faults_and_a_named_file_runs_whole():
    names = {case.partition("::")[2] for case in collected("tests/chaos/", "tests/chaos/test_pauses.py")}

    assert names >= {
        "test_the_leader_is_killed",
        "test_the_leader_is_cut_off",
        "test_actors_are_killed_in_every_role",
        "test_three_become_five_become_three_others[0]",
        "test_a_follower_is_stopped_and_comes_back",
    }
    assert "test_a_follower_is_cut_off" not in names


def test_explicit_marks_win_over_a_named_file():
    assert collected(CUTS, "-m", "not alone") == {f"{CUTS}::test_a_follower_is_cut_off"}


def test_testpaths_do_not_count_as_named():
    assert collected("-o", "testpaths=tests/chaos", "-k", "test_the_leader") == {KILLED_LEADER}


def test_an_ordinary_ci_run_tests_every_promise(pytestconfig):
    """The stages test, slow, alone and recipes together run the tests of their folders that are not long."""
    rows = re.findall(r"^\| (.+) \|(.*)\|$", (ROOT / "tests/promises.md").read_text("utf-8"), re.MULTILINE)[1:]
    assert rows
    assert [promise for promise, files in rows if "`tests/" not in files] == []
    paths = sorted({files.split("`")[1] for _, files in rows})
    (recipes,) = (stage for stage in STAGES if stage.name == "recipes")
    commands = subprocess.check_output(["make", "--dry-run", "recipes", *recipes.short], cwd=ROOT, text=True)
    folders = (*pytestconfig.getini("testpaths"), "tests/recipes")
    assert [path for path in paths if not path.startswith(folders) or f"--ignore={path}" in commands] == []

    other_marks = " or ".join({"long", *SUITES} - {"recipes"})
    cases = collected(*paths, "-m", f"not ({other_marks})", "--sample=key")

    untested = [path for path in paths if not any(case.startswith(path) for case in cases)]
    assert not untested, "begin each row of tests/promises.md with a file that CI runs"


@pytest.mark.long
def test_a_planted_loss_of_writes_fails_the_run_and_is_counted():
    out = run_pytest(KILLED_LEADER, "-n1", code=1, QUORATE_LOSE_WRITES="1")

    lost = re.search(r"(\d+) acknowledged writes lost", out)[1]
    assert re.search(rf"faults: 1\n +1  leader killed\nacknowledged writes: [\d,]+\nlost writes: {lost}\n", out)
