"""Reads the samples of earlier versions with the new class, and says what differs.

A *sample* is a row that some version of the class has written, together with its *meaning*, which is the JSON of the
values that the class reads from it, with all defaults filled in. If the meaning changes, so would that of real rows.

Take a record that began with the field `name`. Its second version added `plan: str = "free"`, and the new class changes
that default to "paid". The sample of the first version goes through the stages of `SampleReview.run` like this:

1. The file has the row {"name": "Ann"}, with the meaning {"name": "Ann", "plan": "free"}.
2. `_write_samples` has the new class write a sample of its own, with the stand-in text "Ann" in every `str` field.
3. `_reread_versions` reads the old row with the new class. The row now means {"name": "Ann", "plan": "paid"}, so this
   stage notes the difference.
4. `_noted_findings` turns the note into a *finding*: in a row that lacks `plan`, "free" now reads as "paid".
5. `_index_findings` tries each index on the old row. An index on `plan` may miss it, because no plan is stored.
6. The next history has the old row with its new meaning, and then the new sample. `check_shape` saves that history
   only if the user accepts the findings.

Each old value that the new class refuses or reads differently becomes a finding, except in these cases:

- The field was only added or removed, or its type has changed in a way that the comparison of the shapes has already
  reported (quorate/replicated/schema/diff.py).
- The value differs at each reading, like a random UUID, so that the meaning has the marker VARIES in its place. The
  user can also say so of a field, by accepting `PATH:varies`.
- Only the name of an enum's member is new (`is_same` in meanings.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.pydantic_defaults import is_field_info
from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.encoding.values import ValueCodec, to_json
from quorate.replicated.schema.diff import Harm, SchemaFinding
from quorate.replicated.schema.samples.candidates import Candidates
from quorate.replicated.schema.samples.history import Sample, SampleHistory, Version, pack, unpack
from quorate.replicated.schema.samples.index_faults import index_faults, indexed_places
from quorate.replicated.schema.samples.meanings import (
    VARIES,
    is_literal,
    is_same,
    looks_generated,
    meaning_of,
    member_names,
    sort_key,
    without_name,
)
from quorate.replicated.schema.samples.redaction import Redactor, has_digests, revealed
from quorate.replicated.schema.samples.spelling import shown
from quorate.replicated.schema.samples.trees import (
    ABSENT,
    TreePlace,
    children,
    diff,
    get,
    leaves,
    patched,
    put,
    text_of,
)
from quorate.replicated.schema.samples.writer import SampleWriter, refusal

_EXAMPLES: Final = 3
"""A finding shows at most so many of the values that it concerns."""
_KEEP_VALUES: Final = "give each member the value that it had"
_KEEP_READING: Final = "read old values as before, or add a field with a new name and migrate the data to it"
_KEEP_DEFAULT: Final = (
    "first store the old default with change_rows; if the default is computed at each start, accept {}:varies"
)


class _Location(NamedTuple):
    """What a shape says about a *place*, which is a position in a row, such as ("homes", "0", "city")."""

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

    def locate(self, shape: Shape, place: TreePlace) -> _Location:
        """Find a place of a row in a shape. The place ("homes", "0", "city") has the path "users.homes.city".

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
        return _Location(path, types)


class _Reading(NamedTuple):
    """An old row, with the meaning that the file has for it and the meaning that the new class gives it."""

    before: Sample
    now: Sample


