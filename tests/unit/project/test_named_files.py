"""Names of files: each one in a comment, a docstring or a page exists, and no folder's map lacks one."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.project.sources import PACKAGES, ROOT, name, sources, text, tree

FILE = re.compile(r"(?<![\w*./:<{-])((?:[\w-]+/)*[\w-]+\.(?:py|md))\b")

FOLDER = re.compile(f"({'|'.join(PACKAGES)})/(.+/)?__init__.py")

# What the pages write for any file of a kind (tests/membership/cases.md says so).
PLACEHOLDERS = {"tests/unit/actors/reconciler/test_x.py", "tests/unit/actors/gossip/test_x.py"}
# The docstrings of the fixtures tell users what to write into this file of their own.
USERS_FILE = "conftest.py"

DESIGN = {ROOT / f"docs/internals/{page}.md" for page in ("design", "calls")}
PAGES = (*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md")), *sorted((ROOT / "tests").rglob("*.md")))


def remarks(path: Path) -> Iterator[str]:
    """The comments and docstrings of a source."""
    yield from re.findall("# (.*)", text(path))
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            yield node.value.value


def test_a_file_that_a_remark_names_is_there() -> None:
    """Beside the one that names it, or by its path from the top."""
    # Parsing takes the time, so only sources that name a missing file anywhere are parsed.
    suspects = [path for path in sources() if not all(is_there(file, path) for file in files_in(text(path)))]
    unknown = [
        f"{name(path)}: {file}"
        for path in suspects
        for remark in remarks(path)
        for file in FILE.findall(remark)
        if not is_there(file, path) and file != USERS_FILE
    ]

    assert unknown == []


def test_a_file_that_a_page_names_is_there() -> None:
    """A page may leave the folder out where its table names it; the pages about the design may not.
    The programs of a page are files too, for a reader who has pasted them.
    """
    bare = {path.name for path in (*sources(), *PAGES)}
    for path in PAGES:
        bare.update(re.findall(r"^```python\n# (\w+\.py)$", path.read_text("utf-8"), re.MULTILINE))
    unknown = [
        f"{name(path)}: {file}"
        for path in PAGES
        for file in FILE.findall(path.read_text("utf-8"))
        if not is_there(file, path) and (path in DESIGN or file not in bare | PLACEHOLDERS)
    ]

    assert not unknown, "\n".join(unknown)


def test_what_a_page_names_in_a_file_is_there() -> None:
    """`actors/raft/core/core.py` `_won`: the file defines a function or a class of that name."""
    unknown = [
        f"{name(path)}: {file} {what}"
        for path in PAGES
        for file, what in re.findall(r"`([\w/]+\.py)` `(\w+)`", path.read_text("utf-8"))
        if not any(what in defined(source) for source in sources() if f"/{name(source)}".endswith(f"/{file}"))
    ]

    assert not unknown, "\n".join(unknown)


@pytest.mark.parametrize("package", [path for path in sources() if FOLDER.match(name(path))], ids=name)
def test_a_package_says_which_file_is_for_what(package: Path) -> None:
    """Its docstring is the map of its folder: nothing is missing on it."""
    named = set(FILE.findall(ast.get_docstring(tree(package)) or ""))

    assert {path.name for path in package.parent.glob("*.py")} - {package.name} - named == set()


def test_the_index_of_benchmarks_is_complete() -> None:
    """It lists each file at the top of bench/, and no other."""
    listed = re.findall(r"^\| `(\w+\.py)`", text(ROOT / "bench/README.md"), re.MULTILINE)

    assert set(listed) == {path.name for path in (ROOT / "bench").glob("*.py")}


def test_the_index_of_tests_has_each_folder() -> None:
    listed = re.findall(r"^\| `(\w+)/`", text(ROOT / "tests/README.md"), re.MULTILINE)

    assert sorted(listed) == sorted(path.name for path in (ROOT / "tests").iterdir() if any(path.rglob("*.py")))


def files_in(source: str) -> set[str]:
    """The names of files in a text. Few lines have one, and the pattern is slow on the others."""
    return {file for line in source.splitlines() if ".py" in line or ".md" in line for file in FILE.findall(line)}


def is_there(file: str, path: Path) -> bool:
    """Whether a file is where its name says, as somebody reads it who looks at `path`."""
    return any((place / file).is_file() for place in (ROOT, path.parent))


def defined(path: Path) -> set[str]:
    """The names of a source's functions and classes."""
    kinds = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
    return {node.name for node in ast.walk(tree(path)) if isinstance(node, kinds)}
