"""The code blocks of the README and the docs."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from attrs import frozen

from tests.support.command import ROOT

_HEADING_OR_BLOCK = re.compile(r"^#+ ([^\n]+)$|^( *)```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)

README = ROOT / "README.md"
CHANGELOG = ROOT / "CHANGELOG.md"
MANUAL = sorted((ROOT / "docs").rglob("*.md"))
PAGES = {path: path.read_text("utf-8") for path in (README, CHANGELOG, ROOT / "RELEASING.md", *MANUAL)}


@frozen
class Block:
    """A fenced block. heading: the nearest one above it, of any level."""

    heading: str
    language: str
    text: str

    @property
    def commands(self) -> list[str]:
        """The lines behind a `$` prompt."""
        return re.findall(r"^\$ (.+)", self.text.replace("\\\n", ""), re.MULTILINE)


def text_of(page: str) -> str:
    """The text of a page such as "docs/operations/recovery.md", or of a section: "…/recovery.md#Undo a mistake"."""
    file, _, title = page.partition("#")
    text = (ROOT / file).read_text("utf-8")
    if not title:
        return text
    _, heading, rest = text.partition(f"\n## {title}\n")
    assert heading, f"{file} has no section {title!r}"
    return heading + rest.partition("\n## ")[0]


def blocks(page: str, heading: str | None = None) -> list[Block]:
    """The blocks of a page or a section, or those under one of its headings."""
    found, current = [], ""
    for title, indent, language, text in _HEADING_OR_BLOCK.findall(text_of(page)):
        if title:
            current = title
        elif heading in (None, current):
            found.append(Block(current, language, re.sub(f"(?m)^{indent}", "", text)))
    assert found or heading is None, f"{page} has no block under {heading!r}"
    return found


def commands(page: str, heading: str | None = None) -> list[str]:
    """The `$` lines of a page, or those under one of its headings."""
    return [line for block in blocks(page, heading) for line in block.commands]


def programs(page: str) -> list[str]:
    """The Python of a page or a section."""
    return re.findall(r"^```python\n(.*?)^```", text_of(page), re.MULTILINE | re.DOTALL)


def one_with(page: str, text: str) -> str:
    """The program of a page that has this text."""
    (found,) = (program for program in programs(page) if text in program)
    return found


def section(page: Path, heading: str) -> str:
    """What stands under a heading."""
    return PAGES[page].partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def changed(text: str, changes: Mapping[str, str]) -> str:
    """The text with these replacements, made in one pass: a free port such as 18000 contains a page's own, 8000."""
    if not changes:
        return text
    return re.sub("|".join(map(re.escape, changes)), lambda found: changes[found[0]], text)
