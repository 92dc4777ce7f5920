"""Chooses the tests that pytest runs when you give it no -m.

The other tests get the mark `left_out`, which the -m in pyproject.toml deselects. Your own -m replaces that option.
"""

from pathlib import Path

import pytest

CHAOS_FOLDER = Path(__file__).resolve().parents[1] / "chaos"
SUITES = {"beat", "buckets", "etcd", "kubernetes", "laptops", "operating", "package", "page", "patroni", "recipes"}
"""The marks of tests that need other software."""


def leave_out_costly_tests(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the quick tests, all tests of a named file, and the basic faults if tests/chaos is named."""
    if config.getoption("markexpr") != "not left_out":
        return
    named = _named_paths(config)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if marks.isdisjoint({"slow", "long", *SUITES}):
            continue
        is_wanted = item.path.resolve() in named or ("basic_fault" in marks and CHAOS_FOLDER in named)
        if not is_wanted:
            item.add_marker("left_out")
        elif "alone" in marks and hasattr(config, "workerinput"):
            item.add_marker(pytest.mark.skip(reason="other tests could stall this test's servers; run it without -n"))


def _named_paths(config: pytest.Config) -> set[Path]:
    if config.args_source is pytest.Config.ArgsSource.TESTPATHS:
        return set()
    return {(config.invocation_params.dir / word.partition("::")[0]).resolve() for word in config.args}
