"""Which unique values a table declares in vain. tests/cluster/classes/test_stored_shapes.py has the refusal."""

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated, Any, ClassVar
from uuid import uuid4

import pydantic
import pytest

from quorate import Table
from tests.unit.quorate.replicated.sites import site_of


@dataclass
class Sql:
    """What SQLModel's `Field` puts among a field's metadata."""

    primary_key: bool = False
    unique: bool = False
    index: bool = False
    sa_column: Any = None
    sa_column_kwargs: Any = None


class UniqueConstraint:
    """As in SQLAlchemy."""

    columns = SimpleNamespace(name="team"), SimpleNamespace(name="nick")


class Account(pydantic.BaseModel):
    """It declares an index in each way."""

    __table_args__: ClassVar[tuple[Any, ...]] = UniqueConstraint(), {"schema": "shop"}
    id: Annotated[int, Sql(primary_key=True, index=True)]
    email: Annotated[str, Sql(unique=True, index=True)]
    team: Annotated[str, Sql(index=True)]
    age: Annotated[int, Sql(sa_column=SimpleNamespace(index=True))]
    phone: Annotated[str, Sql(sa_column_kwargs={"unique": True})]
    nick: Annotated[str, Sql()]


UNIQUE: list[Any] = ["email", "phone", ("team", "nick")]


def in_vain(cls: Any) -> list[str]:
    return [one.path for one in cls._quorate_declared.unenforced]


@pytest.mark.parametrize(
    ("declared", "paths"),
    [
        ({}, ["users.email", "users.phone", "users.team+nick"]),
        ({"unique": UNIQUE[1:], "index": ["email", ("age", "nick")]}, ["users.email"]),
        ({"unique": ["email", "phone", ("nick", "team")]}, []),
    ],
)
def test_what_is_unique_for_sql_must_be_unique_in_the_table(declared: dict[str, Any], paths: list[str]) -> None:
    assert in_vain(site_of(Account, **declared)) == paths


def test_a_subclass_may_declare_it() -> None:
    class Site(site_of(Account), name="site"):  # type: ignore[misc]
        users: Table[int, Account] = Table(unique=UNIQUE)

    assert not in_vain(Site)


@pytest.mark.parametrize(
    ("serializer", "paths"),
    [(str.upper, []), (lambda text: f"{text} {uuid4()}", ["users.code"]), (lambda text: text[99], ["users.code"])],
)
def test_a_unique_value_needs_a_stored_form_that_follows_from_it(serializer: Any, paths: list[str]) -> None:
    class Row(pydantic.BaseModel):
        code: Annotated[str, pydantic.PlainSerializer(lambda text: serializer(text))] | None  # noqa: PLW0108

    assert in_vain(site_of(Row, unique=["code"])) == paths
    assert not in_vain(site_of(Row, index=["code"]))
