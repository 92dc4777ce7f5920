"""The rules for fields that come and go: one that is gone, and one that returns after its removal.

A removed field's values stay in the rows, under its name. So after `User(name, phone)`:

- `User(name, mobile)` would hide all numbers if that is meant as a rename (`gone_field_risks`).
- Once `User(name)` is accepted, a later `User(name, phone)` would read the old numbers (`returning_field_risks`).

The text of a finding's `change` is hashed into the id that users have in `accept=`, so it must never be reworded.
"""

from collections.abc import Iterator

from quorate.replicated.encoding.shapes import RecordShape
from quorate.replicated.schema.diff import compare
from quorate.replicated.schema.field_pairs import ShapeField, declares
from quorate.replicated.schema.findings import IF_REMOVED, Harm, SchemaFinding
from quorate.replicated.schema.new_release import NewRelease
from quorate.replicated.schema.read_check import likely_new_name
from quorate.replicated.schema.risks import SchemaRisk
from quorate.replicated.schema.row_predicates import any_row


def gone_field_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`User(name, phone)` becomes `User(name, mobile)` or `User(name)`.

    That may be a rename, a removal, or a second service that does not need the field. We cannot know, so the user has
    to say it. These risks need no row to confirm them, because the last release is still running, and can write such a
    row after we have looked.
    """
    all_added, replaced = release.added_fields(), set[str]()
    for old, new in release.field_pairs:
        # Only a new field in the same table can replace it. `table` is `field`, but "" for the class's own fields.
        added = [side for side in all_added if side.table == new.table]
        if not new.type and added and not _is_dropped(release, new):
            new_name = likely_new_name(old.key, RecordShape(old.siblings), RecordShape(new.siblings))
            if not _only_lags_behind(release, new, new_name, added):
                replaced.add(new.path)
                yield SchemaRisk(_replacement(release, new, new_name, added), new.field, is_certain=True)
    if release.last.program != release.own.program:
        return  # Another program may declare only a part of the class, and removes nothing by that.
    for finding in compare(release.last.shape, release.shape):
        if finding.is_removal and finding.path not in replaced:
            advice = f"{_if_second_service(release, finding.path)}; {finding.advice}"
            if finding.harm is Harm.HIDES:
                advice += f'; once no release with the field can run, you may add dropped=["{finding.path}"] instead'
            yield SchemaRisk(finding._replace(advice=advice), finding.path.partition(".")[0], is_certain=True)


def _only_lags_behind(release: NewRelease, gone: ShapeField, new_name: str | None, added: list[ShapeField]) -> bool:
    """Whether this is another program, whose "new" fields are only those that the application has removed.

    A report that never writes has no entry, so each of its restarts gets here. But a renamed class may also give a
    removed field's name to another field, which we suspect if there is a similar one for each that is gone.
    """
    if release.is_same_class or not all(release.has_had(side.path) for side in added):
        return False
    gone_count = sum(not side.type and side.table == gone.table for _, side in release.field_pairs)
    return not new_name or len(added) < gone_count


def _if_second_service(release: NewRelease, path: str) -> str:
    """The first advice for a field that a program no longer has. Only the user knows if another program still runs."""
    users = ", ".join(sorted({entry.by for entry in release.other_programs if declares(entry.shape, path)}))
    if not users:
        return "if this is a second service, give its class another name in Python"
    return (
        f"if the class {users} still uses this field, give this class a new name in Python, because after a removal "
        "each record that it replaces would lose the field"
    )


def _is_dropped(release: NewRelease, side: ShapeField) -> bool:
    if side.record:
        return (side.record, side.key) in release.shape.dropped_in(side.field)
    return side.key in release.shape.dropped


def _replacement(release: NewRelease, gone: ShapeField, new_name: str | None, added: list[ShapeField]) -> SchemaFinding:
    """Make the finding for a field that is gone while others are new. new_name: its likely new name, if any."""

    def change(sides: list[ShapeField]) -> str:
        # The text names the new fields of the same record, or else all new fields by their paths.
        names = [side.key for side in sides if side.record == gone.record] or [side.path for side in sides]
        return f"the field is gone, and {', '.join(sorted(names))} is new"

    advice = f"{IF_REMOVED}; otherwise keep its name in the store with stored_as="
    if new_name:
        new_path = gone.path.removesuffix(gone.key) + new_name
        advice = f'if you renamed it, add stored_as={{"{new_path}": "{gone.key}"}}; {IF_REMOVED}'
    if release.last.program == release.own.program:
        advice = f"{_if_second_service(release, gone.path)}; {advice}"
    # 0.11.0 named only the fields that had never existed, and the id that it made from that text must still work.
    never_seen = [side for side in added if not release.has_had(side.path)]
    return SchemaFinding(gone.path, Harm.HIDES, change(added), advice, former_change=change(never_seen))


def returning_field_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`price` was migrated to `price_new` and removed, and now `price_new` is to be called `price`.

    The rows would read their old `price` again. A class whose name in Python is new to the registry is left alone,
    because it may be another program that simply has not followed the removal yet.
    """
    if not release.is_same_class:
        return
    for side in (side for side in release.added_fields() if release.has_had(side.path)):
        advice = f'unless you renamed another field to it, add stored_as={{"{side.path}": "{side.key}_2"}}'
        if side.key.isdecimal():
            advice = (
                "put a field such as `unused: Any = None` at this position of the array, accept this for it, and add "
                "the new one after it"
            )
        finding = SchemaFinding(side.path, Harm.MEANING, "a removed field has left values here", advice)
        # For a field of the class itself, anything that is still stored under that name confirms the risk.
        yield SchemaRisk(finding, side.field, release.predicates(side.path).has_field if side.record else any_row)
