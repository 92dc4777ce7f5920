"""A Sphinx extension that gives a page to each file or folder of the checkout that the manual links to.

A link such as `../examples/counter.py` works in the repository as it is.  In the site it leads to the highlighted file,
so the site needs no repository on the network.  A link to a missing file is left to Sphinx, which fails the build.
"""

from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Final

from docutils import nodes
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import TextLexer, get_lexer_for_filename
from pygments.util import ClassNotFound
from sphinx.addnodes import download_reference, pending_xref

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sphinx.application import Sphinx

DOWNLOADED: Final = {".gz", ".png", ".svg", ".xz"}
"""Files that are no text to read.  Sphinx copies them as they are."""


class SourcePages:
    """Collects the linked paths while Sphinx reads, and makes their pages when it writes."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._linked: set[Path] = set()

    def redirect_links(self, app: Sphinx, document: nodes.document) -> None:
        """Point a page's links to files and folders at their pages."""
        page = app.env.docname
        for link in [*document.findall(download_reference), *document.findall(pending_xref)]:
            target = link["reftarget"].partition("#")[0]
            path = (self._root / page).parent.joinpath(target).resolve()
            is_source = link.get("refdomain") != "doc" and target and path.suffix not in DOWNLOADED
            if is_source and path.exists() and path.is_relative_to(self._root):
                self._linked.add(path)
                uri = app.builder.get_relative_uri(page, self._page_of(path))
                link.replace_self(nodes.reference("", "", *link.children, refuri=uri))

    def pages(self, app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
        """The name, content and template of a page for each linked path, and for all that is in a linked folder."""
        waiting = sorted(self._linked)
        while waiting:
            path = waiting.pop()
            if path.is_dir():
                entries = _entries(path)
                waiting += [entry for entry in entries if entry not in self._linked]
                body = self._listing(app, path, entries)
            else:
                body = _highlighted(path)
            title = escape(path.relative_to(self._root).as_posix())
            yield self._page_of(path), {"title": title, "body": f"<h1>{title}</h1>\n{body}"}, "page.html"

    def _listing(self, app: Sphinx, folder: Path, entries: list[Path]) -> str:
        items = ""
        for entry in entries:
            uri = app.builder.get_relative_uri(self._page_of(folder), self._page_of(entry))
            items += f'<li><a href="{escape(uri)}">{escape(entry.name)}{"/" if entry.is_dir() else ""}</a></li>\n'
        return f"<ul>\n{items}</ul>"

    def _page_of(self, path: Path) -> str:
        return f"source/{path.relative_to(self._root).as_posix()}"


def _entries(folder: Path) -> list[Path]:
    """The subfolders and source files of a folder.  A checkout may also hold keys and data, which must stay out."""
    return sorted(path for path in folder.iterdir() if (_entries(path) if path.is_dir() else _is_source(path)))


def _is_source(path: Path) -> bool:
    return path.suffix in {".css", ".html", ".js", ".proto", ".py", ".service", ".yaml", ".yml"}


def _highlighted(path: Path) -> str:
    try:
        lexer = get_lexer_for_filename(path)
    except ClassNotFound:
        lexer = TextLexer()
    return str(highlight(path.read_text("utf-8"), lexer, HtmlFormatter()))


def setup(app: Sphinx) -> None:
    """Register the extension."""
    pages = SourcePages(Path(app.srcdir))
    # Before Sphinx's collector of downloads, which has the default priority of 500.
    app.connect("doctree-read", pages.redirect_links, priority=100)
    app.connect("html-collect-pages", pages.pages)
