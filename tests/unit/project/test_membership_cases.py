"""tests/membership/cases.md is complete, and the tests it names exist."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

from tests.unit.project.sources import ROOT, tree

PAGE = (ROOT / "tests" / "membership" / "cases.md").read_text("utf-8")
SHORT = {
    re.compile(r"^reconciler/(\w+)$"): "tests/unit/actors/reconciler/test_{}.py",
    re.compile(r"^gossip/(\w+)$"): "tests/unit/actors/gossip/test_{}.py",
}
"""What the page writes for a file, and where that is."""

CASES = {"B": 11, "J": 14, "F": 17, "L": 8, "E": 8, "Q": 4, "S": 44, "P": 6}
"""How many there are of each letter."""

NAMED = sorted(set(re.findall(r"`([\w/.]+)::(test_\w+)`", PAGE)))
ROW = re.compile(r"^\| ([A-Z]\d+) \|.*\|(.*)\|$", re.MULTILINE)
ROWS = dict(ROW.findall(PAGE))


def test_every_case_has_a_row() -> None:
    """And none has two."""
    wanted = {f"{letter}{number}" for letter, last in CASES.items() for number in range(1, last + 1)}
    listed = re.findall(r"^\| ([A-Z]\d+) \|", PAGE, re.MULTILINE)

    assert sorted(wanted - set(listed)) == []
    assert len(listed) == len(set(listed))


def test_every_row_names_a_test_or_says_why_there_is_none() -> None:
    """A row without either would hold nothing."""
    tables = "".join(re.findall(r"\| why not \|\n((?:\|.*\n)+)", PAGE))
    excused = {case for case, reason in ROW.findall(tables) if reason.strip()}

    assert [case for case, held_by in ROWS.items() if "::test_" not in held_by and case not in excused] == []


def test_the_tests_of_the_page_exist() -> None:
    """Each under its name, in its file."""
    missing = []
    for where, name in NAMED:
        paths = [place.format(found[1]) for short, place in SHORT.items() if (found := short.match(where))]
        if name not in functions(ROOT / (paths or [where])[0]):
            missing.append(f"{where}::{name}")

    assert missing == []


@cache
def functions(path: Path) -> set[str]:
    """The names of a file's functions and methods."""
    return {node.name for node in ast.walk(tree(path)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
