"""The keys of a replicated class: a stored format that sorts as Python does."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from itertools import permutations, product
from uuid import UUID

import pytest

from quorate.replicated.encoding.layout import KeyCodec, instance_prefix
from storage.kv.messages.keys import key_bytes

TEXTS = [
    "",
    "\0",
    " ",
    "#",
    "%",
    "%23",
    "/",
    "a",
    "a b",
    "a#",
    "a/b",
    "a&",
    "é",
    "\ufffd",
    "\ufffd!",
    "\ufffdx80",
    "😀",
]
INTS = [1 - 10**20, -(2**63), -10, -9, -1, 0, 9, 10, 2**64, 10**20 - 1]
NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("kind", "key", "text"),
    [
        (str, "A7/é %", "A7/é %"),
        (int, 42, "00000000000000000042"),
        (int, -1, "-99999999999999999999"),
        (UUID, UUID(int=10), "00000000-0000-0000-0000-00000000000a"),
        (date, NOON.date(), "2030-01-02"),
        (datetime, NOON, "2030-01-02T12:00:00.000000Z"),
        (tuple[str, date], ("Ann Lee", NOON.date()), "Ann%20Lee#2030-01-02"),
    ],
)
def test_the_format_never_changes(kind, key, text) -> None:
    """Rows that users have stored are found by these texts."""
    assert KeyCodec(kind, "t").encode(key) == text


@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        (str, TEXTS),
        (int, INTS),
        (datetime, [NOON, NOON.replace(year=9), NOON.replace(hour=13, tzinfo=timezone(timedelta(hours=5)))]),
        (tuple[str, int, str], list(product(TEXTS, [-1, 2], TEXTS))),
    ],
)
def test_keys_come_back_in_order(kind, keys) -> None:
    """The store sorts bytes."""
    codec = KeyCodec(kind, "t")
    assert [codec.decode(text) for text in sorted(map(codec.encode, keys), key=key_bytes)] == sorted(keys)


@pytest.mark.parametrize(
    ("kind", "key"),
    [
        (str, 1),
        (str, "\ud800"),
        (int, True),
        (int, 10**20),
        (date, NOON),
        (datetime, datetime.min),
        (tuple[int, int], (1,)),
    ],
)
def test_a_bad_key_is_refused(kind, key) -> None:
    """The error names the table."""
    with pytest.raises((TypeError, ValueError), match=r"^seats: "):
        KeyCodec(kind, "seats").encode(key)


def test_no_instance_prefix_starts_with_another() -> None:
    """A right to one prefix is a right to one instance."""
    prefixes = [instance_prefix("desk", name) for name in [*TEXTS[1:], "a/", "a%2Fb", ".", "..", "%2E"]]
    assert not any(one.startswith(other) for one, other in permutations(prefixes, 2))
    assert instance_prefix("desk", "ann@a.org/é") == "replicated/desk/ann@a.org%2F%C3%A9/"
    assert instance_prefix("desk", "..") == "replicated/desk/%2E%2E/"
