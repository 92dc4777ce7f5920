"""A table warns if it lacks an index that its rows' class declares for SQL."""

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated, Any, ClassVar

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


@pytest.mark.parametrize(
    ("declared", "advice"),
    [
        ({}, "Table(unique=['email', 'phone', ('team', 'nick')], index=['age'])"),
        ({"unique": UNIQUE[1:], "index": ["email", ("age", "nick")]}, "Table(unique=['email'])"),
        ({"unique": UNIQUE}, "Table(index=['age'])"),
    ],
)
def test_one_warning_names_the_missing_arguments(
    declared: dict[str, Any], advice: str, caplog: pytest.LogCaptureFixture
) -> None:
    kind = site_of(Account, **declared)
    kind.in_memory(), kind.in_memory()
    (message,) = caplog.messages
    assert message.startswith("Made.users ignores")
    assert message.endswith(advice)


def test_a_subclass_that_declares_all_gets_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    class Site(site_of(Account), name="site"):  # type: ignore[misc]
        users: Table[int, Account] = Table(unique=UNIQUE, index=["age"])

    Site.in_memory()
    assert not caplog.messages
