"""Runs the check of a deploy for `check_shape`, so that the test refuses what the deploy would, with the same ids.

A deploy (compatibility.py) compares the class with its last release in the *registry*, the stored list of its releases.
Each change that could harm a row is a *risk*, which the deploy refuses only if it finds such a row in the store.

The test has no store, but only the shape file. So `refusals` rebuilds the last release from that file, and assumes that
the store has any row that the old class could write. There are two exceptions. A changed default counts only if one of
the file's sample rows lacks the field, and shape_file.py itself tries validators and indexes on those samples.

To rebuild the release, we need more than its shape, such as its defaults and the members of its enums. `notes_for`
collects these *notes* when the file is written.

The parameter `declared` is always the class of this process, and its `entry` describes it in the registry's form.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from quorate.replicated.encoding.shapes import Shape
from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.compatibility import CompatibilityCheck, still_unique
from quorate.replicated.schema.default_values import SHORT_DIGEST, redacted
from quorate.replicated.schema.findings import SchemaFinding
from quorate.replicated.schema.registry import DefaultsAndEnums, Registry, SchemaVersion
from quorate.replicated.schema.risks import SchemaRisk
from quorate.replicated.schema.row_predicates import records_in
from quorate.replicated.schema.samples.history import SampleHistory, unpack
from storage.kv.messages.index_entries import IndexPart, tree_of


class SavedRelease(msgspec.Struct, omit_defaults=True):
    """The notes in the file. Their JSON is a stored format.

    A *path* such as "users.home.city" leads to a field. If several paths lead to the same field, as when a user's
    `home` and `work` are both an `Address`, the first one is the field's *place*. So each place is also a path.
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

    Any default that they leave out may change freely. That goes for those that no sample reads, and for those that the
    user has declared to vary.
    """
    shape, defaults, own = declared.shape(), declared.defaults, declared.entry
    members = dict(sorted(own.facts.members.items()))
    notes = SavedRelease(members=members, unenforced=own.facts.unenforced, text_bytes=own.text_bytes)
    varying = {path for history in samples.values() for path in history.varies}
    for field in shape.fields:
        # A plain field's own default always counts, because an instance reads it until the field is first assigned.
        for place in [field, *_places_left_out(shape, field, samples.get(field))]:
            if place in defaults and place not in varying:
                notes.defaults[place] = redacted(defaults.value(place), defaults.is_public, SHORT_DIGEST)
        for layout in sorted(declared.codecs[field].indexes, key=lambda layout: layout.names):
            # The servers go on enforcing a unique index after its field is removed, which `refusals` has to report. But
            # they enforce only an index whose values they can take straight from the stored JSON.
            if layout.is_unique and layout.is_stored_as_indexed:
                parts = [(part.name, part.default not in (None, b"null")) for part in layout.definition.parts]
                notes.unique.setdefault(field, []).append(parts)
    return notes


def _places_left_out(shape: Shape, field: str, history: SampleHistory | None) -> list[str]:
    """The places within a field of the class for which some sample has no value, and so reads the default."""
    kind, rows = shape.fields[field], [*map(tree_of, _rows_of(history))]
    places = []
    for name in sorted(shape.records_in([kind])):
        # These are the JSON objects of this record in all samples. `kind.of[-1]` is the type of a whole row.
        records = [record for row in rows for record in records_in(shape, kind.of[-1], row, name)]
        lacking = [key for key in shape.records[name].fields if any(key not in record for record in records)]
        places += [f"{name}.{key}" for key in lacking]
    return places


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
    check = CompatibilityCheck(declared, Registry([_last_release(declared.entry, old, notes, removed)]))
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


def _last_release(own: SchemaVersion, old: Shape, notes: SavedRelease | None, removed: list[str]) -> SchemaVersion:
    """Make the registry's entry for the class that wrote the file. own: the entry of the present class."""
    # With the class's own name (`by`) and `is_script`, the entry counts as a release of the same program, so all rules
    # apply. Without notes, it has no defaults or members to compare, and stores its bytes as the class does.
    last = SchemaVersion(own.by, old, is_script=own.is_script, removed=removed, reads=DefaultsAndEnums())
    last.text_bytes = notes.text_bytes if notes else own.text_bytes
    if notes:
        last.reads = DefaultsAndEnums(notes.members, notes.defaults, notes.unenforced)
    # The file has no fingerprints of validators, because those differ between versions of Python. So we cannot tell
    # whether a field's validators have changed, and make the check suspect those of every field.
    last.validators = dict.fromkeys(old.fields, "unknown")
    return last


def _confirmed(risk: SchemaRisk, samples: Mapping[str, SampleHistory] | None) -> Iterator[SchemaFinding]:
    """Yield the finding of a risk, unless it concerns a default that no sample reads."""
    if risk.finding.is_of_table:
        # This is only a suspicion of a table's validators or indexes. shape_file.py discards it unless its own review
        # of the samples has found the same harm, and then uses only its id.
        yield risk.finding
        return
    # A risk with `ask_factory` is about a default too: `confirmed` calls the factory, and gives None if it is harmless.
    is_of_default = risk.finding.is_of_default or risk.ask_factory is not None
    if is_of_default and risk.is_shown_by:
        rows = _rows_of((samples or {}).get(risk.field))
        # `is_shown_by` takes a row's key and its JSON, and says whether the change harms that row. A sample has no key.
        if not any(risk.is_shown_by(None, row) for row in rows):
            return
    if finding := risk.confirmed():
        yield finding


def _rows_of(history: SampleHistory | None) -> list[bytes]:
    return [to_json(sample.row) for version in history.versions for sample in unpack(version)] if history else []
