"""Prepares a release, or begins the next version: `make release`. It publishes nothing.

The work is done in a temporary worktree, and the branch moves last. So a failure leaves nothing to undo, and no file
that git ignores gets into the package.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from runpy import run_path
from tempfile import TemporaryDirectory

import click

from scripts.checks import missing_stages

VERSION = "transport/version.py"
CHANGELOG = "CHANGELOG.md"
FORMATS = "tests/releases/README.md"
RESULTS = "docs/results"
BUILT = ("dist", "build/site")
PROJECT_TESTS = "tests/unit/project"
DATA_TESTS = [f"tests/cluster/upgrades/test_old_{name}.py" for name in ("data", "market", "post", "forum")]


def release(root: Path) -> str:
    """Commit and tag the version that is in development, with its data. Returns the tag."""
    version, is_in_development, _ = version_of(root).partition(".dev")
    tag = f"v{version}"
    if not is_in_development:
        raise click.ClickException(f"{version} is released already: begin the next version by make release NEXT=X.Y.Z")
    if git(root, "tag", "--list", tag):
        raise click.ClickException(f"the tag {tag} exists: if it was never pushed, run git tag --delete {tag}")
    with worktree(root) as tree:
        if missing := missing_stages(root):
            raise click.ClickException(
                f"this commit's product code has not passed {', '.join(missing)}: run .ci/run --all, and try again"
            )
        set_version(tree, version)
        heading = f"## {version}\n\n"
        edit(tree, CHANGELOG, f"{heading}In development.", f"{heading}Released on {datetime.now(UTC):%Y-%m-%d}.")
        # A commit cannot contain its own id, and a clone may have no tags. So `begin` fills the id in.
        edit(tree, FORMATS, "| in development |", "| this release |")
        # The figures are measured before the release exists. Each result keeps the commit that it is of.
        for result in (tree / RESULTS).glob("*.json"):
            result.write_bytes(result.read_bytes().replace(f'"{version}.dev0"'.encode(), f'"{version}"'.encode()))
        run(tree, "bench.pages")
        run(tree, "scripts.reference")
        run(tree, "tests.releases.make", f"tests/releases/{version}.tar.xz")
        made = commit(tree, f"Release {version}", "Later releases are tested against this commit and its data.")
        run(tree, "pytest", "-q", PROJECT_TESTS)
        run(tree, "pytest", "-q", "-m", "not long", "-k", version, *DATA_TESTS)
        run(tree, "hatchling", "build")
        run(tree, "sphinx", "-qW", "--conf-dir=scripts/site", "--doctree-dir=build/doctrees", ".", "build/site")
        for folder in BUILT:
            shutil.rmtree(root / folder, ignore_errors=True)
            shutil.copytree(tree / folder, root / folder)
    git(root, "tag", "--message", f"Quorate {version}", tag, made)
    try:
        git(root, "merge", "--ff-only", made)
    except click.ClickException:
        git(root, "tag", "--delete", tag)
        raise
    return tag


def begin(root: Path, version: str) -> None:
    """Commit `version` as being in development, with its place on the pages that list releases."""
    last = version_of(root)
    if ".dev" in last:
        raise click.ClickException(f"{last} is still in development: first run make release without NEXT")
    if not re.fullmatch(r"(0|[1-9]\d*)(\.(0|[1-9]\d*)){2}", version) or numbers(version) <= numbers(last):
        raise click.ClickException(f"{version} cannot follow {last}: give a higher version of the form X.Y.Z")
    with worktree(root) as tree:
        set_version(tree, f"{version}.dev0")
        edit(tree, CHANGELOG, "\n## ", f"\n## {version}\n\nIn development.\n\n## ")
        released = git(tree, "log", "-1", "--format=%H", "--diff-filter=A", f"tests/releases/{last}.tar.xz")
        edit(tree, FORMATS, "| this release |", f"| `{released[:8]}` |")
        add_column(tree, version)
        run(tree, "scripts.reference")
        made = commit(tree, f"Begin {version}", f"The tests of upgrades now run {last} as the previous release.")
        run(tree, "pytest", "-q", PROJECT_TESTS)
    git(root, "merge", "--ff-only", made)


def add_column(tree: Path, version: str) -> None:
    """Add a version to the table of releases. It has the level and the formats of the last one."""
    table = next(part for part in (tree / FORMATS).read_text("utf-8").split("\n\n") if part.startswith("| Release |"))
    head, rule, commits, level, *formats = table.splitlines()
    rows = [f"{head} {version} |", f"{rule}---|", f"{commits} in development |", f"{level} {level.split()[-2]} |"]
    edit(tree, FORMATS, table, "\n".join(rows + [f"{row} the same |" for row in formats]))


def numbers(version: str) -> list[int]:
    """The key by which versions sort."""
    return [int(part) for part in version.split(".")]


def version_of(tree: Path) -> str:
    """The version that a checkout has now."""
    return str(run_path(str(tree / VERSION))["__version__"])


def set_version(tree: Path, version: str) -> None:
    """Write it to the one file that defines it."""
    edit(tree, VERSION, f'"{version_of(tree)}"', f'"{version}"')


def edit(tree: Path, file: str, old: str, new: str) -> None:
    """Replace the first `old`, which the file must have."""
    text = (tree / file).read_text("utf-8")
    if old not in text:
        raise click.ClickException(f"{file} lacks the text {old!r}: put it back, and commit")
    (tree / file).write_text(text.replace(old, new, 1), "utf-8")


@contextmanager
def worktree(root: Path) -> Iterator[Path]:
    """A temporary copy of a checkout in which everything is committed."""
    if changes := git(root, "status", "--porcelain", "--untracked-files=normal").splitlines():
        raise click.ClickException(f"{changes[0].split(maxsplit=1)[1]} is not committed: commit or remove all changes")
    with TemporaryDirectory(prefix="quorate-release-") as folder:
        tree = Path(folder, "quorate")
        git(root, "worktree", "add", "--detach", str(tree))
        try:
            yield tree
        finally:
            git(root, "worktree", "remove", "--force", str(tree))


def commit(tree: Path, subject: str, body: str) -> str:
    """Commit every change; returns the commit's id."""
    git(tree, "add", "--all")
    git(tree, "commit", "--message", subject, "--message", body)
    return git(tree, "rev-parse", "HEAD")


def git(tree: Path, *words: str) -> str:
    """The output of a git command that has to succeed."""
    done = subprocess.run(["git", *words], cwd=tree, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(f"git {words[0]} failed: {done.stderr.strip()}")
    return done.stdout.strip()


def run(tree: Path, module: str, *arguments: str) -> None:
    """Run a module on the worktree's code, which -m puts before the editable install."""
    click.echo(" ".join(["python -m", module, *arguments]))
    if subprocess.run([sys.executable, "-m", module, *arguments], cwd=tree, check=False).returncode:
        raise click.ClickException(f"{module} failed, and the checkout is unchanged: commit a fix, and try again")


@click.command()
@click.argument("next_version", required=False)
def main(next_version: str | None) -> None:
    """Prepare the release of the version in development. After a release, begin NEXT_VERSION."""
    root = Path(__file__).resolve().parents[1]
    if next_version:
        begin(root, next_version)
        click.echo(f"{next_version}.dev0 is committed")
    else:
        tag = release(root)
        click.echo(f"{tag} is committed, tagged, and built into {' and '.join(BUILT)}")
        click.echo(f"to publish it: git push --atomic origin HEAD {tag}")


if __name__ == "__main__":
    main()
