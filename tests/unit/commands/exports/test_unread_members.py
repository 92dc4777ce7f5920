"""An import names the members that the class will not read, and no others."""

from contextlib import closing
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any

import msgspec
import pytest
from pydantic import BaseModel, BeforeValidator, Field, RootModel

from commands.exports.checked_file import CheckedFile
from commands.exports.import_client import ImportClient
from commands.exports.importer import Importer, ImportOptions
from commands.exports.lines import FileRow, LineError
from commands.exports.rows import ExportRow, Shapes
from quorate import Queue, Replicated, Table
from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.registration import added_to
from quorate.testing import MemoryClient
from tests.support.row_checks import RECORDS, check_of, leeway_of_0_8, model_of


@dataclass
class Address:
    city: str = ""
    former: "Address | None" = None


class Closed(BaseModel):
    city: str = ""
    hidden: str = Field("", exclude=True)


class Open(BaseModel, extra="allow"):
    home: Closed | None = None


class Cat(msgspec.Struct, tag=True):
    lives: int = 9


class Dog(msgspec.Struct, tag=True):
    tricks: int = 0


def warnings_for(tree, *versions, **options):
    unread = check_of(*versions, **options).unread
    unread.note("a", to_json(tree))
    return unread.warnings()


@pytest.mark.parametrize("record", RECORDS)
def test_a_misspelled_member_is_found_at_any_depth_and_counted_once_for_a_row(record):
    for name, expected in ("city", 0), ("ctiy", 1):
        inner = {name: "Oslo"}
        for kind, tree in [
            (Address | None, inner),
            (Address, {"former": {"former": inner}}),
            (list[Closed], [{}, inner, inner]),
            (dict[str, list[Address]], {"home": [inner], "work": [inner]}),
            (tuple[int, Address], [1, inner]),
            (Open, {"more": 1, "home": inner}),
        ]:
            found = warnings_for([tree] if record == "tuple" else {"it": tree}, RECORDS[record](kind))
            assert len(found) == expected, (kind, found)
            assert all("'ctiy' in" in one and one.endswith("you may mean 'city' (1 such row)") for one in found)


@pytest.mark.parametrize("kind", [Open, RootModel[Open], Closed, Any, dict[str, str], Address | dict[str, str]])
def test_a_member_that_is_read_without_being_in_the_shape_is_not_reported(kind):
    assert not warnings_for({"it": {"hidden": "x"}}, model_of(kind))


def test_a_field_of_another_release_is_not_reported():
    assert not warnings_for({"zip": 1, "city": ""}, make_dataclass("Address", [("zip", int)]), Address)


def test_the_tag_decides_which_members_are_read():
    assert not warnings_for({"type": "Cat", "lives": 1}, Cat | Dog)
    assert "the stored names are 'tricks', 'type'" in warnings_for({"type": "Dog", "lives": 1}, Cat | Dog)[0]


def test_a_warning_says_what_the_shape_cannot_rule_out():
    assert "unless" not in warnings_for({"town": ""}, Closed)[0]
    assert 'extra="allow"' in warnings_for({"town": ""}, Open, leeway=leeway_of_0_8)[0]
    assert "validator" in warnings_for({"it": {"town": ""}}, model_of(Annotated[Closed, BeforeValidator(dict)]))[0]


def test_the_list_of_names_is_limited():
    *listed, last = warnings_for(dict.fromkeys(map(str, range(500))), Address)
    assert (len(listed), "only the first 100" in last) == (100, True)


@pytest.mark.parametrize("jobs", [False, True])
def test_an_import_gives_the_stored_name_and_ignores_dropped_fields_and_skipped_jobs(jobs):
    class Forgetful(Replicated, name="atlas"):
        rows: Table[str, Address]

    class Atlas(Replicated, name="atlas", stored_as={"rows.city": "place"}, dropped=["rows.zip"]):
        rows: Table[str, Address]
        visits: Queue[Closed]

    shapes, entries = Shapes(), added_to(Atlas._quorate_declared, added_to(Forgetful._quorate_declared, None))
    shapes.add("replicated/~shape.atlas", entries)
    rows = {"rows/a": {"place": "", "zip": 1}, "rows/b": {"city": ""}, "rows/c": {"city": ""}}
    rows[f"visits/{1:024}"] = {"ctiy": ""}
    options = ImportOptions(overwrite=False, jobs=jobs, unreadable=True, not_unique=(), dry_run=True)
    with MemoryClient() as client, closing(CheckedFile()) as file:
        file.add(
            FileRow(number, ExportRow(f"replicated/atlas/default/{key}", to_json(rows[key])), False)
            for number, key in enumerate(rows, 1)
        )
        importer = Importer(ImportClient(client, None), file, shapes, options)
        first, *others = importer.check(looks_unedited=False, older_classes=())
        strict = Importer(ImportClient(client, None), file, shapes, msgspec.structs.replace(options, unreadable=False))
        assert strict.check(looks_unedited=True, older_classes=()) == [first, *others]
        with pytest.raises(LineError, match=r"rows/b: .* write 'place'.*--unreadable"):
            strict.check(looks_unedited=False, older_classes=())
    assert first == (
        "line 2: replicated/atlas/default/rows/b: the class does not read the member 'city'; "
        "write 'place', which is the stored name of that field (2 such rows)"
    )
    assert len(others) == jobs
