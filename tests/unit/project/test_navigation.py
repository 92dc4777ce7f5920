"""The README's table "Manual" is the site's navigation.  `make docs` builds the site itself."""

from __future__ import annotations

import re
from types import SimpleNamespace

from scripts.site.navigation import add_navigation
from tests.unit.project.sources import ROOT, name


def test_the_navigation_has_every_page_once() -> None:
    """A new page needs a place in the table."""
    readme = [(ROOT / "README.md").read_text("utf-8")]
    pages = [name(page) for page in (ROOT / "docs").rglob("*.md")]
    pages += ["CHANGELOG.md", "CONTRIBUTING.md", "bench/README.md"]

    add_navigation(SimpleNamespace(config=SimpleNamespace(root_doc="README")), "README", readme)

    assert sorted(f"{path}.md" for path in re.findall(r"^\w.* <(.+)>$", readme[0], re.MULTILINE)) == sorted(pages)
