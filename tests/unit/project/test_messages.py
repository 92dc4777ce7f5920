"""A message points only to what an installed package has."""

import ast
import re
import tomllib

from packaging.requirements import Requirement

from tests.unit.project.sources import PACKAGES, ROOT, mentioning, name, sources, text, tree

PRODUCT = [path for path in sources() if name(path).partition("/")[0] in (*PACKAGES, "quorate")]


def messages(pattern):
    """The product's strings that match. Of the docstrings, users see only a command's, as its help."""
    for path in mentioning(pattern, PRODUCT):
        nodes = [tree(path)]
        for node in nodes:
            if isinstance(node, ast.FunctionDef) and any("command(" in ast.unparse(one) for one in node.decorator_list):
                nodes.append(ast.Constant(ast.get_docstring(node)))
            if isinstance(node, ast.Constant) and re.search(pattern, str(node.value)):
                yield node.value
            elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
                nodes += ast.iter_child_nodes(node)


def test_no_message_needs_the_checkout():
    """A page of the manual is named by `MANUAL`."""
    assert [*messages(r"(bench|deploy|docs|examples|scripts|tests)/\w|README|CHANGELOG|checkout")] == []


def test_the_manual_has_each_section_that_a_message_names():
    named = [found for path in PRODUCT for found in re.findall(r"{MANUAL}/([\w/-]+\.md)#?([\w-]*)", text(path))]
    assert named
    for page, anchor in named:
        headings = re.findall(r"^#+ (.+)", text(ROOT / "docs" / page), re.MULTILINE)
        assert not anchor or anchor in [one.lower().replace(" ", "-") for one in headings], page


def test_a_missing_extra_is_named_with_its_packages():
    """That line works wherever Quorate itself came from."""
    extras = tomllib.loads(text(ROOT / "pyproject.toml"))["project"]["optional-dependencies"]
    advised = {re.search(r"extra (\w+) \(pip install (.+)\)", one).groups() for one in messages("pip install")}
    assert advised
    for extra, packages in advised:
        assert packages.split() == [Requirement(one).name for one in extras[extra]]
