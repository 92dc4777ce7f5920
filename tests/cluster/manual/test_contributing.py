"""A contributor follows CONTRIBUTING.md: the quick test, and its two changes in a copy of the checkout."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.support.command import ROOT
from tests.support.pages import blocks, commands
from tests.support.shell import Shell
from tests.unit.project.sources import FOLDERS

pytestmark = pytest.mark.cluster

PAGE = "CONTRIBUTING.md"
ADD = "Add an operation"


@pytest.mark.slow
def test_the_quick_test() -> None:
    """It passes in the environment that the two lines before it make."""
    setup, activate, test = blocks(PAGE)[0].commands

    done = Shell(ROOT, {"127.0.0.1:7946": ""}).run(test)

    assert (setup, activate) == ("make setup", ". .venv/bin/activate")
    assert done.returncode == 0, done.stdout


@pytest.mark.long
def test_adding_an_operation(tmp_path: Path) -> None:
    """The new test fails until the page's changes are made.  Then it passes, and a real server answers the command."""
    copy_checkout(tmp_path)
    port = free_ports(2)
    shell = Shell(tmp_path, {"127.0.0.1:7946": f"127.0.0.1:{port}"})
    row, entry, handler, test, command, module, _ = (block.text for block in blocks(PAGE, ADD))
    run_tests, up, ask, down = commands(PAGE, ADD)

    append(tmp_path / "tests/unit/actors/edge/gateway/operations/test_operations.py", test)
    assert "1 failed" in shell.run(f"{run_tests} -k uptime").stdout

    insert(tmp_path / "transport/operations.py", row)
    insert(tmp_path / "actors/edge/gateway/operations/operations.py", entry)
    insert(tmp_path / "actors/edge/gateway/operations/operations.py", handler)
    append(tmp_path / "commands/status.py", command)
    insert(tmp_path / "commands/root.py", module)
    done = shell.run(run_tests)
    assert done.returncode == 0, done.stdout
    try:
        shell.until(f"{up} --base-port {port}")
        shell.until(ask, r"^\d+ s$")
    finally:
        shell.until(down)


@pytest.mark.long
def test_changing_replicated_classes(tmp_path: Path) -> None:
    """The new test fails until the page's method is added."""
    copy_checkout(tmp_path)
    shell = Shell(tmp_path, {"127.0.0.1:7946": ""})
    test, method, console = blocks(PAGE, "Change replicated classes")
    (run_test,) = console.commands

    append(tmp_path / "tests/unit/quorate/replicated/test_classes.py", test.text)
    assert "1 failed" in shell.run(run_test).stdout

    insert(tmp_path / "quorate/replicated/tables/counters.py", method.text)
    assert "1 passed" in shell.run(run_test).stdout


def copy_checkout(target: Path) -> None:
    """Copy the source, its tests, and the manual, where the tests look up the levels of earlier releases."""
    for folder in (*FOLDERS, "docs"):
        shutil.copytree(ROOT / folder, target / folder)
    for file in ("cli.py", "pyproject.toml"):
        shutil.copy(ROOT / file, target)


def append(file: Path, code: str) -> None:
    """Add code to the end of a file."""
    file.write_text(f"{file.read_text('utf-8')}\n\n{code}", "utf-8")


def insert(file: Path, diff: str) -> None:
    """Apply a diff that only adds lines."""
    before = "".join(re.findall(r"^ (.*\n)", diff, re.MULTILINE))
    text = file.read_text("utf-8")
    assert text.count(before) == 1, before
    file.write_text(text.replace(before, re.sub(r"^[ +]", "", diff, flags=re.MULTILINE)), "utf-8")
