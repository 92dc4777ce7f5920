"""What the recorded versions of a class say about the rows of an old backup."""

from dataclasses import field, make_dataclass
from enum import Enum
from itertools import filterfalse
from uuid import UUID, uuid4

import pytest
from msgspec import json

from commands.restore.old_rows import DuplicateCheck, OldRowCheck, latest_releases
from quorate import Replicated, Table
from quorate.replicated.schema.gate import DECLARED
from quorate.replicated.schema.registration import added_to
from quorate.replicated.schema.registry import Registry
from storage.kv.messages.layout import key_path_of

KEY = "replicated/old-rows/acme/users/1"
OLD_ROLES, NEW_ROLES = Enum("Role", "USER GUEST"), Enum("Role", "USER ADMIN GUEST")
NAME = "name", str


def is_field(item):
    return item[0] != "__post_init__"


def lower(user):
    user.name = user.name.lower()


def registry(*releases, unique=()):
    """Each release is a list of the fields of a row."""
    value = None
    for fields in releases:
        namespace = {
            "__annotations__": {
                "users": Table[
                    str,
                    make_dataclass("User", [*filter(is_field, fields)], namespace=dict(filterfalse(is_field, fields))),
                ]
            }
        }
        namespace["users"] = Table(unique=[*unique] if fields is releases[-1] else [])
        cls = type("Desk", (Replicated,), namespace, name="old-rows")
        schema = next(schema for schema in DECLARED if schema.cls is cls)
        entries = json.decode(added_to(schema, value, is_starting=True))
        value = json.encode([entry | {"codes": []} for entry in entries])  # Real releases have different files.
        DECLARED.discard(schema)
    return Registry.decode(value)


def findings(row, *releases, accepted=()):
    check = OldRowCheck(registry(releases[0]), registry(*releases), accepted)
    check.add(KEY, key_path_of(KEY), row)
    return "\n".join(check.findings())


@pytest.mark.parametrize(
    ("releases", "harmed", "words", "unharmed"),
    [
        ([[("name", str | None)], [NAME]], b'{"name":null}', "users.name", b'{"name":"a"}'),
        (
            [[NAME], [NAME, ("age", int, 0)], [NAME, ("age", int)]],
            b'{"name":"a"}',
            "users.age",
            b'{"name":"a","age":1}',
        ),
        (
            [[NAME], [NAME, ("role", str, "user")], [NAME, ("role", str, "admin")]],
            b'{"name":"a"}',
            "its default has changed",
            b'{"name":"a","role":"user"}',
        ),
        (
            [[NAME], [NAME, ("id", UUID | None, None)], [NAME, ("id", UUID | None, field(default_factory=uuid4))]],
            b'{"name":"a"}',
            "users.id",
            b'{"name":"a","id":null}',
        ),
        ([[("role", OLD_ROLES)], [("role", NEW_ROLES)]], b'{"role":2}', "GUEST would be read as ADMIN", b'{"role":1}'),
        ([[("price", int, 0)], [("cents", int, 0)]], b'{"price":5}', "moved to users.cents", b"{}"),
        (
            [[("price", int), ("cents", int, 0)], [("cents", int, 0)]],
            b'{"price":5}',
            "a field that the old row lacks",
            b'{"price":5,"cents":500}',
        ),
        ([[NAME, ("n", int, 0)], [NAME], [("n", int, 0)]], b'{"name":"","n":5}', "used again", b'{"name":""}'),
    ],
    ids=["type", "required", "default", "factory", "member", "migrated", "half migrated", "name used again"],
)
def test_a_change_is_refused_only_if_a_row_shows_its_harm(releases, harmed, words, unharmed):
    found = findings(harmed, *releases)
    assert words in found
    assert not findings(unharmed, *releases)
    ids = [line.partition("--accept ")[2].rstrip(")") for line in found.splitlines()]
    assert not findings(harmed, *releases, accepted=ids)


@pytest.mark.parametrize(
    "later",
    [[NAME, ("fax", str)], [NAME], [NAME, ("fax", str | None), ("tags", list[str], field(default_factory=list))]],
    ids=["unchanged", "removed", "widened and added"],
)
def test_an_ordinary_change_passes(later):
    assert not findings(b'{"name":"a","fax":"1"}', [NAME, ("fax", str)], later)


def test_a_new_validator_needs_consent_and_an_unchanged_one_does_not():
    validated = [NAME, ("__post_init__", lower)]
    assert "validators have changed" in findings(b'{"name":"A"}', [NAME], validated)
    assert not findings(b'{"name":"a"}', validated, [*validated, ("age", int, 0)])


@pytest.mark.parametrize(("second", "count"), [(b'{"name":"a"}', 1), (b'{"name":"b"}', 0)])
def test_a_value_that_has_become_unique_must_not_repeat(second, count):
    check = DuplicateCheck([], [], latest_releases(registry([NAME], [NAME, ("n", int, 0)], unique=["name"])))
    for number, row in enumerate([b'{"name":"a"}', b'{"name":null}', b'{"name":null}', second]):
        check.add(f"{KEY}{number}", key_path_of(KEY), row)
    assert len(check.findings) == count


def test_the_record_in_a_default_may_have_gained_a_field():
    def home(*fields):
        record = make_dataclass("Home", [("city", str, "Rome"), *fields], frozen=True)
        return [NAME, ("home", record, record())]

    assert not findings(b'{"name":"a"}', home(), home(("zip", str, "")))


def test_a_fingerprint_counts_only_as_far_as_both_releases_have_recorded_it():
    def cut_at_8(user):
        user.name = user.name[:8]

    def cut_at_4(user):
        user.name = user.name[:4]

    def found(then, now):
        check = OldRowCheck(then, now, ())
        check.add(KEY, key_path_of(KEY), b'{"name":"a"}')
        return "".join(check.findings())

    first, second = ([NAME, ("__post_init__", hook)] for hook in (cut_at_8, cut_at_4))
    assert "its validators have changed" in found(registry(first), registry(first, second))
    of_0_12_0 = registry(first)
    of_0_12_0.entries[0].code_details = None
    assert not found(of_0_12_0, registry(first))
