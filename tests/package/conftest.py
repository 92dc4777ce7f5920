"""The package as it is published, built once outside the checkout."""

import os
from pathlib import Path

import pytest

from tests.package.installing import PAGE, PROJECT, UV, lowest, run
from tests.support.command import ROOT


@pytest.fixture(scope="session")
def wheel(tmp_path_factory) -> Path:
    """Made of the source archive beside it, by the lowest allowed hatchling."""
    folder = tmp_path_factory.mktemp("dist")
    (folder / "pins.txt").write_text("\n".join(lowest(PROJECT["build-system"]["requires"])))
    build = (*UV, "build", "--build-constraints", folder / "pins.txt", "--out-dir", folder)
    run(*build, "--sdist", ROOT, cwd=folder, PROJECT_URL=PAGE)
    run(*build, "--wheel", *folder.glob("*.tar.gz"), cwd=folder)
    (built,) = folder.glob("*.whl")
    return built


@pytest.fixture(scope="session")
def source(wheel, tmp_path_factory) -> Path:
    """The files of the source archive as a git repository, so with changes that are not committed yet."""
    folder = tmp_path_factory.mktemp("source")
    run("tar", "--strip-components=1", "--exclude=PKG-INFO", "-xf", *wheel.parent.glob("*.tar.gz"), cwd=folder)
    for words in ("init", "add .", "-c user.name=test -c user.email=test@example.org commit -m Sources"):
        run("git", *words.split(), cwd=folder, GIT_CONFIG_GLOBAL=os.devnull)
    return folder
