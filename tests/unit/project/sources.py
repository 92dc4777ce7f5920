"""The project's own Python sources, parsed: what the style tests look at."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("actors", "commands", "storage", "transport")
FOLDERS = (*PACKAGES, "bench", "examples", "quorate", "scripts", "tests")


@cache
def sources() -> tuple[Path, ...]:
    """Every Python file of the project, those of tools and environments left out."""
    found = [*ROOT.glob("*.py")]
    for folder in FOLDERS:
        found += (ROOT / folder).rglob("*.py")
    return tuple(sorted(found))


@cache
def text(path: Path) -> str:
    """One source as it stands there."""
    return path.read_text("utf-8")


def mentioning(pattern: str, paths: Iterable[Path]) -> Iterator[Path]:
    """The sources whose text has what a pattern finds somewhere: the others need not be parsed."""
    found = re.compile(pattern, re.MULTILINE)
    return (path for path in paths if found.search(text(path)))


@cache
def tree(path: Path) -> ast.Module:
    """The syntax tree of one source."""
    return ast.parse(text(path), str(path))


def name(path: Path) -> str:
    """The path as a reader would write it: relative to the checkout, with slashes."""
    return path.relative_to(ROOT).as_posix()


def imports(path: Path, *, for_types: bool = False) -> Iterator[tuple[str, int]]:
    """Every absolute import, as (dotted name, line).  for_types: also those that only type checkers follow."""
    for node in _statements(tree(path), for_types=for_types):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name, node.lineno
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            # With the imported name, which may be a module too.
            for alias in node.names:
                yield f"{node.module}.{alias.name}", node.lineno


def _statements(node: ast.AST, *, for_types: bool) -> Iterator[ast.AST]:
    """The statements at any depth. Expressions are not searched, because they are most of a tree and hold no import."""
    for child in ast.iter_child_nodes(node):
        is_for_types = isinstance(child, ast.If) and getattr(child.test, "id", "") == "TYPE_CHECKING"
        if not isinstance(child, ast.expr) and (for_types or not is_for_types):
            yield child
            yield from _statements(child, for_types=for_types)
