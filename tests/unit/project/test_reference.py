"""The reference in docs/ says what the commands, routes and metrics say, no more and no less."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

import quorate
from actors.edge.gateway.operations.metrics import reference as metrics_reference
from commands.start import start
from commands.status import status
from quorate.settings.config_file import CLIENT_TABLE, defaults
from scripts.etcd_reference import etcd_reference
from scripts.http_reference import http_reference
from scripts.limits_reference import LIMITS, limits_reference
from scripts.python_reference import OTHER_HOMES, SECTIONS, python_reference
from scripts.reference import CONFIG_HEAD, cli_reference, config_reference
from tests.unit.project.sources import ROOT


@pytest.mark.parametrize(
    ("file", "made"),
    [
        ("cli", cli_reference),
        ("config", config_reference),
        ("etcd", etcd_reference),
        ("http", http_reference),
        ("python", python_reference),
        ("limits", limits_reference),
        ("metrics", metrics_reference),
    ],
)
def test_the_reference_is_up_to_date(file: str, made: Callable[[], str]) -> None:
    """A change to a command, a route or a metric has to make it anew."""
    written = (ROOT / "docs/reference" / f"{file}.md").read_text("utf-8")

    assert written == made(), "run: make reference"


MET_BY_NOBODY = {
    "SUM_MAX",
    "ACCUSERS_MAX",
    "AGE_S_MAX",
    "CLAIMS_MAX",
    "COUNTER_MAX",
    "DEFAULTS_CHARS_MAX",
    "DEFINITION_BYTES_MAX",
    "EVIDENCE_CHARS_MAX",
    "FRAME_BYTES_MAX",
    "ID_CHARS_MAX",
    "EVENTS_KEPT_BYTES_MAX",
    "KEPT_MAX",
    "OPEN_MAX",
    "PAGE_BYTES_MAX",
    "QUEUE_BYTES_MAX",
    "SHOWN_CHARS_MAX",
    "STEP_ITEMS_MAX",
    "STEP_ROWS_MAX",
    "TAIL_BYTES_MAX",
    "TAIL_CHANGES_MAX",
    "MOVES_MAX",
    "NUMBER_MAX",
    "PORTS_TRIED_MAX",
    "QUERIES_KEPT_BYTES_MAX",
    "RETIRED_MAX",
    "UNPACED_BYTES_MAX",
    "UNSCREENED_BYTES_MAX",
}
"""Limits of what servers say to each other, or that others in the table keep everybody from."""
TUNING = {"CONTINUATIONS_MAX", "SETTINGS_MAX", "ENDED_KEYS_MAX", "TAKEN_MAX", "SWEPT_KEYS_MAX", "STEP_ENTRIES_MAX"}
TUNING |= {"STEP_VALUE_BYTES_MAX", "BATCH_CALLS_MAX", "DIRECT_CALLS_MAX", "RESERVATIONS_MAX", "RESERVED_RANGES_MAX"}
"""Sizes of steps and batches, on which no user acts."""
OF_OLD_LEVELS = {"FIRST_SESSIONS_MAX", "OLD_VALUE_BYTES_MAX"}
"""docs/operations/upgrades.md has these."""


def test_the_table_of_limits_leaves_none_out() -> None:
    """In a file with limits that people come to, each is in the table, or is named above."""
    listed = {limit.of for limit in LIMITS}
    defined = set[str]()
    for module in {name.split()[0] for name in listed}:
        text = (ROOT / f"{module.replace('.', '/')}.py").read_text("utf-8")
        there = re.findall(r"^([A-Z][A-Z_]*_MAX(?:_M?S)?)\b.* = ", text, re.MULTILINE)
        defined |= {f"{module} {name}" for name in there if name not in MET_BY_NOBODY | TUNING | OF_OLD_LEVELS}
    assert sorted(defined - listed) == [], "scripts/limits_reference.py"


def test_the_reference_has_every_command_and_key() -> None:
    """Some of each, by name, in case the maker forgets a kind of them."""
    cli, config = cli_reference(), config_reference()

    assert all(f"`{name}`\n" in cli for name in ("start", "members", "kv put", "raft peers", "cluster up", "lock"))
    assert all(f"- `--{key} " in config for key in ("data-dir", "app", "tag"))
    assert "- `--timeout " in cli
    assert "fault-hooks" not in cli + config
    assert "x<=" not in cli + config, "click's spelling of a range, such as x<=None for one without bounds"
    assert "default: (" not in cli + config, "click's spelling of a default that is given as text"


def test_the_python_reference_has_every_public_name() -> None:
    """A new name needs a section.  Inherited methods and the docstrings of fields are there too."""
    listed = {name for names in SECTIONS.values() for name in names.split()}
    page = python_reference()

    assert listed - OTHER_HOMES.keys() == set(quorate.__all__) - {"__version__"}
    assert all(f"#### `{name}`\n" in page for name in ("Client.propose", "Client.close", "SyncClient.call"))
    assert re.search(r"See \[`Lock`\].*`is_held`", page)
    assert "        # Whether every comparison held.\n        succeeded: bool\n" in page


def test_the_file_of_the_reference_is_understood(tmp_path: Path) -> None:
    """The example has no key that would be refused, neither by `start` nor by a command for a server."""
    file = tmp_path / "quorate.toml"
    file.write_text(CONFIG_HEAD.split("```toml\n")[1].split("```")[0])

    assert defaults(start, file, "")["tags"] == [{"zone": "b"}]
    assert defaults(status, file, CLIENT_TABLE)["address"] == "10.0.0.1:7946"
