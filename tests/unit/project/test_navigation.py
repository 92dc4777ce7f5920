"""The manual's contents, docs/README.md, are the site's navigation.  `make docs` builds the site itself."""

from __future__ import annotations

import re
from types import SimpleNamespace

from scripts.site.navigation import add_navigation
from tests.unit.project.sources import ROOT, name


def navigation():
    """Each page of the navigation, with the caption above it."""
    source = [""]
    add_navigation(SimpleNamespace(srcdir=ROOT, config=SimpleNamespace(root_doc="README")), "README", source)
    return [
        (f"{page}.md", tree.partition("\n")[0])
        for tree in source[0].split(":caption: ")
        for page in re.findall(r" <(.+)>$", tree, re.MULTILINE)
    ]


def test_the_navigation_has_every_page_once():
    """A new page needs a line in docs/README.md."""
    pages = [name(page) for page in (ROOT / "docs").rglob("*.md")]
    pages += ["CHANGELOG.md", "CONTRIBUTING.md", "RELEASING.md", "SECURITY.md", "bench/README.md"]

    assert sorted(page for page, _ in navigation()) == sorted(pages)


def test_a_page_is_listed_in_the_part_that_its_folder_names():
    for page, caption in navigation():
        if folder := re.match(r"docs/(.+)/", page):
            assert caption.lower().startswith(folder[1]), page