class SampleReview:
    """Reviews the samples of one field.

    old, new: the shape in the file, and that of the class.
    reported: the findings of the comparison of those shapes. The review does not repeat one that says that a field is
        hidden or unreadable.
    """

    def __init__(self, sampled: SampledField, old: Shape, new: Shape, reported: Sequence[SchemaFinding]) -> None:
        self._sampled, self._codec, self._old, self._new = sampled, sampled.codec, old, new
        self._reported_paths = {finding.path for finding in reported if finding.harm in (Harm.HIDES, Harm.UNREADABLE)}
        self._examples: dict[tuple[str, Harm, str], list[str]] = defaultdict(list)
        """The differences so far, by their path, harm and advice. Each key becomes one finding."""
        self._reasons: dict[str, str] = {}
        """By path, the first reason for which the class has refused an old value there. Later values get the same
        reason, because it is part of the advice, and each further one would make a further finding."""
        self._members: dict[str, set[str]] = defaultdict(set)
        """By path, the names that the members of its enums have in the old samples."""
        self._varies: set[str] = set()
        """The paths whose defaults may differ at each start."""
        self._new_rows: list[Any] = []
        """The samples that the new class has written, and can read."""
        self._redactor = Redactor(sampled.codec, new)

    def run(self, history: SampleHistory | None, varies: Collection[str]) -> tuple[list[SchemaFinding], SampleHistory]:
        """Return the findings, and the history that the file will have once they are accepted.

        history: what the file has for this field. It is None for a file of Quorate 0.5.0, which has no samples, so that
            the *past is unknown*. The new class then also writes rows that lack a field with a default, to stand in for
            the older rows that the store may hold.
        varies: the paths for which the user has accepted `PATH:varies`.
        """
        past, is_past_known = history or SampleHistory(), history is not None
        self._varies = {*past.varies, *(path for path in varies if path.split(".")[0] == self._sampled.field)}

        new_samples, unsampled_paths = self._write_samples(past, is_past_known=is_past_known)
        old_versions = self._reread_versions(past)
        findings = self._noted_findings()

        # Without a known past, the new samples stand in for the rows that may be stored.
        stored = [reading.before for version in old_versions for reading in version] if is_past_known else new_samples
        findings += self._index_findings(stored, history, findings)

        versions = [[reading.now for reading in version] for version in old_versions] + [new_samples]
        return findings, self._next_history(versions, unsampled_paths)

    # --- the stages ---------------------------------------------------------------------------------------------------

    def _write_samples(self, past: SampleHistory, *, is_past_known: bool) -> tuple[Version, list[str]]:
        """The samples of the new class, and the paths for which it could write none."""
        # With `omits`, the writer also makes a row without each field that has a default.
        sampled, writer = self._sampled, SampleWriter(self._codec, self._redactor, omits=not is_past_known)
        # `usual` is a typical row for the field's type, and each edit puts one edge case into it. The writer keeps the
        # rows that the class takes. If the class refuses `usual`, values from earlier samples may help.
        usual, edits = Candidates(self._new).of(self._new.fields[sampled.field].of[sampled.part])
        rows = writer.rows(usual, edits, [version.row for version in past.versions])
        # At a withheld place, the class takes nothing but its computed default, so the sample leaves the place empty.
        # Real rows do have a value there, so a change of that default does not harm them.
        self._varies |= {self._new_path(place) for place in writer.withheld}
        distinct = {text_of(row): row for row in rows}.values()
        self._new_rows = [row for row in distinct if not refusal(self._codec, row)]
        samples = [Sample(row, self._read(row)) for row in self._new_rows]
        if not is_past_known:
            # The first sample always stays, because it is the whole row of which the others are saved as patches.
            samples[1:] = filter(self._is_repeatable, samples[1:])
        unsampled_paths = sorted({self._new_path(place) for place in writer.gaps})
        return samples, unsampled_paths

    def _reread_versions(self, past: SampleHistory) -> list[list[_Reading]]:
        """Read the samples of each earlier version with the new class, and note what is refused or reads otherwise."""
        versions = [[*self._without_field_infos(unpack(version))] for version in past.versions]
        self._note_members(versions)
        return [[reading for sample in version for reading in self._reread(sample)] for version in versions]

    def _noted_findings(self) -> list[SchemaFinding]:
        """Turn each key of `_examples` into a finding, whose text is its first few distinct examples."""
        return [
            SchemaFinding(path, harm, ", ".join([*dict.fromkeys(examples)][:_EXAMPLES]), advice)
            for (path, harm, advice), examples in sorted(self._examples.items())
        ]

    def _index_findings(
        self, stored: list[Sample], history: SampleHistory | None, noted: list[SchemaFinding]
    ) -> list[SchemaFinding]:
        """Return a finding for each way in which an index fails on the `stored` samples.

        history: what the file has for this field, or None if the past is unknown. It lists the faults that the indexes
            already had, and those count as accepted.
        noted: the findings so far. An accepted fault is reported again if these show that its field reads differently.
        """
        changed = {finding.path for finding in noted if finding.harm is Harm.MEANING}
        accepted = history.accepted if history else []
        findings: list[SchemaFinding] = []
        for index in self._indexes():
            places = indexed_places(index)
            has_new_field = not all(self._sampled.locate(self._old, place).types for place in places)
            # If the past is unknown, there is no list of accepted faults, and an unchanged class must not fail. So we
            # then try only an index on a new field, because that index is surely new.
            if history is not None or has_new_field:
                faults = self._index_faults(index, stored).items()
                findings += [finding for fault, finding in faults if fault not in accepted or finding.path in changed]
        return findings

    def _next_history(self, versions: list[Version], unsampled_paths: list[str]) -> SampleHistory:
        """The history for the file. The faults that the indexes have on its samples count as accepted from then on."""
        # `pack` merges versions and leaves out repeated variants. So we unpack its result, to try the indexes on the
        # samples that the next run will find in the file.
        samples = [sample for version in pack(versions) for sample in unpack(version)]
        accepted = [fault for index in self._indexes() for fault in self._index_faults(index, samples)]
        saved = pack([*map(self._redacted, version)] for version in versions)
        return SampleHistory(saved, unsampled_paths, sorted(self._varies), accepted)

    # --- their parts --------------------------------------------------------------------------------------------------

    def _indexes(self) -> list[IndexLayout]:
        return sorted(self._sampled.indexes, key=lambda index: index.names)

    def _index_faults(self, index: IndexLayout, samples: list[Sample]) -> dict[str, SchemaFinding]:
        return index_faults(index, self._codec, samples, self._new_path)

    def _redacted(self, sample: Sample) -> Sample:
        """Return a sample as the file may show it.

        A default that the class computes may be a secret, so the meaning gets a short *digest* in its place. The next
        review can still tell whether the value has changed, since `revealed` replaces a digest by a value that fits it.
        """
        return Sample(sample.row, self._redactor.redacted(sample.meaning, sample.row, given=sample.row))

    def _path(self, place: TreePlace) -> str:
        """Return the path of a place in an old sample."""
        return self._sampled.locate(self._old, place).path

    def _new_path(self, place: TreePlace) -> str:
        """Return the path of a place according to the new class."""
        return self._sampled.locate(self._new, place).path

    def _is_repeatable(self, sample: Sample) -> bool:
        """Whether a row that stands in for an unknown past will have the same meaning at the next run.

        That is so if each default that it reads is spelled out in the source (`is_literal`). A computed default may
        come out differently, and would then fail a class that has not changed.
        """
        # A field that the old shape lacks does not count, because the stored rows really do lack it.
        defaults = [
            leaf
            for place, leaf in leaves(sample.meaning)
            if self._lacks(sample.row, place) and self._sampled.locate(self._old, place).types
        ]
        return all(is_literal(default, self._codec.decode(to_json(sample.row), "")) for default in defaults)

    def _without_field_infos(self, version: Version) -> Iterator[Sample]:
        """Yield a version's samples without the traces of a bug in Quorate 0.11.0, which would fail an unchanged class.

        If a row lacked a dataclass's field `tags: list[str] = pydantic.Field(...)`, 0.11.0 read the `FieldInfo` object
        itself as the value. So a saved meaning may have that object's text, or a digest of the text. We put VARIES at
        those places, so that they are not compared.
        """
        texts = [meaning_of(info) for info in self._codec.pydantic_defaults or () if is_field_info(info)]
        for row, meaning in version:
            places = [place for place, leaf in leaves(meaning) if any(revealed(leaf, text) == text for text in texts)]
            # 0.11.0 also took a `Field(...)` without a default for an optional field, and made a variant that lacks it.
            # No release has written such a row. So we leave it out if the class refuses it but takes the first row.
            was_never_stored = places and refusal(self._codec, row) and not refusal(self._codec, version[0].row)
            if not was_never_stored:
                yield Sample(row, patched(meaning, dict.fromkeys(places, VARIES)))

    def _note_members(self, versions: list[Version]) -> None:
        """Collect the old names of the enums' members, so that `is_same` can tell a rename from a swap."""
        members: set[tuple[TreePlace, str]] = set()
        for _, meaning in (sample for version in versions for sample in version):
            members.update((place, name) for place, leaf in leaves(meaning) for name in member_names(leaf))
        for place, name in members:
            self._members[self._path(place)].add(name)

    def _meaning_of(self, value: Any) -> Any:
        """Return a value's meaning under its stored names, so that a rename with `stored_as=` changes nothing."""
        meaning, renamer = meaning_of(value), self._codec.renamer
        # The renamer tells the records of a union by their tags, and `without_name` turns "<CAT: 1>" into the stored 1.
        return renamer.tree_to_stored(meaning, without_name) if renamer else meaning

    def _read(self, row: Any, earlier: Any = ABSENT) -> Any:
        """Return what a row means to the new class, with VARIES for each value that the next run would not see again.

        earlier: the row's meaning in the file. A value that is still the same as there is a constant, even if it looks
        like a random UUID or the present time.

        Suppose that the row lacks a field with one of these defaults:

            default                    meaning   why
            "free"                     "free"    It is a constant.
            default_factory=uuid4      VARIES    Two readings differ.
            uuid4(), made at import    VARIES    It looks generated, and is not the value in `earlier`.
            os.getpid()                VARIES    The user has accepted `PATH:varies`. Until then, it is a constant.
        """
        value, again = (self._codec.decode(to_json(row), "") for _ in range(2))
        meaning = self._meaning_of(value)
        # A value surely varies if two readings differ.
        varying = [*diff(meaning, self._meaning_of(again))]
        # A default such as `datetime.now()` may be made only once at each start. So we also look at each value that the
        # class has filled in or changed. It varies if its path is in `_varies`, or if it is new and looks generated.
        for outer, computed in diff(row, meaning, splits_arrays=True).items():
            for place, leaf in leaves(computed, outer):
                is_declared = self._varies and self._new_path(place) in self._varies
                if is_declared or (leaf != get(earlier, place) and looks_generated(leaf, value)):
                    varying.append(place)
        return patched(meaning, dict.fromkeys(varying, VARIES))

    def _reread(self, sample: Sample) -> Iterator[_Reading]:
        """Read an old sample with the new class, and note the values that are refused or have changed.

        This yields one reading, or none if no part of the row is left to compare.
        """
        row, old_meaning = sample
        if refusal(self._codec, row):
            # We replace the refused values, so that the rest of the row can still be compared.
            row, refused = self._repaired(row)
            if any(map(self._is_inside_reported_field, refused)):
                return  # The new type of that field explains the refusal, and the user has heard of it.
            self._note_refusals(sample.row, refused)
            if () in refused:
                return  # The row is refused as a whole, so nothing is left to compare.
            # The replaced values are not those of the old row, so the comparison must skip them.
            old_meaning = patched(old_meaning, dict.fromkeys(refused, VARIES))
        if has_digests(old_meaning):
            # Take the default `os.environ["TOKEN"]`, of which the file has only a digest. If the token is the same as
            # then, `revealed` puts it in the digest's place, and we find no difference. If it has changed, the digest
            # stays, and the finding shows it beside the digest of the new token.
            old_meaning = revealed(old_meaning, self._meaning_of(self._codec.decode(to_json(row), "")))
        new_meaning = self._read(row, old_meaning)
        for place, old, new in self._differences(old_meaning, new_meaning, place=()):
            # Findings end up in the logs of CI, so they show no more than the file does.
            in_file = get(sample.meaning, place)
            shown_old = in_file if has_digests(in_file) else old
            shown_new = self._redactor.redacted(new, row, given=get(row, place))
            self._note_change(self._path(place), shown_old, shown_new, is_default=self._lacks(row, place))
        yield _Reading(Sample(row, old_meaning), Sample(row, new_meaning))

    def _is_inside_reported_field(self, place: TreePlace) -> bool:
        """Whether the comparison of the shapes has reported a field that contains this place."""
        path = self._path(place)
        return any(path.startswith(reported + ".") for reported in self._reported_paths)

    def _note_refusals(self, row: Any, refused: dict[TreePlace, str]) -> None:
        """Note the values of an old row that the class refuses. refused: the class's message for each such place."""
        for place, message in refused.items():
            path = self._path(place)
            if not self._is_reported(path):
                reason = self._reasons.setdefault(path, " ".join(message.split())[:120])
                advice = f"the class says {reason!r}, so first repair such rows with change_rows"
                self._examples[path, Harm.UNREADABLE, advice].append(f"{shown(get(row, place))} is refused")

    def _lacks(self, row: Any, place: TreePlace) -> bool:
        """Whether the row lacks the field that a place is in, so that the value there comes from a default.

        The first step of the place that the row lacks decides. For ("tags", "2"), a row without "tags" reads a default.
        But if a row has only two tags, a validator has added the third.
        """
        for size in range(1, len(place) + 1):
            if get(row, place[:size]) == ABSENT:
                # The missing step is a field if it lengthens the path, which an item of a list or a dict does not.
                return self._path(place[:size]) != self._path(place[: size - 1])
        return False

    def _note_change(self, path: str, old: Any, new: Any, *, is_default: bool) -> None:
        """Note a changed value with the advice that fits it. is_default: whether the row lacks the field."""
        change = f"{shown(old)} now reads as {shown(new)}"
        # A stored member that reads as another one is always noted. The comparison of the shapes cannot have reported
        # that, because a shape has no names of members. If both have the same stored value (`sort_key`), the enum's
        # names have moved. Otherwise the class converts the value.
        is_stored_member = member_names(old) and member_names(new) and not is_default
        if is_stored_member:
            advice = _KEEP_VALUES if sort_key(old) == sort_key(new) else _KEEP_READING
        elif self._is_reported(path) or (path in self._varies and VARIES in text_of(new)):
            return  # The user has heard of this field already, or its default is allowed to vary.
        elif is_default:
            change, advice = f"in a row that lacks it {change}", _KEEP_DEFAULT.format(path)
        else:
            advice = _KEEP_READING
        self._examples[path, Harm.MEANING, advice].append(change)

    def _is_reported(self, path: str) -> bool:
        """Whether the comparison of the shapes has reported this field, under this path or another.

        If `users.home` and `users.office` both hold an `Address`, that comparison reports a change of `zip` at only one
        of the two. So a path also counts if it ends in the same field of the same record. `Shape.holders` names the
        records that have a path's last field.
        """
        steps, holders = path.split("."), {*self._old.holders(path)}
        alike = (
            other
            for other in self._reported_paths
            if other.startswith(steps[0] + ".") and other.endswith("." + steps[-1])
        )
        return path in self._reported_paths or any(holders.intersection(self._old.holders(other)) for other in alike)

    @cached_property
    def _features_of_new_rows(self) -> list[set[object]]:
        return [*map(_features, self._new_rows)]

    def _repaired(self, row: Any) -> tuple[Any, dict[TreePlace, str]]:
        """Return the most similar row that the class can read, and the reason for each place that it refuses.

        Say that a new validator refuses the age in {"age": -1, "name": "Ann"}. We then return {"age": 7, "name": "Ann"}
        with a reason for ("age",). So the name is still compared, which matters for the real rows with a valid age. If
        the class has no sample of its own to begin with, the place () is refused, which stands for the whole row.
        """
        own = _features(row)
        # The most similar sample lacks the fewest features of the row, and among those it is the smallest.
        distances = [(len(own - other), len(other)) for other in self._features_of_new_rows]
        # We begin with the most similar new sample, and put the old row's values into it one at a time.
        repaired = self._new_rows[distances.index(min(distances))] if distances else ABSENT
        left = diff(repaired, row, splits_arrays=True)  # These are the old values that are not in place yet.
        refused: dict[TreePlace, str] = {}
        # A value may be refused only until another one is in place, as when an end must be after its start. So we try
        # the refused values again until a pass gets none of them in.
        while True:
            for place, value in left.items():
                changed = put(repaired, place, value)
                if why := refusal(self._codec, changed):
                    refused[place] = why.reasons[0]
                else:
                    repaired = changed
            if len(refused) == len(left):
                return repaired, refused
            left, refused = {place: left[place] for place in refused}, {}

    def _differences(self, old: Any, new: Any, place: TreePlace) -> Iterator[tuple[TreePlace, Any, Any]]:
        """Each place where two meanings differ, with both values. A field that was added or removed does not count."""
        if old == VARIES or not diff(old, new):
            return
        path, types = self._sampled.locate(self._old, place)
        before, after = children(old), children(new)
        # This is a single value, or a collection that has become something else.
        if not isinstance(old, dict | list) or type(old) is not type(new):
            if not is_same(old, new, self._members[path]):
                yield place, old, new
        elif any(kind.kind == "record" for kind in types):  # A record is compared in each of its old fields.
            for step in sorted(before):
                inner_path, new_types = self._sampled.locate(self._new, (*place, step))
                # A field that the new meaning lacks counts only if the new class still declares it, and has not listed
                # it in `dropped=`.
                if step in after or (new_types and inner_path not in self._new.dropped):
                    yield from self._differences(before[step], after.get(step, ABSENT), (*place, step))
        elif len(before) != len(after):  # A list or a dict has gained or lost items.
            yield place, old, new
        else:
            # This is a list or a dict. A dict's keys may be members that were renamed, so we cannot look them up. We
            # pair them in the order of their stored values, which a rename does not change.
            for key, other in zip(sorted(before, key=sort_key), sorted(after, key=sort_key), strict=True):
                are_members = member_names(key) and member_names(other)
                if not (is_same(key, other, old_names=()) if are_members else sort_key(key) == sort_key(other)):
                    yield place, key, other
                yield from self._differences(before[key], after[other], (*place, key))


def _features(row: Any) -> set[object]:
    """The places of a row, alone and with their values.  Similar rows share many."""
    return {trait for place, leaf in leaves(row) for trait in (place, (place, repr(leaf)))}
