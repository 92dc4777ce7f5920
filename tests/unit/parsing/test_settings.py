"""The options of `start`: what they say does not depend on where they are given."""

from __future__ import annotations

import json
import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from actors.config import PROFILES, NodeConfig
from commands.start import start
from quorate.settings.environment import environment
from quorate.settings.log_setup import LEVELS
from transport.errors import QuorateError

WORDS = st.from_regex(r"[A-Za-zäß0-9_][A-Za-zäß0-9_/\\'\"#$%{}\[\],.:-]{0,8}", fullmatch=True)
"""None begins a comment, a quotation or a list: tests/unit/quorate/settings/test_spellings.py has those."""
NAMES = WORDS.filter(lambda word: "," not in word)
"""A comma may stand between two tags, but not in a file's table."""
LINES = st.lists(WORDS, min_size=1, max_size=3).map(" ".join)
GIVEN = st.fixed_dictionaries(
    {},
    optional={
        "name": LINES,
        "bind": WORDS.map("{}:7946".format),
        "peer": st.lists(WORDS, min_size=1, max_size=3),
        "bootstrap-expect": st.integers(0, 9),
        "data-dir": LINES,
        "insecure": st.booleans(),
        "tag": st.dictionaries(NAMES, NAMES, min_size=1, max_size=3),
        "profile": st.sampled_from(PROFILES),
        "max-voters": st.integers(1, 2**62),
        "dead-server-timeout": st.floats(300, 1e9),
        "event-handler": st.lists(LINES, min_size=1, max_size=3),
        "log-level": st.sampled_from(LEVELS),
    },
)


def texts_of(value: Any) -> list[str]:
    """An option's value as it is typed, once or several times."""
    if isinstance(value, dict):
        return [f"{key}={one}" for key, one in value.items()]
    return value if isinstance(value, list) else [str(value)]


def as_arguments(given_: dict[str, Any]) -> list[str]:
    """On the command line."""
    flags = [f"--{name}" for name, value in given_.items() if value is True]
    return flags + [
        f"--{name}={text}" for name, value in given_.items() if type(value) is not bool for text in texts_of(value)
    ]


def as_environment(given_: dict[str, Any]) -> dict[str, str]:
    """Several values have blanks between them, or a line each where they may have blanks in them."""
    between = {"event-handler": "\n"}
    return {environment(name): between.get(name, " ").join(texts_of(value)) for name, value in given_.items()}


def as_toml(given_: dict[str, Any]) -> str:
    """In a file."""
    tables = {name: value for name, value in given_.items() if isinstance(value, dict)}
    lines = [f"{name} = {json.dumps(value)}" for name, value in given_.items() if name not in tables]
    for name, table in tables.items():
        lines += [f"[{name}]", *(f"{json.dumps(key)} = {json.dumps(value)}" for key, value in table.items())]
    return "\n".join(lines)


def parsed(arguments: list[str], told: dict[str, str]) -> dict[str, Any]:
    """What `start` makes of them."""
    with patch.dict(os.environ, told):
        return start.make_context("start", arguments).params


@pytest.mark.slow
@settings(max_examples=40)
@given(GIVEN)
def test_options_say_the_same_wherever_they_are_given(given_: dict[str, Any]) -> None:
    """On the command line, in the environment, and in a file."""
    with TemporaryDirectory() as folder:
        path = Path(folder) / "quorate.toml"
        path.write_text(as_toml(given_), "utf-8")
        by_file = parsed(["--config", str(path)], {})

    assert by_file == parsed(as_arguments(given_), {}) == parsed([], as_environment(given_))


ANY = st.one_of(st.text(max_size=20), st.text("a1:.[]=%\x1b\n", max_size=20))
SOUND: dict[str, Any] = {"bind": "127.0.0.1:1", "http": "off"}


@settings(max_examples=100)
@given(
    st.fixed_dictionaries(
        {},
        optional={
            **dict.fromkeys(("name", "bind", "advertise", "http", "profile"), ANY),
            **dict.fromkeys(("peers", "event_handlers"), st.lists(ANY, max_size=2)),
            "tags": st.dictionaries(ANY, ANY, max_size=2),
        },
    )
)
@example({"bind": "a\x1b[2J"})
@example({"profile": "a\x1b[2J"})
def test_any_settings_are_used_or_refused(given_: dict[str, Any]) -> None:
    """In one line, before a server is made of them."""
    try:
        NodeConfig("data", **SOUND | given_).check()
    except QuorateError as error:
        assert str(error).isprintable()  # noqa: PT017 - some are used
