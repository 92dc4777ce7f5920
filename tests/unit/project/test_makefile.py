"""The Makefile's help, the run of all benchmarks, and who runs its long suites."""

import os
import re
import subprocess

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


def words_of(variable):
    return make(f"--eval=shown: ; @echo $({variable})", "shown").stdout.split()


def test_the_list_has_every_suite_and_benchmark():
    listed = re.findall(r"^  (\S+)", make("list").stdout, re.MULTILINE)

    assert sorted(listed) == sorted(
        ["due", "figures", *words_of("CI_SUITES"), *words_of("LONG_SUITES"), *words_of("BENCHMARKS")]
    )


def test_a_wrong_name_gets_one_line():
    done = make("cals")

    assert done.returncode
    assert re.fullmatch(r'.*there is no target "cals"; see `make help`.*\n', done.stderr)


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
                yield from (target.split()[0] for target in job["strategy"]["matrix"]["target"])


def targets_of_a_release():
    """The targets of make that the steps of a release ask for, in a sentence that gives the reason."""
    steps = (ROOT / "RELEASING.md").read_text("utf-8")
    for request in re.findall(r"Run (`make [^.]+), because ", " ".join(steps.split())):
        yield from re.findall(r"`make ([\w-]+)`", request)


def test_each_long_suite_runs_on_a_schedule_or_before_a_release():
    """A suite that nobody runs decays. Add it to a workflow, say why not in RELEASING.md, or drop it."""
    named = {*scheduled_targets(), *targets_of_a_release()}

    assert named - {"--all", *words_of("CI_SUITES")} == {*words_of("LONG_SUITES")}


def test_each_long_suite_runs_for_each_release_or_has_a_subject():
    """A subject that has moved would never count as changed again."""
    subjects = dict(re.findall(r"call if_changed,(.+),(.+)\)", (ROOT / "tests/suites.mk").read_text("utf-8")))
    fixed = words_of("RELEASE_SUITES")

    assert {*words_of("LONG_SUITES")} - {*fixed, *" ".join(subjects).split()} == set()
    assert [path for path in " ".join(subjects.values()).split() if not (ROOT / path).exists()] == []
    assert f"`make {' '.join(fixed)}`" in (ROOT / "RELEASING.md").read_text("utf-8")


def test_only_the_suites_of_a_changed_subject_are_due(tmp_path):
    def git(*words):
        subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *words], cwd=tmp_path, check=True)

    def change(file, subject):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(subject)
        git("add", ".")
        git("commit", "--quiet", "--message", subject)

    git("init", "--quiet")
    change("actors/gossip/state.py", "Release 1.0.0")
    change("quorate/replicated/workers/jobs.py", "Release a claim earlier")
    due = "-C", tmp_path, "-I", ROOT, "-f", ROOT / "Makefile", "--no-print-directory", "due"

    assert make(*due).stdout == "make jobs\n"
    assert make(*due, "SINCE=HEAD").stdout == ""
    assert make(*due, "SINCE=nowhere").returncode
