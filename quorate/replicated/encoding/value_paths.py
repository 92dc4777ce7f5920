"""`ValuePath`: says where a part of a value is, and which type is declared there.

values.py compares a value with what its JSON reads back as, part by part. It needs a part's path for an error, and to
judge a change of class: a `defaultdict` may come back as a `dict` where `dict[str, int]` is declared, but not in a
field that takes any value.

A path is a chain of tuples that ends at the root. Here, `back` is the `User` as it has read back:

    part            path                           declared_types
    user            root = (None, gaps, User)      User
    user.tags       tags = (root, back, "tags")    list[str]
    user.tags[0]    (tags, back.tags, 0)           str

The tuples are plain ones, because one is made for each part of each row that is written.
"""

from functools import lru_cache
from typing import Any

import msgspec
import msgspec.inspect

MissingFields = list[tuple[Any, str]]
"""The fields that a value's JSON lacks, each as a record and a name. The code calls them `gaps`.

msgspec writes only what is in a dataclass's `__dict__`. If it decodes a row that lacks `age: int = 0`, or if that field
has `init=False`, the 0 is only an attribute of the class, and would not be written. The row must get the default all
the same, or else a later release with another default would read it differently.
"""
_RootPath = tuple[None, MissingFields, Any]
"""The path of the whole value, as `(None, gaps, annotation)`. The comparison adds to the list `gaps`."""
_InnerPath = tuple["ValuePath", Any, Any]
"""The path of a part, as `(outer, holder, step)`: the path of its holder, that holder as it reads back, and the
part's name, key or index."""
ValuePath = _RootPath | _InnerPath
KEY_STEP = object()
"""The step to a dict's key or a set's member, which has no name or index."""


def declared_types(path: ValuePath) -> list[Any]:
    """The types that are declared for a path, as msgspec describes them.  Empty if it takes any value."""
    if path[0] is None:
        _, _, annotation = path
        found = _describe(annotation)
    else:
        outer, holder, step = path
        if hasattr(type(holder), "model_validate_json"):  # msgspec does not describe the fields of a Pydantic model.
            field = type(holder).model_fields.get(step)
            found = [] if field is None else _describe(field.annotation)
        else:
            found = [part for outer_type in declared_types(outer) for part in _part_types(outer_type, step)]
    options = [option for described in found for option in getattr(_bare(described), "types", [described])]
    takes_any = (msgspec.inspect.AnyType(), msgspec.inspect.CustomType(object))
    return [] if any(_bare(option) in takes_any for option in options) else list(map(_bare, options))


def is_inside(holder: Any, path: ValuePath) -> bool:
    """Whether a path leads through this holder, at any depth."""
    outer, own_holder, _ = path
    return outer is not None and (own_holder is holder or is_inside(holder, outer))


def _describe(annotation: Any) -> list[Any]:
    try:
        return [_type_info(annotation)]
    except TypeError, NameError:
        return []  # A union that only Pydantic can read.


_type_info = lru_cache(maxsize=1024)(msgspec.inspect.type_info)


def _bare(described: Any) -> Any:
    return described.type if isinstance(described, msgspec.inspect.Metadata) else described


def _part_types(described: Any, step: Any) -> list[Any]:
    """The types that a collection or a record, as msgspec describes it, declares for a key, an index or a name."""
    if isinstance(described, msgspec.inspect.DictType):
        return [described.key_type if step is KEY_STEP else described.value_type]
    if isinstance(described, msgspec.inspect.CollectionType):
        return [described.item_type]
    if isinstance(described, msgspec.inspect.TupleType):
        return [item_type for index, item_type in enumerate(described.item_types) if index == step]
    if isinstance(described, msgspec.inspect.TypedDictType) and step is KEY_STEP:
        return [msgspec.inspect.StrType()]
    return [field.type for index, field in enumerate(getattr(described, "fields", ())) if step in (index, field.name)]
