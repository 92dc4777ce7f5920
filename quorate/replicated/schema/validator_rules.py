"""The rules for a class that reads a row as something else than what is stored, as a validator can make it do.

Say that `User` gains a `__post_init__` that lowers the case of `email`, and that a row has "Ann@example.org". The types
are the same, but two things can go wrong:

- `validator_risks`: the row now reads as "ann@example.org". Another row might not be readable at all.
- `index_risks`: the servers index the stored JSON, so a lookup of "ann@example.org" misses the row.

We cannot tell from its code what a validator does. So each rule only suspects a whole table, and yields a risk with a
predicate that tries the class on the stored rows. The text of a finding's `change` is hashed into the id that users
have in `accept=`, so it must never be reworded.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.stored_forms import is_converted
from quorate.replicated.schema.default_values import COMPUTED, has_digests
from quorate.replicated.schema.field_pairs import ShapeField
from quorate.replicated.schema.findings import Harm, SchemaFinding, repair_advice
from quorate.replicated.schema.new_release import NewRelease
from quorate.replicated.schema.pydantic_options import aliases_of
from quorate.replicated.schema.registry import parts_of
from quorate.replicated.schema.risks import SchemaRisk
from quorate.replicated.schema.row_predicates import RowPredicate
from quorate.replicated.schema.validators import HOOKS, OR_PYTHON, validators_of

_EFFECTS: Final = {
    Harm.UNREADABLE: "and refuse a stored value",
    Harm.MEANING: "and read a stored value as another one",
}


def validator_risks(release: NewRelease, of_types: list[SchemaRisk]) -> Iterator[SchemaRisk]:
    """A record gains a `__post_init__` that refuses an empty name, or lowers its case.

    These are two risks: a row may fail, or be read as another value. of_types: the risks from `type_risks`.
    """
    for field in filter(partial(_has_new_validators, release), release.shape.fields):
        names = ", ".join(sorted({validator.name for validator in release.declared.validators[field]})) or "none"
        tests, advice = release.predicates(field), repair_advice(release.shape.fields[field].kind)
        change = f"its validators ({names}) have changed{OR_PYTHON}"
        shown = f"its validators ({names}) or its options have changed{OR_PYTHON}"
        failure, conversion = (
            SchemaFinding(field, harm, f"{change}, {effect}", advice, is_of_table=True, shown_as=f"{shown}, {effect}")
            for harm, effect in _EFFECTS.items()
        )
        # A row that fails because of a changed type must not be blamed on the validators.
        other_causes = [risk.is_shown_by for risk in of_types if risk.field == field and risk.is_shown_by]
        yield SchemaRisk(failure, field, partial(tests.fails, other_causes))
        defaults = _unchanged_defaults(release, field)
        fields_in = partial(tests.converted_fields, defaults)
        yield SchemaRisk(conversion, field, partial(tests.is_converted, defaults), fields_in=fields_in)


def _has_new_validators(release: NewRelease, field: str) -> bool:
    """Whether the code or the options by which a field's rows are read have changed since the last release.

    We cannot tell for another program, which may well have validators of its own, or for a release up to 0.11.0,
    which has not noted them.
    """
    if not release.is_same_class or release.is_last_of_old_quorate or field not in release.last.shape.fields:
        return False
    old_records, new_records = release.last.shape.records, release.shape.records
    forbids_more = any(
        new_records[new.record].forbids_unknown > old_records[old.record].forbids_unknown
        for old, new in release.field_pairs
        if new.table == field
    )
    is_same = release.own.has_same_code(field, release.last, field)
    return not is_same or forbids_more or field in release.own.fields_with_other_options(release.last)


def _unchanged_defaults(release: NewRelease, field: str) -> list[tuple[ShapeField, Any]]:
    """Return the defaults in a field's records that are the same as in the last release.

    If a row that lacks such a field reads another value there, a validator has changed it. A field that was filled in
    before is left to `filled_field_risks`. We also leave out each default that we cannot compare with a row's value:
    one that varies, one that is recorded only as a digest, and one that Pydantic writes in another form.
    """
    found = []
    for old, new in release.common_fields(release.last):
        default = release.declared.defaults.known.get(new.name, COMPUTED)
        is_unchanged = default == release.last.facts.defaults.get(old.name, COMPUTED)
        is_comparable = COMPUTED not in str(default) and not has_digests(default)
        if new.table == field and is_unchanged and is_comparable and release.has_edited_filler(old, new) is None:
            found.append((new, default))
    return [(side, default) for side, default in found if not _has_stored_form(release, side)]


def _has_stored_form(release: NewRelease, side: ShapeField) -> bool:
    """Whether Pydantic writes a field in another form than that in which its default is recorded."""
    record = release.declared.records[side.record]
    is_serialized = hasattr(record, "model_dump") and is_converted(record, side.key)
    return is_serialized or side.name in release.own.text_bytes


def ignored_conversion_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """A new field is meant to get its value from an alias, or from a validator of a Pydantic dataclass.

    Neither has any effect when a row is read, so a row that lacks the field would read its default.
    """
    declared = release.declared
    for old, new in release.field_pairs:
        if not (release.is_same_class and new.type and new.name in declared.attributes):
            continue
        (cls, attribute), lacks = declared.attributes[new.name], release.predicates(new.path).lacks_field
        outer = new.path.removesuffix(new.key)
        for alias in aliases_of(cls, attribute):
            if alias not in new.siblings and (
                alias in old.siblings or (not old.type and release.has_had(outer + alias))
            ):
                advice = (
                    f'add stored_as={{"{new.path}": "{alias}"}}, or convert it with a validator of a Pydantic model'
                )
                finding = SchemaFinding(new.path, Harm.HIDES, f"Quorate does not read its alias {alias}", advice)
                has_alias = release.predicates(outer + alias).has_field
                yield SchemaRisk(finding, new.field, partial(_both, lacks, has_alias))
        if hasattr(cls, "__pydantic_fields__") and not release.own.is_read_by_pydantic(new.record):
            unrun = {one.name for one in validators_of(cls) if not one.attribute} - {*HOOKS}
            is_edited = not old.type or (release.last.details and old.name not in release.last.details.fillers)
            if is_edited and any(one.name in unrun for one in declared.fillers.get(new.name, ())):
                change = "the validators of a Pydantic dataclass do not run on stored rows, so none would fill it in"
                advice = "make the record a Pydantic model, or keep a renamed field's name with stored_as="
                yield SchemaRisk(SchemaFinding(new.path, Harm.MEANING, change, advice), new.field, lacks)


def _both(one: RowPredicate, other: RowPredicate, key: str | None, raw: bytes) -> bool:
    return one(key, raw) and other(key, raw)


def index_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """The servers have indexed "Ann@example.org", and the class reads and seeks "ann@example.org"."""
    if not release.is_same_class:
        return
    for table, codec in release.declared.codecs.items():
        if any(_may_miss_rows(release, table, layout) for layout in codec.indexes):
            change = "an indexed field is read with another value than it is stored with"
            advice = (
                "first store the values as this class reads them, with change_rows. If the field or its index is "
                "new, ship it without the index for that"
            )
            finding = SchemaFinding(table, Harm.INDEX, change, advice, is_of_table=True)
            yield SchemaRisk(finding, table, release.predicates(table).is_missed)


def _may_miss_rows(release: NewRelease, table: str, layout: IndexLayout) -> bool:
    """Whether the table must be read to see if this index has its rows under the values that the class reads.

    The servers index the stored JSON, so the index misses a row that the class reads with another value.
    """
    if not layout.may_miss:  # The record has no code that could cause that.
        return False
    row_type = release.shape.fields[table].of[-1]
    records = [*row_type.record_names()]
    # A validator may depend on anything that was edited, so it counts even if the fields are the same.
    if _validates_indexed_field(release, records, layout):
        return True
    return not release.has_same_fields and _has_new_indexed_values(release, table, records, layout)


def _validates_indexed_field(release: NewRelease, records: list[str], layout: IndexLayout) -> bool:
    """Whether a validator gets an indexed field, or a whole record, in which case its `attribute` is ""."""
    validators = (found for record in records for found in validators_of(release.declared.records[record]))
    return any(validator.attribute in ("", *layout.names) for validator in validators)


def _has_new_indexed_values(release: NewRelease, table: str, records: list[str], layout: IndexLayout) -> bool:
    """Whether an indexed field has a new type, or a new index has a field with a default factory.

    The servers convert no value to a new type, and they know no default that a factory makes.
    """
    keys = {str(part.name) for part in layout.definition.parts}
    is_new_index = not release.last.has_index(table, parts_of(layout.definition))
    for old, new in release.field_pairs:
        if new.record in records and new.key in keys:
            has_new_type = old.type is not None and old.type != new.type
            if has_new_type or (is_new_index and new.name in release.declared.defaults.factories):
                return True
    return False
