"""Finds the indexes that a SQLModel class declares for SQL. They have no effect on a `Table`.

This imports neither SQLModel nor SQLAlchemy.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin


def ignored_sql_indexes(row_type: Any, declared: Mapping[tuple[str, ...], bool]) -> str:
    """The arguments of `Table(...)` that would add what the rows' class declares for SQL; "" if none is missing.

    declared: the attributes of each index that the table has, and whether it is unique.
    """
    wanted = [*_sql_indexes(row_type)]
    unique = dict.fromkeys(names for names, is_unique in wanted if is_unique and not declared.get(names))
    # An index also serves the lookups of its first attributes.
    served = {names[:size] for names in (*declared, *unique) for size in range(1, len(names) + 1)}
    index = dict.fromkeys(names for names, _ in wanted if names not in served)
    arguments = {"unique": unique, "index": index}
    return ", ".join(
        f"{argument}={[names[0] if len(names) == 1 else names for names in some]}"
        for argument, some in arguments.items()
        if some
    )


def _sql_indexes(row_type: Any) -> Iterator[tuple[tuple[str, ...], bool]]:
    """The attributes of each index, and whether it is unique. A primary key is left out, as it is the row's key."""
    if get_origin(row_type) in (Annotated, Union, UnionType):
        for member in get_args(row_type):
            yield from _sql_indexes(member)
        return
    fields = getattr(row_type, "model_fields", None) if isinstance(row_type, type) else None
    if not isinstance(fields, dict):
        return
    for name, field in fields.items():
        if (options := _options(field)) and "primary_key" not in options:
            yield (name,), "unique" in options
    for one in args if isinstance(args := getattr(row_type, "__table_args__", ()), tuple) else ():
        if type(one).__name__ in ("UniqueConstraint", "Index"):
            names = tuple(column.name for column in one.columns)
            if names and fields.keys() >= {*names}:
                yield names, getattr(one, "unique", True)


def _options(field: Any) -> set[str]:
    """Which of the options that make an index are set. Versions of SQLModel keep them in different places."""
    holders = [one for one in (field, *field.metadata) if hasattr(one, "sa_column")]
    holders += [one.sa_column for one in holders]
    keywords = [one for holder in holders if isinstance(one := getattr(holder, "sa_column_kwargs", None), Mapping)]
    return {
        option
        for option in ("unique", "index", "primary_key")
        if any(getattr(one, option, None) is True for one in holders) or any(one.get(option) for one in keywords)
    }
