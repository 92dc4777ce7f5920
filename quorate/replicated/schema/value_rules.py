"""The rules that a stored value must read as before, although its type, its enum or the form of its bytes has changed.

Each `..._risks` function is one rule, and its docstring begins with a change that it refuses. The text of a finding's
`change` is hashed into the id that users have in `accept=`, so it must never be reworded.
"""

from collections.abc import Iterator
from dataclasses import is_dataclass
from functools import partial

from quorate.replicated.schema.diff import compare
from quorate.replicated.schema.field_pairs import declares
from quorate.replicated.schema.findings import MIGRATE, Harm, SchemaFinding
from quorate.replicated.schema.new_release import NewRelease
from quorate.replicated.schema.read_check import newly_required
from quorate.replicated.schema.risks import SchemaRisk
from quorate.replicated.schema.row_predicates import RowPredicate, any_row


def type_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`email: str | None` becomes `email: str`, and a row has None."""
    findings = compare(release.last.shape, release.shape)
    findings += _required_by_pydantic(release)
    # An undone release has left rows too. What the last release could not read of those is no fault of this class.
    for undone in release.undone:
        known = compare(undone.shape, release.last.shape)
        findings += [finding for finding in compare(undone.shape, release.shape) if finding not in known]
    # Of another program's fields, only those count that are new to this program.
    for other in release.other_programs:
        of_other = compare(other.shape, release.shape)
        findings += [finding for finding in of_other if not declares(release.last.shape, finding.path)]
    for finding in findings:
        field = finding.path.partition(".")[0]
        # A finding that only breaks a rollback is left to `check_shape`, and a removed field to field_rules.py. But if
        # the record forbids unknown fields, a removal has the harm UNREADABLE, and so it counts in any program.
        if finding.harm is Harm.ROLLBACK or (finding.is_removal and finding.harm is Harm.HIDES):
            continue
        yield SchemaRisk(finding, field, _predicate_for(release, finding))


def _required_by_pydantic(release: NewRelease) -> Iterator[SchemaFinding]:
    """A dataclass gains `size: int = pydantic.Field(gt=0)`. Its shape, a stored format, takes that for a default."""
    declared, last = release.declared, release.last.facts
    for old, new in release.field_pairs:
        if new.type and is_dataclass(declared.records.get(new.record)) and new.name not in declared.defaults:
            may_lack = not old.type or old.name in last.defaults or old.name in last.factories
            if may_lack and new.key not in release.shape.records[new.record].required:
                yield newly_required(new.path)


def _predicate_for(release: NewRelease, finding: SchemaFinding) -> RowPredicate:
    """Choose the predicate that finds the rows which a changed type harms.

    Decoding a row would not reveal a change that `is_silent`.
    """
    if finding.harm is Harm.HIDES and not finding.is_silent:
        return any_row  # The table's keys have changed, for example, so no row would be found.
    predicates = release.predicates(finding.path)
    if finding.harm is Harm.HIDES:
        return predicates.has_content  # A list has become a set.
    if finding.is_silent:
        return predicates.has_text  # Bytes have become text, or the reverse.
    return predicates.misfits_type


def member_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`Enum("Role", "USER GUEST")` becomes `Enum("Role", "USER ADMIN GUEST")`, and a row has the 2 of GUEST.

    A member may get a new name, but not that of another member, nor may its name go to another value. The value of
    a member that was rolled back must not be given out again, because rows of the undone release may still have it.
    """
    last_members = {
        new.path: release.last.facts.members.get(old.name, ()) for old, new in release.common_fields(release.last)
    }
    for version in release.last, *release.undone:
        for old, new in release.common_fields(version):
            before, after = {*version.facts.members.get(old.name, ())}, {*release.own.facts.members.get(new.name, ())}
            values_in_use = {value for _, value in last_members.get(new.path, ())}
            moved = _moved_members(before, after, values_in_use, is_last=version is release.last)
            if moved:
                advice = "give each member its old value, and a new member a value that none has had"
                # A row confirms this if it has one of the moved values.
                test = partial(release.predicates(new.path).has_member, moved, {value for _, value in before})
                old_name, new_name = next(iter(moved.values()))
                change = f"a stored {old_name} would be read as {new_name}"
                yield SchemaRisk(SchemaFinding(new.path, Harm.MEANING, change, advice), new.field, test)


def _moved_members(
    before: set[tuple[str, str]], after: set[tuple[str, str]], values_in_use: set[str], *, is_last: bool
) -> dict[str, tuple[str, str]]:
    """The stored values that would be read as another member, each with its old and its new name.

        before              after                        the stored 2
        USER=1, GUEST=2     USER=1, VISITOR=2            is fine, because only its name is new
        USER=1, GUEST=2     USER=1, ADMIN=2, GUEST=3     has moved, because GUEST is now another value
        USER=1, GUEST=2     GUEST=1, USER=2              has moved

    The first line is refused too if `before` was rolled back to a release without the value 2, because then nobody has
    renamed GUEST. VISITOR only happens to get the same number.

    before, after: the name of each member, with its value as JSON. is_last: whether `before` is of the last release,
    and not of an undone one. values_in_use: the values of the last release.
    """
    names_in_both = {name for name, _ in before} & {name for name, _ in after}
    moved: dict[str, tuple[str, str]] = {}
    for name, value in sorted(before - after):
        for new_name, new_value in sorted(after - before):
            if value != new_value:
                continue
            has_name_moved = is_last and (name in names_in_both or new_name in names_in_both)
            if has_name_moved or value not in values_in_use:
                moved.setdefault(value, (name, new_name))
    return moved


def bytes_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """A dataclass with `salt: bytes` becomes a Pydantic model, or a model begins to store its bytes as base64."""
    if release.is_last_of_old_quorate:
        return
    then, now = release.last.details, release.own.details
    for old, new in release.common_fields(release.last):
        has_bytes = "bytes" in str(old.type) and "bytes" in str(new.type)
        if has_bytes and (old.name in release.last.text_bytes) != (new.name in release.own.text_bytes):
            change = "msgspec stores bytes as base64, and Pydantic as text"
        elif has_bytes and then and now and then.encodings(old.name) != now.encodings(new.name):
            change = "Pydantic would decode its bytes in another way"
        else:
            continue
        finding = SchemaFinding(new.path, Harm.MEANING, change, MIGRATE, is_silent=True)
        yield SchemaRisk(finding, new.field, release.predicates(new.path).has_text)
