"""The stages of .ci/run in a small repository whose targets only note that they ran, and the sample of the cases."""

import os
import subprocess
import sys

import pytest

from scripts import checks
from scripts.checks import STAGES, Stage, exit_code, missing_stages, run, table
from scripts.release import commit, git
from tests.support.sample import promised, sample
from tests.unit.project.sources import ROOT

THREE = (Stage("one"), Stage("two", ("SIZE=short",), "the rest"), Stage("three"))
MAKEFILE = "one two three:\n\t@echo $@ $(SIZE) >> ../ran\n\t@test ! -e ../$@.sh || sh ../$@.sh\n"


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setattr(checks, "STAGES", THREE)
    root = tmp_path / "checkout"
    root.mkdir()
    (root / "Makefile").write_text(MAKEFILE)
    (root / "cli.py").touch()
    for line in ("init", "config user.name test", "config user.email test@example.org"):
        git(root, *line.split())
    commit(root, "Sources", "")
    return root


def ran(root):
    return (root.parent / "ran").read_text().splitlines()


def test_an_ordinary_run_goes_on_after_a_failure_and_counts_for_no_release(root):
    (root.parent / "one.sh").write_text("exit 1")
    rows = run(root, THREE, is_whole=False)

    assert (exit_code(rows), ran(root)) == (1, ["one", "two short", "three"])
    lines = table(rows).splitlines()
    assert [line.split()[1] for line in lines[1:]] == ["FAILED", "passed", "passed", "FAILED"]
    assert lines[2].endswith("the rest")
    assert missing_stages(root) == ["one", "two", "three"]


def test_a_whole_run_resumes_after_an_interruption_or_a_failure(root, monkeypatch):
    def interrupt_two(line, usual=subprocess.run, **options):
        if line == ["make", "two"]:
            raise KeyboardInterrupt
        return usual(line, **options)

    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "run", interrupt_two)
        assert [row.result for row in run(root, THREE, is_whole=True)] == ["passed", "interrupted", "not run"]
    (root.parent / "two.sh").write_text("rm $0; exit 1")
    assert (exit_code(run(root, THREE, is_whole=True)), missing_stages(root)) == (1, ["two"])
    assert (exit_code(run(root, THREE, is_whole=True)), missing_stages(root)) == (0, [])
    assert ran(root) == ["one", "two", "three", "two"]


@pytest.mark.parametrize("change", ["echo 1 > cli.py", "echo 1 > cli.py; git commit -qam Change"])
def test_a_stage_does_not_count_if_the_product_changed_meanwhile(root, change):
    before = git(root, "rev-parse", "HEAD")
    (root.parent / "two.sh").write_text(change)

    assert exit_code(run(root, THREE, is_whole=True))
    assert "two" in missing_stages(root)
    git(root, "reset", "--hard", before)
    assert missing_stages(root) == ["two", "three"]


def test_a_whole_run_refuses_uncommitted_changes(root):
    (root / "cli.py").write_text("1")
    with pytest.raises(SystemExit, match=r"cli\.py is not committed"):
        run(root, THREE, is_whole=True)


def test_every_suite_for_ci_is_a_stage_that_the_manual_lists():
    suites = (ROOT / "tests/suites.mk").read_text("utf-8").partition("CI_SUITES :=")[2].partition("\n")[0].split()
    section = (ROOT / "tests/README.md").read_text("utf-8").split("\n## ")[1]

    assert {stage.name for stage in STAGES} == {"setup", "lint", "docs", "test", *suites}
    assert [stage.name for stage in STAGES if f"`{stage.name}`" not in section] == []


def test_a_sample_has_every_test_and_every_promise_and_the_other_cases_take_turns():
    promises = {f"{promised()[0]}::test_it[{seed}]" for seed in range(20)}
    tests = {f"tests/unit::test_{number}": number for number in range(1, 20)}
    cases = [*promises, *(f"{test}[{seed}]" for test, seeds in tests.items() for seed in range(seeds))]
    samples = [sample(cases, str(key)) for key in range(80)]

    for kept in samples:
        assert promises <= kept
        assert {case.partition("[")[0] for case in kept - promises} == tests.keys()
        assert len(kept) < len(cases) / 2
    assert set().union(*samples) == set(cases)
    assert promises <= sample(cases, "0", quick=cases) < samples[0]


@pytest.mark.slow
def test_the_sample_is_drawn_from_the_cases_that_the_marks_select(tmp_path):
    """Otherwise the lot could fall on a long case, and no case of that test would run."""
    cases = "[0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 30))]"
    tests = [f"@pytest.mark.parametrize('n', {cases})\ndef test_{number}(n): ..." for number in range(5)]
    many = "@pytest.mark.parametrize('n', range(40))\ndef test_many(n): ..."
    (tmp_path / "test_it.py").write_text("\n".join(["import pytest", *tests, many]))
    line = [sys.executable, "-m", "pytest", "-q", "--co", "-p", "tests.conftest", "-m", "not long", "--sample=key"]
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    listed = subprocess.check_output(line, cwd=tmp_path, env=variables, text=True)

    assert all(f"::test_{number}[0]" in listed for number in range(5))
    assert 0 < listed.count("::test_many[") < 20
