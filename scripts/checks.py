"""Runs the stages of .ci/run, and ends with a table of their durations.

An ordinary run takes a short part of each heavy stage. With --all, every stage runs whole, and each stage that passes
is recorded for the product's code. The same command then resumes after an interruption, and `make release` can see
what has passed. This file uses only the standard library, because its first stage installs everything else.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

PRODUCT = (
    *("actors", "commands", "quorate", "storage", "transport", "cli.py", "deploy", "examples", "Dockerfile"),
    *("pyproject.toml", "constraints.txt", "hatch_build.py"),
)
"""A change in any of these paths makes the recorded stages worthless."""

EXIT_INTERRUPTED = 130


class Stage(NamedTuple):
    """A target of the Makefile, with its variables in an ordinary run (`short`) and with --all (`whole`)."""

    name: str
    short: tuple[str, ...] = ()
    left_out: str = ""
    whole: tuple[str, ...] = ()


_SAMPLE = "ARGS=--sample={commit}"
_FURTHER_CASES = "most further cases of a test (--sample={commit})"

STAGES = (
    Stage("setup"),
    Stage("lint"),
    Stage("workflow"),
    Stage("docs"),
    Stage("test"),
    Stage("slow", (_SAMPLE,), _FURTHER_CASES),
    Stage("alone", (_SAMPLE,), _FURTHER_CASES),
    Stage("mutants", ("SIZE=short",), "all but five mutants"),
    Stage("page", ("SIZE=short",), "proxies, other sites, keys and the overview's details"),
    Stage("laptops", ("SIZE=short",), "all but the clients' programs"),
    Stage("recipes", ("SIZE=short", _SAMPLE), f"the tutorial, the pages' commands, {_FURTHER_CASES}"),
    Stage("etcd", ("SIZE=short",), "all but etcdctl, gRPC and its comparison with etcd"),
    Stage("kubernetes", ("SIZE=short", "ARGS=-k killed_leader"), "all steps but a killed leader", ("SIZE=short",)),
    Stage("buckets"),
    Stage("replicas", ("SIZE=short", "STAGES=five zero"), "all stages but five and zero", ("SIZE=short", "STAGES=")),
    Stage("operating", ("SIZE=short",), "all but memory limits, TLS and Prometheus"),
    Stage("package", ("SIZE=short",), "all but pip and the internals of each Python"),
)


class Row(NamedTuple):
    """A line of the table."""

    stage: str
    result: str
    seconds: float = 0.0
    left_out: str = ""


def missing_stages(root: Path) -> list[str]:
    """Return the stages that have not passed whole on the product code of the checkout's commit."""
    records = _records(root)
    return [stage.name for stage in STAGES if not (records / stage.name).exists()]


def _records(root: Path) -> Path:
    """The folder with a file for each passed stage. It is inside .git, so that `make clean` keeps it."""
    product = sha256(_git(root, "ls-tree", "HEAD", "--", *PRODUCT).encode()).hexdigest()[:16]
    return root / _git(root, "rev-parse", "--git-common-dir") / "passed-checks" / product


def _git(root: Path, *words: str) -> str:
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"error: git {words[0]} failed: {done.stderr.strip()}; run the checks in a clone")
    return done.stdout.strip()


def _uncommitted(root: Path) -> str:
    """Return a file that is not committed, or an empty text."""
    changes = _git(root, "status", "--porcelain", "--untracked-files=normal").splitlines()
    return changes[0].split(maxsplit=1)[1] if changes else ""


def _make(root: Path, target: str, *variables: str) -> str:
    print(f"=== {' '.join(['make', target, *variables])}", flush=True)
    try:
        done = subprocess.run(["make", target, *variables], cwd=root, check=False)
    except KeyboardInterrupt:
        return "interrupted"
    return "FAILED" if done.returncode else "passed"


def _run_whole(root: Path, stage: Stage, records: Path) -> str:
    if (records / stage.name).exists():
        return "passed earlier"
    result = _make(root, stage.name, *stage.whole)
    if result == "passed":
        if _uncommitted(root) or _records(root) != records:
            print("error: the checkout changed during the run; commit the change, and run again", file=sys.stderr)
            return "interrupted"
        records.mkdir(parents=True, exist_ok=True)
        (records / stage.name).touch()
    return result


def run(root: Path, stages: Sequence[Stage], *, is_whole: bool) -> list[Row]:
    """Run these stages. The run goes on after a failed stage, so that you learn of all failures at once."""
    if is_whole and (file := _uncommitted(root)):
        sys.exit(f"error: {file} is not committed, and --all records its results for a commit; commit or remove it")
    commit, records = _git(root, "rev-parse", "HEAD")[:8], _records(root)
    rows = []
    for stage in stages:
        began = time.monotonic()
        if is_whole:
            result, left_out = _run_whole(root, stage, records), ""
        else:
            result = _make(root, stage.name, *(variable.format(commit=commit) for variable in stage.short))
            left_out = stage.left_out.format(commit=commit)
        rows.append(Row(stage.name, result, time.monotonic() - began, left_out))
        if result == "interrupted" or (stage.name, result) == ("setup", "FAILED"):
            break
    return rows + [Row(stage.name, "not run") for stage in stages[len(rows) :]]


def exit_code(rows: Sequence[Row]) -> int:
    """Return 0 only if every stage has passed."""
    results = {row.result for row in rows} - {"passed", "passed earlier"}
    return EXIT_INTERRUPTED if "interrupted" in results else int(bool(results))


def table(rows: Sequence[Row]) -> str:
    """Return the rows and their total as lines of text."""
    total = Row("total", "FAILED" if exit_code(rows) else "passed", sum(row.seconds for row in rows))
    cells = [("stage", "result", "minutes", "left out")]
    cells += [(row.stage, row.result, f"{row.seconds / 60:.1f}", row.left_out) for row in (*rows, total)]
    return "\n".join("{:<12}{:<15}{:>7}  {}".format(*line).rstrip() for line in cells)


def main() -> None:
    """Run the command."""
    names = [stage.name for stage in STAGES]
    parser = argparse.ArgumentParser(prog="python -m scripts.checks", description=__doc__)
    parser.add_argument("--all", action="store_true", help="run whole stages, except those that have already passed")
    parser.add_argument("stages", nargs="*", metavar="STAGE", help=f"run only some of {', '.join(names)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.stages) - set(names):
        parser.error(f"there is no stage {min(unknown)!r}; choose among {', '.join(names)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ["CI"] = "true"  # A test that skips fails.
    stages = [stage for stage in STAGES if stage.name in (arguments.stages or names)]
    rows = run(Path(__file__).resolve().parents[1], stages, is_whole=arguments.all)
    if seconds := os.environ.get("APT_SECONDS"):
        rows.insert(0, Row("apt", "passed", float(seconds)))
    print(f"\n{table(rows)}")
    if not arguments.all:
        print("`.ci/run --all` also runs what was left out. `make list` shows the longer suites, which neither runs.")
    sys.exit(exit_code(rows))


if __name__ == "__main__":
    main()
