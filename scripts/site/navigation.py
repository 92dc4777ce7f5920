"""A Sphinx extension that makes the site's navigation from the README's table "Manual".

Sphinx warns of a page that is in no navigation, so a page that the table lacks fails the build.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sphinx.application import Sphinx


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Append one hidden table of contents to the README for each row of its table."""
    if page.startswith("tests/"):
        # The manual links to these tables of the tests, but they are not its pages.
        source[0] = f"---\norphan: true\n---\n{source[0]}"
    if page != app.config.root_doc:
        return
    table = source[0].partition("\n## Manual\n")[2]
    for part, links in re.findall(r"^\| (.+?) \| (\[.+) \|$", table, re.MULTILINE):
        entries = "".join(f"{title} <{path}>\n" for title, path in re.findall(r"\[(.+?)\]\((.+?)\.md\)", links))
        source[0] += f"\n```{{toctree}}\n:caption: {part}\n:hidden:\n\n{entries}```\n"


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Copy the README's page to index.html, which web servers look for."""
    if error is None:
        shutil.copyfile(Path(app.outdir, f"{app.config.root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
