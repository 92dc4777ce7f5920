"""An entry sorts as its row's attributes do, and any bytes give one entry or none, on every server."""

from __future__ import annotations

import json
import sys
from datetime import UTC, datetime, timedelta, timezone
from hashlib import sha256
from random import Random
from typing import Any
from uuid import UUID

import msgspec
import pytest

from storage.kv.messages import index_entries
from storage.kv.messages.case_folding import fold
from storage.kv.messages.index_entries import (
    ROW_DEPTH_MAX,
    TEXT_CHARS_MAX,
    IndexDefinition,
    IndexPart,
    definition_in,
    row_key,
)
from storage.kv.messages.normal_form import fold_and_compose

ONE = IndexDefinition([IndexPart("a")])


def test_entries_sort_as_tuples_of_their_values() -> None:
    rng = Random(1)
    definition = IndexDefinition([IndexPart(0), IndexPart(1), IndexPart(2, "datetime"), IndexPart(3, "uuid")])

    def row() -> tuple[Any, ...]:
        text = "".join(rng.choices("\0 !#$%&a/\ufffdx8\U0001f512", k=rng.randrange(3)))
        number = rng.choice((-1, 1)) * rng.choice((0, 1, 9, 10, 11, 99, 100, 10**39))
        at = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=rng.randrange(3), microseconds=rng.choice((0, 500)))
        zone = timezone(timedelta(minutes=rng.choice((0, -30, 330))))
        return text, number, at.astimezone(zone), UUID(int=rng.randrange(3) << 125)

    rows = sorted(row() for _ in range(3_000))
    entries = ["".join(definition.entries(msgspec.json.encode(one)) or ()) for one in rows]

    assert all(entries)
    assert entries == sorted(entries, key=str.encode)
    assert len({*entries}) == len({*rows})


@pytest.mark.parametrize("kind", ["plain", "datetime", "json", "each:plain"])
@pytest.mark.parametrize("default", [None, b"null"])
def test_rows_have_the_same_entries_together_as_alone(kind: str, default: bytes | None) -> None:
    definition = IndexDefinition([IndexPart("a", kind, default), IndexPart("b")])
    values: list[Any] = [None, True, 1.5, [], [1, 2], -1, 0, 10**9, 10**40 - 1, 10**40]
    values += ["", "a&", "%", "\0", "\ufffd", "\ud800", "x" * TEXT_CHARS_MAX, "x" * (TEXT_CHARS_MAX + 1)]
    values += [f"2026-01-01T10:00:00{end}" for end in ("Z", ".1234567z", "", "+05:30", "ZZ")]
    values += ["0001-01-01 00:00:00Z", "2026-02-30T00:00:00Z", "2026-01-01T24:00:00Z"]
    trees: list[Any] = [*({"a": value, "b": at} for at, value in enumerate(values)), {"b": 1}, [1, 2], "a"]

    for rows in ({b"first": first, b"second": second} for first in trees for second in trees):
        alone = [(entry, name) for name, tree in rows.items() for entry in definition.entries_of_tree(tree) or ()]
        assert [*zip(*definition.entries_of_trees([*rows.values()], [*rows]), strict=True)] == alone


def test_floats_and_lists_sort_as_their_values() -> None:
    rng, definition = Random(1), IndexDefinition([IndexPart(0, "json"), IndexPart(1, "json")])
    numbers = [0, 0.0, 1, 1.0, 0.1, 0.5, 0.0625, 5e-324, 9.75, 10, 2**60 + 1, float(2**60)]

    def texts() -> tuple[str, ...]:
        return tuple(rng.choices(("", "a", "a$", "#", "$sa"), k=rng.randrange(3)))

    rows = sorted((rng.choice((-1, 1)) * rng.choice(numbers), (texts(), texts())) for _ in range(2_000))
    entries = ["".join(definition.entries(msgspec.json.encode(one)) or ()) for one in rows]

    assert {entry.count("#") for entry in entries} == {2}
    assert entries == sorted(entries, key=str.encode)
    assert len({*entries}) == len({*rows})
    assert definition.text([{"a": 1, "b": 2}]) == definition.text([{"b": 2, "a": 1}])
    assert definition.text([[0] * 500]) != definition.text([[0] * 501])
    for odd in (b"NaN", b"1e999", b'["\\ud800"]', b"[%s0]" % (b"0," * 1_024)):
        assert definition.entries(b"[0,%s]" % odd) is None


