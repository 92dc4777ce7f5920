"""Reads the samples of earlier versions with the new class, and says what differs.

A *sample* is a row that some version of the class has written, together with its *meaning*, which is the JSON of the
values that the class reads from it, with all defaults filled in. If the meaning changes, so would that of real rows.

Take a record that began with the field `name`. Its second version added `plan: str = "free"`, and the new class changes
that default to "paid". The sample of the first version goes through the stages of `SampleReview.run` like this:

1. The file has the row {"name": "Ann"}, with the meaning {"name": "Ann", "plan": "free"}.
2. `_write_samples` has the new class write a sample of its own, with the stand-in text "Ann" in every `str` field.
3. `_reread_versions` reads the old row with the new class. The row now means {"name": "Ann", "plan": "paid"}, so this
   stage notes the difference (meaning_diff.py). If the class refused the row, repair.py would find the value to blame.
4. sample_findings.py turns the note into a *finding*: in a row that lacks `plan`, "free" now reads as "paid".
5. `_index_findings` tries each index on the old row. An index on `plan` may miss it, because no plan is stored.
6. The next history has the old row with its new meaning, and then the new sample. `check_shape` saves that history
   only if the user accepts the findings.

A value that differs at each reading, like a random UUID, is not compared. `_read` puts the marker VARIES in its place.
A *place* is a position in a row, such as ("homes", "0", "city"), and a *path* names its field: "users.homes.city".
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.pydantic_defaults import is_field_info
from quorate.replicated.encoding.shapes import Shape
from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.findings import Harm, SchemaFinding
from quorate.replicated.schema.samples.candidates import Candidates
from quorate.replicated.schema.samples.history import Sample, SampleHistory, Version, pack, unpack
from quorate.replicated.schema.samples.index_faults import index_faults, indexed_places
from quorate.replicated.schema.samples.meaning_diff import MeaningDiff
from quorate.replicated.schema.samples.meanings import VARIES, is_literal, looks_generated, meaning_of, without_name
from quorate.replicated.schema.samples.redaction import Redactor, has_digests, revealed
from quorate.replicated.schema.samples.repair import RowRepairer
from quorate.replicated.schema.samples.row_search import refusal
from quorate.replicated.schema.samples.sample_findings import SampleFindings
from quorate.replicated.schema.samples.sampled_field import SampledField
from quorate.replicated.schema.samples.trees import ABSENT, TreePlace, diff, get, leaves, patched, text_of
from quorate.replicated.schema.samples.writer import SampleWriter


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
        self._noted = SampleFindings(sampled, old, reported)
        self._varies: set[str] = set()
        """The paths whose defaults may differ at each start."""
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
        old_versions = self._reread_versions(past, new_samples)
        findings = self._noted.findings()

        # Without a known past, the new samples stand in for the rows that may be stored.
        stored = [reading.before for version in old_versions for reading in version] if is_past_known else new_samples
        findings += self._index_findings(stored, history, findings)

        versions = [[reading.now for reading in version] for version in old_versions] + [new_samples]
        return findings, self._next_history(versions, unsampled_paths)

    # --- the stages ---------------------------------------------------------------------------------------------------

    def _write_samples(self, past: SampleHistory, *, is_past_known: bool) -> tuple[Version, list[str]]:
        """The samples of the new class, and the paths for which it could write none."""
        sampled = self._sampled
        writer = SampleWriter(self._codec, self._redactor, omits_defaults=not is_past_known)
        # `usual` is a typical row for the field's type, and each edit puts one edge case into it. The writer keeps the
        # rows that the class takes. If the class refuses `usual`, values from earlier samples may help.
        usual, edits = Candidates(self._new).of(self._new.fields[sampled.field].of[sampled.part])
        written = writer.write(usual, edits, [version.row for version in past.versions])
        # At a withheld place, the class takes nothing but its computed default, so the sample leaves the place empty.
        # Real rows do have a value there, so a change of that default does not harm them.
        self._varies |= {self._new_path(place) for place in written.withheld}
        distinct = {text_of(row): row for row in written.rows}.values()
        readable = [row for row in distinct if not refusal(self._codec, row)]
        samples = [Sample(row, self._read(row)) for row in readable]
        if not is_past_known:
            # The first sample always stays, because it is the whole row of which the others are saved as patches.
            samples[1:] = filter(self._is_repeatable, samples[1:])
        unsampled_paths = sorted({self._new_path(place) for place in written.unsampled})
        return samples, unsampled_paths

    def _reread_versions(self, past: SampleHistory, new_samples: Version) -> list[list[_Reading]]:
        """Read the samples of each earlier version with the new class, and note what is refused or reads otherwise."""
        versions = [[*self._without_field_infos(unpack(version))] for version in past.versions]
        meaning_diff = MeaningDiff(self._sampled, self._old, self._new, versions)
        repairer = RowRepairer(self._codec, [sample.row for sample in new_samples])
        return [
            [reading for sample in version for reading in self._reread(sample, repairer, meaning_diff)]
            for version in versions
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

    def _reread(self, sample: Sample, repairer: RowRepairer, meaning_diff: MeaningDiff) -> Iterator[_Reading]:
        """Read an old sample with the new class, and note the values that are refused or have changed.

        This yields one reading, or none if no part of the row is left to compare.
        """
        row, old_meaning = sample
        if refusal(self._codec, row):
            # We replace the refused values, so that the rest of the row can still be compared.
            row, refused = repairer.repair(row)
            if any(map(self._noted.is_inside_reported_field, refused)):
                return  # The new type of that field explains the refusal, and the user has heard of it.
            self._noted.note_refusals(sample.row, refused)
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
        for place, old, new in meaning_diff.differences(old_meaning, new_meaning, place=()):
            # Findings end up in the logs of CI, so they show no more than the file does.
            in_file = get(sample.meaning, place)
            shown_old = in_file if has_digests(in_file) else old
            shown_new = self._redactor.redacted(new, row, given=get(row, place))
            path = self._path(place)
            self._noted.note_change(
                path, shown_old, shown_new, is_default=self._lacks(row, place), may_vary=path in self._varies
            )
        yield _Reading(Sample(row, old_meaning), Sample(row, new_meaning))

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
