"""Finds the old fields that would make a class's commands fail, for `check_shape`.

A stored field stays in its row until the class drops it. If a validator turns `name` into `first` whenever a row has a
`name`, a new `first` would not read back, so the command that assigns it is refused
(quorate/replicated/encoding/unknown/merged_rows.py). To tell the user before that, we put each old field of the samples
beside what the class writes, and ask the same question.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import product
from typing import Any

from quorate.replicated.encoding.json_trees import parse
from quorate.replicated.encoding.unknown.owner_errors import ADVICE_FOR_CONVERSIONS
from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.findings import Harm, SchemaFinding
from quorate.replicated.schema.row_predicates import records_in
from quorate.replicated.schema.samples.history import SampleHistory


def blocking_fields(declared: ClassSchema, samples: Mapping[str, SampleHistory]) -> Iterator[SchemaFinding]:
    """Yield a finding for each old field beside which the class cannot store one of its samples."""
    shape = declared.shape()
    for field, history in samples.items():
        kind, rows = shape.fields[field].of[-1], history.rows()
        for name in sorted(shape.records_in([kind])):
            old: dict[str, list[Any]] = {}
            for record in (record for row in rows for record in records_in(shape, kind, row, name)):
                for key in record.keys() - shape.records[name].fields:
                    old.setdefault(key, []).append(record[key])
            for key, values in sorted(old.items()):
                trials = product(rows, {to_json(value): value for value in (values[0], values[-1])}.values())
                if any(_is_blocked(declared, field, row, name, {key: value}) for row, value in trials):
                    change = "a validator lets this old field undo or forbid a change of the row"
                    yield SchemaFinding(f"{name}.{key}".replace("+", ""), Harm.WRITES, change, ADVICE_FOR_CONVERSIONS)


def _is_blocked(declared: ClassSchema, field: str, row: Any, record: str, old: dict[str, Any]) -> bool:
    """Whether a row that the class can store no longer reads back once its records of one kind have an old field."""
    shape, codec = declared.shape(), declared.codecs[field]
    # A model that allows extra fields takes the old one for ordinary data.
    if getattr(declared.records[record], "model_config", {}).get("extra") == "allow":
        return False
    with suppress(Exception):  # A validator may raise anything, and the class need not be able to store an old sample.
        value = codec.decode(to_json(row), "")
        tree = parse(codec.encode(value))
        for holder in [*records_in(shape, shape.fields[field].of[-1], tree, record)]:
            holder.update(old | holder)
        return not codec.reads_back(value, codec.from_stored(to_json(tree)))
    return False
