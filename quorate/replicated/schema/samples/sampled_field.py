"""`SampledField`: a field of the class that has samples, and the way from a position in a sample to its declaration.

A sample is decoded JSON, in which a *place* such as ("homes", "0", "city") leads to one value. A finding names the
declared field instead, by a *path* such as "users.homes.city". `locate` turns the one into the other, with the help of
the class's shape, which has its stored names and types.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.schema.samples.trees import TreePlace


class FieldLocation(NamedTuple):
    """What a shape says about a place in a row."""

    path: str
    """How findings name the place, such as "users.homes.city"."""
    types: list[Type]
    """The types that a value there may have, which are several in a union. It is empty if the shape lacks the place."""


class SampledField(NamedTuple):
    """Something that has samples: the values of a field of the class, or the keys of a table.

    part: which of the field's inner types (`Type.of`) is sampled. It is -1 for the values, and 0 for the keys.
    """

    field: str
    part: int
    codec: ValueCodec
    indexes: Sequence[IndexLayout] = ()

    def locate(self, shape: Shape, place: TreePlace) -> FieldLocation:
        """Find a place of a row in a shape.

        We follow the place one step at a time. `types` has all types that the value may have so far, since `options`
        splits a union into its members. A step leads to a field of a record, or to an item of a collection.
        """
        path, types = self.field, [*shape.fields[self.field].of[self.part].options()]
        for step in place:
            records = [shape.records[kind.name].fields for kind in types if kind.kind == "record"]
            inner = [fields[step] for fields in records if step in fields]
            # A path has only the names of fields, and no index of a list or key of a dict. The step is a field if a
            # record declares it. It is also one, though unknown to this shape, if only a record can be here.
            if inner or (records and not any(kind.of for kind in types)):
                path += f".{step}"
            for kind in types:
                inner += kind.item_types(step)
            types = [option for kind in inner for option in kind.options()]
        return FieldLocation(path, types)