def test_a_formatted_time_has_the_entry_of_its_instant() -> None:
    rng, usual = Random(1), IndexDefinition([IndexPart(0, "datetime")])
    for form in ("%Y%m%d%H%M%S%f%z", "%a, %d %b %y (%I:%M:%S %p) %z"):
        definition = IndexDefinition([IndexPart(0, "time:" + form)])
        for _ in range(200):
            zone = rng.choice((None, UTC, timezone(timedelta(minutes=-210))))
            at = datetime(1970, 1, 1, tzinfo=zone) + timedelta(seconds=rng.randrange(2**31))
            for spelling in (form, form.replace("%z", "%Z")):
                assert definition.text([at.strftime(spelling)]) == usual.text([at.isoformat()])
    for kind in (b"time:%d%d", b"time:%q", b"%d"):
        assert definition_in(b'[[0,"%s",null]]' % kind) is None


def test_none_and_bools_sort_before_numbers_and_strings() -> None:
    texts = [ONE.text([value]) for value in (None, False, True, -1, 0, 1, "", "1")]

    assert texts == sorted({*texts})


def test_a_row_without_the_attribute_has_the_entry_of_its_default() -> None:
    assert IndexDefinition([IndexPart("a", default=b'"free"')]).entries(b"{}") == [ONE.text(["free"])]
    assert ONE.entries(b"{}") is None


def test_long_strings_have_short_entries_that_still_differ() -> None:
    one, other = (ONE.text(["x" * 1_000_000 + end]) for end in "ab")

    assert one != other
    assert len(one) < 2 * TEXT_CHARS_MAX


def test_a_virtual_key_names_its_row() -> None:
    table = "replicated/site/main/users/"

    assert row_key(ONE, f"{ONE.key(table)}/{ONE.text(['#/'])}a#b/c") == table + "a#b/c"


@pytest.mark.parametrize(
    "row",
    [
        *(b"", b"\xff", b"7", b"[1]", b'{"a":1', b'{"a":1}x', b'{"a":"\xff"}', b'{"a":"\\ud800"}'),
        *(b'{"a":NaN}', b'{"a":1.0}', b'{"a":1e999}', b'{"a":[]}', b'{"a":{}}', b'{"a":1' + b"0" * 40 + b"}"),
        pytest.param(b'{"a":' + b"9" * 100_000 + b"}", id="huge int"),
        pytest.param(b"[" * 1_000_000, id="deep"),
        pytest.param(b'{"a":1,"b":' + b"[" * ROW_DEPTH_MAX + b"]" * ROW_DEPTH_MAX + b"}", id="just too deep"),
    ],
)
def test_an_unreadable_row_has_no_entry(row: bytes) -> None:
    assert ONE.entries(row) is None


@pytest.mark.parametrize("digits", [640, 0])
@pytest.mark.parametrize(
    "other",
    [b"NaN", b"1e999", b'"\\ud800"', b"9" * 5_000, b'"\\\\\\"' + b"[" * 999 + b'"', b"[" + b"[]," * 999 + b"0]"],
    ids=lambda other: repr(other[:8]),
)
def test_an_odd_value_beside_the_attribute_costs_no_entry(other: bytes, digits: int) -> None:
    before = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(digits)
    try:
        assert ONE.entries(b'{"b":%s,"a":1}' % other) == [ONE.text([1])]
    finally:
        sys.set_int_max_str_digits(before)


