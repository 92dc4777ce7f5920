"""A Sphinx extension that makes the site's navigation from the manual's contents, docs/README.md.

Sphinx warns of a page that is in no navigation, so a page that the contents lack fails the build.
"""

import posixpath
import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sphinx.application import Sphinx

CONTENTS: Final = "docs/README"


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Append one hidden table of contents to the front page for each list of the manual's contents."""
    if page.startswith("tests/"):
        # Links lead to these files, but they are not pages of the manual.
        source[0] = f"---\norphan: true\n---\n{source[0]}"
    if page != app.config.root_doc:
        return
    source[0] += f"\n```{{toctree}}\n:hidden:\n\nContents <{CONTENTS}>\n```\n"
    for caption, entries in _lists(Path(app.srcdir, f"{CONTENTS}.md").read_text("utf-8")).items():
        source[0] += f"\n```{{toctree}}\n:caption: {caption}\n:hidden:\n\n{''.join(entries)}```\n"


def _lists(contents: str) -> dict[str, list[str]]:
    """The lines of each table of contents, by a caption such as "How-to: Ship"."""
    lists: dict[str, list[str]] = {}
    part = caption = ""
    for line in contents.splitlines():
        if line.startswith("## "):
            part = caption = line.removeprefix("## ")
        elif line.startswith("### "):
            caption = f"{part}: {line.removeprefix('### ')}"
        elif link := re.match(r"- \[(.+?)\]\((.+?)\.md\)", line):
            title, page = link[1], posixpath.normpath(f"docs/{link[2]}")
            lists.setdefault(caption, []).append(f"{title} <{page}>\n")
    return lists


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Copy the README's page to index.html, which web servers look for."""
    if error is None:
        shutil.copyfile(Path(app.outdir, f"{app.config.root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
