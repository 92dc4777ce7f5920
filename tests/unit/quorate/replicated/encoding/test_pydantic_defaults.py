"""A dataclass whose default is a `pydantic.Field(...)` reads the default inside it, and never that object."""

import dataclasses
import json
from typing import Annotated, NamedTuple, TypedDict
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import Field

from quorate.testing import MemoryClient, check_shape
from tests.unit.quorate.replicated.encoding.harness import OneRow
from tests.unit.quorate.replicated.sites import site_of

ANN = {"name": "ann"}


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


@pytest.fixture(params=["pydantic", "slots", "frozen", "standard", "inherited"])
def record(request):
    """Makes a dataclass with a `name` and a field `x`."""
    options = {request.param: True} if request.param in ("slots", "frozen") else {}
    decorate = dataclasses.dataclass if request.param == "standard" else pydantic.dataclasses.dataclass(**options)

    def make(annotation, default, **members):
        cls = decorate(type("User", (), {"__annotations__": {"name": str, "x": annotation}, "x": default, **members}))
        return decorate(type("Admin", (cls,), {})) if request.param == "inherited" else cls

    return make


@pytest.mark.parametrize(
    ("annotation", "default", "expected"),
    [
        (list[str], Field(default_factory=list), []),
        (str, Field(default_factory=lambda data: data["name"].title()), "Ann"),
        (int, Field(3, gt=0), 3),
        (int | None, Field(None, alias="y"), None),
    ],
)
def test_a_row_reads_the_default_and_only_a_write_stores_it(client, record, annotation, default, expected):
    row = OneRow(client, record(annotation, default), ANN | {"later": 1})
    assert (row.edit(lambda user: user.x), row.stored()) == (expected, ANN | {"later": 1})
    row.backfill()
    assert row.stored() == ANN | {"x": expected, "later": 1}


@pytest.mark.parametrize("decorate", [dataclasses.dataclass, pydantic.dataclasses.dataclass])
@pytest.mark.parametrize(
    ("annotation", "default"),
    [(str, None), (float, float("inf")), (tuple[str, ...], []), (set[str], [])],
)
def test_a_default_that_cannot_be_stored_stays_out_of_the_row(client, decorate, annotation, default):
    members = {"__annotations__": {"name": str, "x": annotation}, "x": Field(default)}
    row = OneRow(client, decorate(type("User", (), members)), ANN)
    assert (row.edit(lambda user: user.name), row.stored()) == ("ann", ANN)
    row.edit(lambda user: setattr(user, "name", "bo"))
    assert row.stored() == {"name": "bo"}


def test_a_stored_value_wins(client, record):
    row = OneRow(client, record(list[str], Field(default_factory=list)), ANN | {"x": ["a"]})
    assert row.edit(lambda user: user.x) == ["a"]


@pytest.mark.parametrize("default", [Field(default_factory=list), Field([])])
def test_rows_do_not_share_a_default(client, record, default):
    row = OneRow(client, list[record(list[str], default)], [ANN, ANN])
    row.edit(lambda users: users[0].x.append("a"))
    assert row.stored() == [ANN | {"x": ["a"]}, ANN | {"x": []}]


def test_rows_do_not_share_a_default_in_an_annotation(client):
    @pydantic.dataclasses.dataclass
    class User:
        name: str
        x: Annotated[list[str], Field(default=[])]

    row = OneRow(client, list[User], [ANN, ANN])
    row.edit(lambda users: users[0].x.append("a"))
    assert row.stored() == [ANN | {"x": ["a"]}, ANN | {"x": []}]


def test_a_random_default_is_kept_once_a_command_has_read_it(client, record):
    row = OneRow(client, record(UUID, Field(default_factory=uuid4)), ANN)
    assert row.edit(lambda user: str(user.x)) == row.stored()["x"]


def test_a_row_without_a_required_field_is_refused(client, record):
    row = OneRow(client, record(int, Field(gt=0)), ANN)
    with pytest.raises(TypeError, match=r"cannot read .* missing required field `x`.* give a new field a default"):
        row.edit(lambda user: user.name)


def test_post_init_gets_the_default(client, record):
    def derive(user):
        object.__setattr__(user, "name", "tagged" if user.x else "plain")

    row = OneRow(client, record(list[str], Field(default_factory=list), __post_init__=derive), ANN)
    assert row.edit(lambda user: user.name) == "plain"


@pytest.mark.parametrize("default", [Field(gt=0), Field(3), Field(default_factory=lambda: 3)])
def test_an_unchanged_class_passes_with_a_shape_file_that_has_the_wrong_default(record, default, tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    site, file = site_of(record(int, default)), tmp_path / "shape.json"
    check_shape(site, file)
    tree = json.loads(file.read_text())
    # 0.11.0 took the field for an optional one, and read the `FieldInfo` itself from a row that lacks it.
    tree["samples"]["users"]["versions"][0]["variants"] = [{"has": {"/x": "<absent>"}, "means": {"/x": repr(default)}}]
    del tree["release"]
    file.write_text(json.dumps(tree))
    check_shape(site, file)
    check_shape(site, file)


def test_check_shape_reports_a_new_required_field(record, tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    check_shape(site_of(dataclasses.make_dataclass("User", [("name", str)])), tmp_path / "shape.json")
    with pytest.raises(AssertionError, match=r"users\.x cannot read old rows: they may lack this required field"):
        check_shape(site_of(record(int, Field(gt=0))), tmp_path / "shape.json")


@pydantic.dataclasses.dataclass(frozen=True)
class Tag:
    name: str
    x: tuple[str, ...] = Field(default_factory=tuple)


class Pair(NamedTuple):
    tag: Tag | None


class Keyed(TypedDict):
    tag: Annotated[Tag, msgspec.Meta(title="tag")]


class Tree(msgspec.Struct):
    children: list["Tree"] = []
    tag: Tag | None = None


class Model(pydantic.BaseModel):
    tag: Tag


@pytest.mark.parametrize(
    ("kind", "stored", "expected"),
    [
        (dict[str, tuple[int, Tag]], {"a": [1, ANN]}, {"a": (1, Tag("ann"))}),
        (frozenset[Tag], [ANN], frozenset([Tag("ann")])),
        (Pair, [ANN], Pair(Tag("ann"))),
        (Keyed, {"tag": ANN}, {"tag": Tag("ann")}),
        (Tree, {"children": [{"tag": ANN}]}, Tree([Tree(tag=Tag("ann"))])),
        (Model, {"tag": ANN}, Model(tag=Tag("ann"))),
    ],
)
def test_a_nested_record_reads_the_default(client, kind, stored, expected):
    assert OneRow(client, kind, stored).edit(lambda value: value == expected)