def test_msgspec_changes_no_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(2)
    pieces = [b"1", b"-0", b"01", b"1e2", b"9" * 20, b"9" * 41, b'"', b"\\u0061", b"\\ud83d\\udd12", b"\\ud83d", b"a"]
    pieces += [b"\n", b" ", b"\x0c", b"\xc3\xa9", b"\xed\xa0\x80", b"\\", b"null", b"true", b',"a":', b"-", b"\x7f"]
    values = (b"".join(rng.choices(pieces, k=rng.randrange(1, 4))) for _ in range(5_000))
    rows = [form % value for value in values for form in (b'{"a":%s}', b'{"a":"%s"}', b'{"a":1,"%s":2}')]
    quickly = [*map(ONE.entries, rows)]

    def refuse(_row: bytes) -> None:
        raise ValueError

    monkeypatch.setattr(index_entries, "_decode_quickly", refuse)

    assert [*map(ONE.entries, rows)] == quickly
    assert 1_000 < quickly.count(None) < len(rows) - 1_000


def test_the_stored_forms_never_change() -> None:
    definition = IndexDefinition(
        [IndexPart("é"), IndexPart("n", default=b"-12"), IndexPart("at", "datetime"), IndexPart("id", "uuid")]
    )
    row = json.dumps({"é": "a#b", "at": "0001-01-01T01:00:01.5+01:00", "id": str(UUID(int=10)).upper()})

    assert (
        definition.value == b'[["\\u00e9","plain",null],["n","plain","-12"],["at","datetime",null],["id","uuid",null]]'
    )
    assert definition.key("replicated/a/b/c/") == "replicated/a/b/~index/c/805ed6f4a3c13ceb"
    assert definition.entries(row.encode()) == [f"sa%23b#h9788#i071500000#u{10:032x}#"]


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"[]",
        b"[" * 4000,
        b'[["a","sql",null]]',
        b'[["a", "plain",null]]',
        b'[["a","plain","\\ud800"]]',
        b"[" + b",".join(b'[%d,"plain",null]' % place for place in range(9)) + b"]",
        b'[["a","plain",null],["a","plain",null]]',
        b'[["a","plain","\\"' + b"%" * 200 + b'\\""]]',
        b"[[" + b"9" * 999 + b',"plain",null]]',
    ],
    ids=lambda value: repr(value[:24]),
)
def test_other_bytes_are_no_definition(value: bytes) -> None:
    assert definition_in(value) is None


def test_the_entries_of_level_6_never_change() -> None:
    """The digest is that of `str.casefold` in Python 3.14, which has Unicode 16.0."""
    folded = fold("".join(map(chr, range(0x20000)))).encode(errors="surrogatepass")
    assert sha256(folded).hexdigest().startswith("7d018ba52c49fd2f")
    definition = IndexDefinition([IndexPart(0, "float"), IndexPart(1, "each:decimal"), IndexPart(2, "folded")])
    assert definition.entries(b'[1, ["12.50", 12.5, "-0.03"], "Ab"]') == [
        "fbff0000000000000#ei0116z#sab#",
        "fbff0000000000000#gi012125#sab#",
    ]
    for odd in (b'[true,[1],""]', b'[1,1,""]', b'[1,["."],""]', b'[1,[[1]],""]', b'[1,["1e%s"],""]' % (b"9" * 5_000)):
        assert definition.entries(odd) is None


@pytest.mark.slow_after(2)
def test_the_entries_of_level_7_never_change() -> None:
    """Every Python gives this digest, although each new one knows more letters and marks."""
    text = "".join(f"{chr(code)}\u0301\u0323" for code in range(0x20000)) + "".join(map(chr, range(0x30000)))
    assert sha256(fold_and_compose(text).encode(errors="surrogatepass")).hexdigest().startswith("79900092897185b8")
    definition = IndexDefinition([IndexPart(0, "caseless"), IndexPart(1, "each:caseless")])
    assert definition.entries('["E\u0301", ["\u00c5", "a\u030a", "\u212b"]]'.encode()) == ["s\u00e9#s\u00e5#"]
    assert definition.level == IndexDefinition(definition.parts[1:]).level == 7


def test_a_long_run_of_marks_is_not_sorted() -> None:
    """Sorting takes quadratic time, so one row could stop every server."""
    marks = "\u0301\u0323"
    assert fold_and_compose("x" + marks * 1_000) == "x" + "\u0323" * 15 + "\u0301" * 15 + marks * 985
