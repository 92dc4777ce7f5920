"""What only Linux has is named in transport/system/ alone."""

from __future__ import annotations

import ast
import re

import pytest

from tests.laptops.pretence.sitecustomize import LINUX_ONLY
from tests.unit.project.sources import PACKAGES, ROOT, mentioning, name, sources, tree

CALLS = {"prctl", "TCP_KEEPIDLE", "F_OFD_GETLK", "F_OFD_SETLK", *" ".join(LINUX_ONLY.values()).split()}
_PATH = re.compile(r"(^|['\"])/(proc|sys)\b")


def uses_of_linux(source: ast.AST) -> list[int]:
    """The lines that ask which system this is, or name a path or a call of Linux.  Docstrings may speak of them."""
    docstrings = {node.value for node in ast.walk(source) if isinstance(node, ast.Expr)}
    lines = []
    for node in ast.walk(source):
        match node:
            case ast.Attribute(value=ast.Name(id="sys"), attr="platform"):
                lines.append(node.lineno)
            case ast.Attribute(attr=word) | ast.alias(name=word) if word in CALLS:
                lines.append(node.lineno)
            case ast.Constant(value=str(text)) if node not in docstrings and (text in CALLS or _PATH.search(text)):
                lines.append(node.lineno)
    return lines


def test_what_differs_between_systems_is_in_one_place() -> None:
    folders = [ROOT / package for package in (*PACKAGES, "quorate")]
    product = (path for path in sources() if any(map(path.is_relative_to, folders)))
    suspects = mentioning("|".join([r"sys\.platform|/proc|/sys", *CALLS]), product)
    outside = (path for path in suspects if not name(path).startswith("transport/system/"))
    assert [f"{name(path)}:{line}" for path in outside for line in uses_of_linux(tree(path))] == []


@pytest.mark.parametrize(
    "source",
    ["sys.platform == 'linux'", "os.eventfd(0)", "from select import epoll", "getattr(os, 'pipe2')", "f(f'/proc/{a}')"],
)
def test_the_check_finds_each_use_of_linux(source: str) -> None:
    assert uses_of_linux(ast.parse(source)) == [1]
