"""Runs the check of a deploy for `check_shape`, so that the test refuses what the deploy would, with the same ids.

A deploy (compatibility.py) compares the class with the last entry of the *registry*, which is the stored list of its
releases. That gives *risks*, and a risk becomes a finding if a stored row satisfies its predicate `is_shown_by`.

The test has no store, but only the shape file. So `refusals` makes a registry with one entry from that file, and looks
at the file's sample rows in place of the stored ones. Besides the shape, such an entry needs the defaults, the members
of enums and a few more facts. `notes_for` collects these *notes* when the file is written.

The parameter `declared` is always the class of this process, and its `entry` describes it in the registry's form.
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
    """The notes in the file. Their JSON is a stored format.

    A field of a record is named by its *place*, which is the record's name in the shape and its own, as "users.role".
    """

    members: dict[str, list[tuple[str, str]]] = {}
    """By place, the name and the JSON of each member of the enums there."""
    defaults: dict[str, object] = {}
    """By place, the defaults that some stored value may read. Those that may be secrets are replaced with digests."""
    unenforced: list[str] = []
    """The paths of the values that are declared as unique, but that Quorate does not keep unique."""
    text_bytes: list[str] = []
    """The fields whose bytes Pydantic stores as text, where msgspec would store base64."""
    unique: dict[str, list[list[tuple[str | int, bool]]]] = {}
    """By table, its unique indexes. Each is a list of the indexed fields: a field's stored name or position, and
    whether it has a default other than None."""


def notes_for(declared: ClassSchema, samples: Mapping[str, SampleHistory]) -> SavedRelease:
    """Return the notes for the file that will have these samples.

    They have the default of each plain field, but that of a record's field only if some sample lacks the field. Any
    other default may change freely, because no row reads it. Those that the user has declared to vary are left out too.
    """
    shape, defaults, own = declared.shape(), declared.defaults, declared.entry
    members = dict(sorted(own.facts.members.items()))
    notes = SavedRelease(members=members, unenforced=own.facts.unenforced, text_bytes=own.text_bytes)
    varying = {path for history in samples.values() for path in history.varies}
    for field, kind in shape.fields.items():
        rows = [*map(tree_of, _rows_of(samples.get(field)))]
        places = [field]
        for name in sorted(shape.records_in([kind])):
            # These are the JSON objects of this record in all samples. `kind.of[-1]` is the type of a whole row.
            records = [record for row in rows for record in records_in(shape, kind.of[-1], row, name)]
            lacking = [key for key in shape.records[name].fields if any(key not in record for record in records)]
            places += [f"{name}.{key}" for key in lacking]
        for place in places:
            if place in defaults and place not in varying:
                notes.defaults[place] = redacted(defaults.value(place), defaults.is_public, SHORT_DIGEST)
        for layout in sorted(declared.codecs[field].indexes, key=lambda layout: layout.names):
            # The servers go on enforcing a unique index after its field is removed, which `refusals` has to report. But
            # they enforce only an index whose values they can take straight from the stored JSON.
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

    All arguments after `declared` come from the file. `removed` has the paths of the fields that earlier versions had.
    `notes` is None in a file of Quorate 0.11.0 or earlier, and `samples` in one of 0.5.0.
    """
    own = declared.entry
    # With the class's own name (`by`) and `is_script`, the entry counts as a release of the same program, so all rules
    # apply. Without notes, it has no defaults or members to compare, and stores its bytes as the class does.
    last = SchemaVersion(own.by, old, is_script=own.is_script, removed=removed, reads=DefaultsAndEnums())
    last.text_bytes = notes.text_bytes if notes else own.text_bytes
    if notes:
        last.reads = DefaultsAndEnums(notes.members, notes.defaults, notes.unenforced)
    # The file has no fingerprints of validators, because those differ between versions of Python. So we pretend that
    # the validators of every field have changed: the last release had none ("") where the class has some, and made-up
    # ones where the class has none. That gives us the ids of a deploy's findings, in case the samples show any harm.
    last.validators = {field: "" if field in own.validators else "unknown" for field in old.fields}
    check = CompatibilityCheck(declared, Registry([last]))
    # We pass no accepted ids, because our caller also needs the accepted findings, to match them with its own.
    found = [finding for risk in check.risks(()) for finding in _confirmed(risk, samples)]
    # A deploy has two more reasons to refuse: a newly declared unique value that Quorate would not keep unique, and a
    # removed field whose unique index would remain.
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
    """Yield the finding of a risk, unless it concerns a default that no sample reads."""
    if risk.finding.is_of_table:
        # This risk blames a table's validators or indexes, and we pass it on unconfirmed. shape_file.py discards it
        # unless its own review of the samples has found the same harm, and then uses only its id.
        yield risk.finding
        return
    rows = _rows_of((samples or {}).get(risk.field))
    # A default matters only if some row lacks its field. Any other change harms some row that the old class can write.
    # A risk with `ask_factory` is about a default too: `confirmed` calls the factory, and gives None if it is harmless.
    is_of_default = risk.finding.is_of_default or risk.ask_factory is not None
    if is_of_default and risk.is_shown_by and not any(risk.is_shown_by(None, row) for row in rows):
        return
    if finding := risk.confirmed():
        yield finding


def _rows_of(history: SampleHistory | None) -> list[bytes]:
    return [to_json(sample.row) for version in history.versions for sample in unpack(version)] if history else []
