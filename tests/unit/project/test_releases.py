"""The changelog and the upgrade page know every release that the tests run."""

from __future__ import annotations

import re

import pytest

from tests.support.pages import CHANGELOG, PAGES, section
from tests.support.releases import RECORDED, VERSIONS
from tests.unit.project.sources import ROOT
from transport.version import __version__

UPGRADES = ROOT / "docs/how-to/upgrades.md"


def test_the_changelog_has_every_release_and_the_latest_first() -> None:
    """A version that is still in development may be missing."""
    listed = re.findall(r"^## (.+)", PAGES[CHANGELOG], re.MULTILINE)
    this, is_in_development, _ = __version__.partition(".dev")
    earlier = [*reversed(VERSIONS.values())]

    assert listed == [this, *earlier] or (is_in_development and listed == earlier)


@pytest.mark.parametrize("version", VERSIONS.values())
def test_an_earlier_release_has_its_steps(version: str) -> None:
    """They lead to this release."""
    assert section(UPGRADES, f"Upgrade from {version}")


@pytest.mark.parametrize(("commit", "version"), RECORDED.items())
def test_a_release_has_its_commit(commit: str, version: str) -> None:
    """Both pages name the commit whose files the tests open."""
    assert f"`{commit}`" in PAGES[ROOT / "docs/reference/levels.md"]
    assert f"`{commit}`" in section(CHANGELOG, version)
