"""Releases before this one: what they have left on disks, and their code, to be run beside today's.

What lives here: unpacking both.  What does not: how the files were made (tests/releases/make.py).
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tarfile
from compileall import compile_dir
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from storage.levels import SERVED_LEVEL
from tests.support.archives import extract
from tests.support.command import ROOT
from transport.version import __version__

RELEASE = "d1b26c3"
"""The first one whose users were promised that the next ones open their data and talk to their servers."""

LEVEL_2 = "a90897a"
LEVEL_3 = "d84fc73e"
LEVEL_4 = "caf6abd4"
LEVEL_5 = "d927d23f"
SINCE_LEVEL_6 = sorted(
    (file.name.removesuffix(".tar.xz") for file in (ROOT / "tests/releases").glob("*.*.*.tar.xz")), key=Version
)
"""These go by their versions. `make release` adds each one's archive in the commit that is the release."""

RECORDED = {RELEASE: "0.1.0", LEVEL_2: "0.2.0", LEVEL_3: "0.3.0", LEVEL_4: "0.4.0", LEVEL_5: "0.5.0"}
"""The releases whose files are in tests/releases/, with their versions."""
RECORDED |= {version: version for version in SINCE_LEVEL_6}

VERSIONS = {release: version for release, version in RECORDED.items() if version != __version__}
"""The releases before this one."""
*_, PREVIOUS = VERSIONS

_CODE = ("actors", "cli.py", "commands", "examples", "quorate", "storage", "transport")


def unpack(folder: Path, release: str = RELEASE) -> dict[str, Any]:
    """Put the files that a release has left into a folder; returns what it said was in them."""
    with tarfile.open(ROOT / "tests" / "releases" / f"{release}.tar.xz") as archive:
        extract(archive, folder)
    expected: dict[str, Any] = json.loads((folder / "expected.json").read_text())
    return expected


def level_of(release: str) -> int:
    """The highest level that a release knows, by the table of formats. Not every release brings one."""
    levels = (ROOT / "tests/releases/README.md").read_text("utf-8").partition("| highest level |")[2].split("|")
    return int(levels[list(RECORDED).index(release)])


UNSERVED = [release for release in VERSIONS if level_of(release) < SERVED_LEVEL]
"""The releases that cannot run in one cluster with this one."""


def commit_of(release: str) -> str:
    """What git calls a release. A clone may lack the tags, so this looks for the commit that added its archive."""
    if "." not in release:
        return release
    # The first commit of a shallow clone has no parent, and seems to add every file.
    log = ["git", "log", "-1", "--format=%H", "--diff-filter=A", "--min-parents=1", f"tests/releases/{release}.tar.xz"]
    return subprocess.run(log, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip() or f"v{release}"


def export(folder: Path, release: str, *paths: str) -> Path:
    """Put the sources of a release, or some paths of them, into a folder, and return that.

    A source archive has no history, nor has a shallow clone. There the test skips, which in CI is a failure.
    """
    missing = f"the code of {release} is not here: this takes git and a clone with its history (git fetch --unshallow)"
    if shutil.which("git") is None:
        pytest.skip(missing)
    archived = subprocess.run(
        ["git", "archive", commit_of(release), *paths], cwd=ROOT, capture_output=True, check=False
    )
    if archived.returncode != 0:
        pytest.skip(f"{missing}; git says: {archived.stderr.decode(errors='replace').strip()}")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archived.stdout, check=True)
    return folder


def program_of(folder: Path, release: str = RELEASE) -> tuple[str, str]:
    """What runs the command line of a release, in this environment, from a folder where it may be already."""
    if not folder.exists():
        export(folder, release, *_CODE)
        # Once, as an install does it, and not at the start of each of its processes.
        compile_dir(folder, quiet=1)
    return sys.executable, str(folder / "cli.py")
