"""The changelog and the table of formats know every release that the tests run."""

from __future__ import annotations

import re

from storage.levels import LEVEL
from tests.support.pages import CHANGELOG, PAGES
from tests.support.releases import VERSIONS
from tests.unit.project.sources import ROOT
from transport.version import __version__

FORMATS = ROOT / "tests/releases/README.md"


def test_the_changelog_has_every_release_and_the_latest_first() -> None:
    """A version that is still in development may be missing."""
    listed = re.findall(r"^## (.+)", PAGES[CHANGELOG], re.MULTILINE)
    this, is_in_development, _ = __version__.partition(".dev")
    earlier = [*reversed(VERSIONS.values())]

    assert listed == [this, *earlier] or (is_in_development and listed == earlier)


def test_the_table_of_releases_has_each_with_its_commit() -> None:
    """The tests of upgrades take each release's level from there."""
    lines = FORMATS.read_text("utf-8").splitlines()
    versions, commits, levels, *_ = (line.strip("| ").split(" | ")[1:] for line in lines if line.startswith("| "))
    # Later releases go by their versions, and a shallow clone cannot look up their commits.
    expected = [r"`[0-9a-f]{8}`" if one == version else f"`{one}`" for one, version in VERSIONS.items()]
    expected.append("in development" if ".dev" in __version__ else "this release")

    assert versions == [*VERSIONS.values(), __version__.partition(".dev")[0]]
    assert re.fullmatch(" ".join(expected), " ".join(commits))
    assert int(levels[-1]) == LEVEL
