"""Runs the check of a deploy for `check_shape`, so that the test refuses what the deploy would, with the same ids.

The test has no store. So `refusals` makes a registry with one entry from the shape file, and asks the file's sample
rows in place of the stored ones. `notes_for` writes what that entry needs beside the shape.

A deploy's check (compatibility.py) gives *risks*. A risk becomes a finding if a stored row satisfies its predicate
`is_shown_by`. The parameter `declared` is always the class of this process, and its `entry` describes it in the
registry's form (registry.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from quorate.replicated.encoding.shapes import Shape
from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.compatibility import CompatibilityCheck, SchemaRisk, still_unique
from quorate.replicated.schema.default_values import SHORT_DIGEST, redacted
from quorate.replicated.schema.defaults_and_enums import DefaultsAndEnums
from quorate.replicated.schema.diff import SchemaFinding
from quorate.replicated.schema.registry import Registry, SchemaVersion
from quorate.replicated.schema.row_predicates import records_in
from quorate.replicated.schema.samples.history import SampleHistory, unpack
from storage.kv.messages.index_entries import IndexPart, tree_of


class SavedRelease(msgspec.Struct, omit_defaults=True):
    """What the file has of the class's entry in the registry. Its JSON is a stored format."""

    members: dict[str, list[tuple[str, str]]] = {}
    """By field, the name and the JSON of each member of its enums."""
    defaults: dict[str, object] = {}
    """By field, the defaults that some stored value may read. Those that may be secrets are replaced with digests."""
    unenforced: list[str] = []
    """The paths of the values that are declared as unique, but that Quorate does not keep unique."""
    text_bytes: list[str] = []
    """The fields whose bytes Pydantic stores as text, where msgspec would store base64."""
    unique: dict[str, list[list[tuple[str | int, bool]]]] = {}
    """By table, the parts of each unique index: the name, and whether it has a default other than None."""


def notes_for(declared: ClassSchema, samples: Mapping[str, SampleHistory]) -> SavedRelease:
    """The notes of a class for the file that will have these samples."""
    shape, defaults, own = declared.shape(), declared.defaults, declared.entry
    members = dict(sorted(own.facts.members.items()))
    notes = SavedRelease(members=members, unenforced=own.facts.unenforced, text_bytes=own.text_bytes)
    varying = {path for history in samples.values() for path in history.varies}
    for field, kind in shape.fields.items():
        rows = [*map(tree_of, _rows_of(samples.get(field)))]
        places = [field]
        for name in sorted(shape.records_in([kind])):
            records = [record for row in rows for record in records_in(shape, kind.of[-1], row, name)]
            # Only a record that lacks a field reads its default.
            lacking = [key for key in shape.records[name].fields if any(key not in record for record in records)]
            places += [f"{name}.{key}" for key in lacking]
        for place in places:
            if place in defaults and place not in varying:
                notes.defaults[place] = redacted(defaults.value(place), defaults.is_public, SHORT_DIGEST)
        for layout in sorted(declared.codecs[field].indexes, key=lambda layout: layout.names):
            # The servers enforce only these indexes, so only these are in the way when their field is removed.
            if layout.is_unique and layout.is_stored_as_indexed:
                parts = [(part.name, part.default not in (None, b"null")) for part in layout.definition.parts]
                notes.unique.setdefault(field, []).append(parts)
    return notes


def refusals(
    declared: ClassSchema,
    old: Shape,
    notes: SavedRelease | None,
    removed: list[str],
    samples: Mapping[str, SampleHistory] | None,
) -> list[SchemaFinding]:
    """Return what a deploy of the class would refuse, if the last release were the class that wrote the file.

    All arguments after `declared` come from the file. `notes` is None in a file of 0.11.0 or earlier, and `samples` in
    one of 0.5.0.
    """
    own = declared.entry
    last = SchemaVersion(own.by, old, is_script=own.is_script, removed=removed, reads=DefaultsAndEnums())
    last.text_bytes = notes.text_bytes if notes else own.text_bytes
    if notes:
        last.reads = DefaultsAndEnums(notes.members, notes.defaults, notes.unenforced)
    # The file has no fingerprints of validators, because those differ between versions of Python. So we give the last
    # release one that differs from the class's own in each field: none ("") where the class has validators, and a
    # made-up one where it has none. The samples then decide whether there is any harm (`_confirmed`).
    last.validators = {field: "" if field in own.validators else "unknown" for field in old.fields}
    check = CompatibilityCheck(declared, Registry([last]))
    found = [finding for risk in check.risks(()) for finding in _confirmed(risk, samples)]
    if notes:
        found += [finding for finding in declared.unenforced if finding.path not in notes.unenforced]
        for table, indexes in notes.unique.items():
            for index in indexes:
                # `still_unique` asks only for each part's name and whether it has a default, so b"0" stands for any.
                parts = [IndexPart(name, "", b"0" if has_default else None) for name, has_default in index]
                if finding := still_unique(old.name, table, parts, check.removed_from_rows()):
                    found.append(finding)
    return found


def _confirmed(risk: SchemaRisk, samples: Mapping[str, SampleHistory] | None) -> Iterator[SchemaFinding]:
    """The finding of a risk, if the samples bear it out."""
    if risk.finding.is_of_table:
        # The review of the samples (samples/review.py) finds what validators and indexes do. shape_file.py reports this
        # finding only if that review has found the harm, and then uses its id.
        yield risk.finding
        return
    rows = _rows_of((samples or {}).get(risk.field))
    # Only the defaults depend on which rows there are. Any other change harms some row that the old class can write.
    is_of_default = risk.finding.is_of_default or risk.ask_factory is not None
    if is_of_default and risk.is_shown_by and not any(risk.is_shown_by(None, row) for row in rows):
        return
    if finding := risk.confirmed():
        yield finding


def _rows_of(history: SampleHistory | None) -> list[bytes]:
    return [to_json(sample.row) for version in history.versions for sample in unpack(version)] if history else []
