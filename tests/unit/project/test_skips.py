"""A test may skip on a developer's machine, but not in CI."""

import os
import subprocess
import sys

import pytest

from tests.support.command import ROOT

FILES = {
    "test_marked.py": "@pytest.mark.skipif(True, reason='no tool')\ndef test_it(): ...",
    "test_called.py": "def test_it(): pytest.skip('no tool')",
    "test_imported.py": "pytest.importorskip('no_such_module')",
    "test_history.py": (
        "from tests.support.releases import export\n"
        "@pytest.fixture(scope='session')\n"
        "def old(tmp_path_factory): export(tmp_path_factory.mktemp('old'), '0' * 40)\n"
        "def test_one(old): ...\n"
        "def test_two(old): ..."
    ),
}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("ci", "code", "summary"), [("", 0, "5 skipped"), ("true", 1, "1 failed, 4 errors")])
def test_a_skip_fails_only_in_ci(ci, code, summary, tmp_path) -> None:
    """By a mark, in a test, of a whole file, or in a shared fixture that finds no earlier release."""
    for name, text in FILES.items():
        (tmp_path / name).write_text(f"import pytest\n{text}\n")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", "--continue-on-collection-errors"],
        cwd=tmp_path,
        env=inherited | {"CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()[-1].partition(" in ")[0]) == (code, summary), done.stdout
