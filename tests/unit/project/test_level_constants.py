"""Whoever reviews an upgrade finds every rule that depends on the cluster's level in storage/levels.py."""

import ast
import re
from itertools import pairwise

import pytest

from storage import levels
from storage.levels import LEVEL
from tests.unit.project.sources import PACKAGES, ROOT, mentioning, name, sources, tree

LEVELS_FILE = ROOT / "storage/levels.py"
PRODUCT = [path for path in sources() if path.relative_to(ROOT).parts[0] in (*PACKAGES, "cli.py", "quorate")]


def is_level_number(node):
    """0 is not a level: it means that the level is unknown, or has no limit."""
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return any(map(is_level_number, node.elts))
    return isinstance(node, ast.Constant) and type(node.value) is int and 1 <= node.value <= LEVEL + 1


def defines_a_level(node):
    is_number = isinstance(node, ast.Assign | ast.AnnAssign) and is_level_number(node.value)
    return is_number and re.match(r"\w*_LEVEL\b", ast.unparse(node))


def compares_with_a_number(node):
    has_number = isinstance(node, ast.Compare) and any(map(is_level_number, [node.left, *node.comparators]))
    return has_number and re.search(r"(\b|_)level(\b|_)", ast.unparse(node), re.IGNORECASE)


def stray_levels(module):
    return [node for node in ast.walk(module) if defines_a_level(node) or compares_with_a_number(node)]


@pytest.mark.slow
def test_no_other_file_defines_a_level_or_compares_one_with_a_number():
    paths = [path for path in mentioning("level|LEVEL", PRODUCT) if path != LEVELS_FILE]
    stray = [f"{name(path)}:{node.lineno}" for path in paths for node in stray_levels(tree(path))]

    assert paths
    assert stray == [], "name the rule with a constant in storage/levels.py"


@pytest.mark.parametrize(
    "source",
    [
        "self._level >= 5",
        "1 == configuration.level < offered",
        "status.get('level', 1) < 4",
        "known_level in (6, 7)",
        "_PAGED_LEVEL = 6",
        "FROM_LEVEL: Final = 3",
    ],
)
def test_the_check_finds_a_stray_level(source):
    assert len(stray_levels(ast.parse(source))) == 1


def test_the_constants_are_in_order_and_explained():
    constants = [(node, after) for node, after in pairwise(tree(LEVELS_FILE).body) if defines_a_level(node)]
    constants = [(node, after) for node, after in constants if node.target.id != "SERVED_LEVEL"]
    values = [node.value.value for node, _ in constants]

    assert values == sorted(values)
    assert max(values) <= LEVEL
    assert [ast.unparse(node) for node, after in constants if not isinstance(after, ast.Expr)] == []


def test_only_storage_knows_the_rules_of_the_levels_that_are_not_served():
    old = {name for name, value in vars(levels).items() if name.endswith("_LEVEL") and value < levels.SERVED_LEVEL}
    users = mentioning("|".join(rf"\b{one}\b" for one in old - {"FIRST_LEVEL"}), PRODUCT)

    assert {path.relative_to(ROOT).parts[0] for path in users} == {"storage"}
