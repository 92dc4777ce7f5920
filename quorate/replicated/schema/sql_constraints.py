"""Finds the unique values that a table declares, but that Quorate would not keep unique.

A SQLModel class may say `email: str = Field(unique=True)`. That means nothing outside SQL, so the program would get
duplicates without any error. The check of the class reports it instead. We recognise the objects of SQLModel and
SQLAlchemy by their attributes and names, so that Quorate need not import either.

The second case is a `Table(unique=...)` on a field whose stored form the servers cannot index, for example because a
serializer encrypts it.
"""

from collections.abc import Iterable, Iterator, Mapping
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.schema.findings import Harm, SchemaFinding


def unenforced_in(table: str, row_type: Any, layouts: Iterable[IndexLayout]) -> Iterator[SchemaFinding]:
    """Yield a finding for each unique value that Quorate ignores or cannot enforce.

    layouts: the indexes that `Table(...)` declares, each with the `names` of its attributes.

    A finding for a combination of attributes has a path such as "users.team+name".
    """
    unique = {layout.names: layout for layout in layouts if layout.is_unique}
    for names in dict.fromkeys(_unique_in_sql(row_type)):
        # A unique index on some of the attributes makes their combination unique too.
        if not any({*declared} <= {*names} for declared in unique):
            advice = f"declare it with Table(unique={[names[0] if len(names) == 1 else names]})"
            yield SchemaFinding(f"{table}.{'+'.join(names)}", Harm.UNENFORCED, "it is unique only for SQL", advice)
    for names, layout in unique.items():
        if not layout.is_enforceable:
            change = "the servers cannot index the form in which it is stored"
            advice = "copy the value into a plain field, and make that field unique instead"
            yield SchemaFinding(f"{table}.{'+'.join(names)}", Harm.UNENFORCED, change, advice)


def _unique_in_sql(row_type: Any) -> Iterator[tuple[str, ...]]:
    """Yield the attributes of each value that a SQLModel class declares as unique, in a field or in `__table_args__`.

    A primary key is left out, because the program uses it as the row's key, which is unique anyway.
    """
    if get_origin(row_type) in (Annotated, Union, UnionType):
        for member in get_args(row_type):
            yield from _unique_in_sql(member)
        return
    fields = getattr(row_type, "model_fields", None) if isinstance(row_type, type) else None
    if not isinstance(fields, dict):
        return  # The rows are no Pydantic models, and so no SQLModel either.
    for name, field in fields.items():
        if _options(field) == {"unique"}:  # It is unique, and no primary key.
            yield (name,)
    table_args = getattr(row_type, "__table_args__", ())
    if not isinstance(table_args, tuple):
        return  # A dict has only options, and no constraints.
    for constraint in table_args:
        if type(constraint).__name__ in ("UniqueConstraint", "Index"):
            names = tuple(column.name for column in constraint.columns)
            # A Quorate index can cover only the model's fields, so we skip a constraint on anything else. An Index says
            # whether it is `unique`, while a UniqueConstraint has no such attribute and always is.
            if names and fields.keys() >= {*names} and getattr(constraint, "unique", True):
                yield names


def _options(field: Any) -> set[str]:
    """Return which of "unique" and "primary_key" are set for a field.

    There are three ways to write one: `Field(unique=True)`, `Field(sa_column=Column(unique=True))` and
    `Field(sa_column_kwargs={"unique": True})`. Depending on its version, SQLModel keeps these arguments on the field
    itself or on an object in the field's `metadata`.
    """
    holders = [holder for holder in (field, *field.metadata) if hasattr(holder, "sa_column")]
    holders += [holder.sa_column for holder in holders]
    found = set()
    for holder in holders:
        keywords = getattr(holder, "sa_column_kwargs", None)
        for option in ("unique", "primary_key"):
            if getattr(holder, option, None) is True or (isinstance(keywords, Mapping) and keywords.get(option)):
                found.add(option)
    return found
