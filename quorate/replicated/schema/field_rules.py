"""The rules for fields that come and go: one that seems to replace another, and one that returns after its removal.

A removed field's values stay in the rows, under its name. So after `User(name, phone)`:

- `User(name, mobile)` would hide all numbers if that is meant as a rename (`replaced_field_risks`).
- `User(name)` passes, but a later `User(name, phone)` would read the old numbers again (`returning_field_risks`).

`release.last` is the release that the class is compared with. `old` and `new` are one field as that release and the
class see it, and the `type` is None on the side that lacks it. Its `path`, such as "users.phone", begins with the
class's `field`, "users", and ends with the `key` "phone" in a `record`, which is "" for a field of the class itself.

The text of a finding's `change` is hashed into the id that users have in `accept=`, so it must never be reworded.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from quorate.replicated.encoding.shapes import RecordShape
from quorate.replicated.schema.findings import IF_REMOVED, Harm, SchemaFinding
from quorate.replicated.schema.new_release import NewRelease
from quorate.replicated.schema.places import Place, declares
from quorate.replicated.schema.read_check import likely_new_name
from quorate.replicated.schema.risks import SchemaRisk
from quorate.replicated.schema.row_predicates import any_row


def replaced_field_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`User(name, phone)` becomes `User(name, mobile)`.

    If that is a rename, the numbers would vanish. We cannot know, so the user has to say it with `stored_as=`,
    `dropped=` or `accept=`. A field that is only removed passes. This risk needs no row to confirm it, because the
    last release is still running, and can write such a row after we have looked.
    """
    all_added = release.added_fields()
    gone = [(old, new) for old, new in release.places if not new.type]
    for old, new in gone:
        # Only a new field in the same table can replace it. `table` is `field`, but "" for the class's own fields.
        added = [place for place in all_added if place.table == new.table]
        if not added or _is_dropped(release, new):
            continue
        new_name = likely_new_name(old.key, RecordShape(old.siblings), RecordShape(new.siblings))
        # A class with another name in Python may be another program, which simply has other fields. For such a
        # class, we suspect a rename only if some new field is similar, and there are enough new fields for all that
        # are gone.
        gone_count = sum(other.table == new.table for _, other in gone)
        looks_renamed = new_name and len(added) >= gone_count
        if release.is_same_class or looks_renamed:
            yield SchemaRisk(_replacement(release, new, new_name, added), new.field, is_certain=True)


def _is_dropped(release: NewRelease, place: Place) -> bool:
    if place.record:
        return (place.record, place.key) in release.shape.dropped_in(place.field)
    return place.key in release.shape.dropped


def _replacement(release: NewRelease, gone: Place, new_name: str | None, added: list[Place]) -> SchemaFinding:
    """Make the finding for a field that is gone while others are new. new_name: its likely new name, if any."""

    def change(places: list[Place]) -> str:
        # The text names the new fields of the same record, or else all new fields by their paths.
        names = [place.key for place in places if place.record == gone.record] or [place.path for place in places]
        return f"the field is gone, and {', '.join(sorted(names))} is new"

    advice = f"{IF_REMOVED}; otherwise keep its name in the store with stored_as="
    if new_name:
        new_path = gone.path.removesuffix(gone.key) + new_name
        advice = f'if you renamed it, add stored_as={{"{new_path}": "{gone.key}"}}; {IF_REMOVED}'
    # 0.11.0 named only the fields that had never existed, and the id that it made from that text must still work.
    never_seen = [place for place in added if not _has_existed(release, place)]
    return SchemaFinding(gone.path, Harm.HIDES, change(added), advice, former_change=change(never_seen))


def returning_field_risks(release: NewRelease) -> Iterator[SchemaRisk]:
    """`price` was migrated to `price_new` and removed, and now `price_new` is to be called `price`.

    The rows would read their old `price` again. A class whose name in Python is new to the registry is left alone,
    because it may be another program that simply has not followed the removal yet.
    """
    if not release.is_same_class:
        return
    for place in filter(partial(_has_existed, release), release.added_fields()):
        advice = f'unless you renamed another field to it, add stored_as={{"{place.path}": "{place.key}_2"}}'
        if place.key.isdecimal():
            advice = "leave an unused field at this position of the array, and add the new one after it"
        finding = SchemaFinding(place.path, Harm.MEANING, "a removed field has left values here", advice)
        # For a field of the class itself, anything that is still stored under that name confirms the risk.
        yield SchemaRisk(finding, place.field, release.predicates(place.path).has_field if place.record else any_row)


def _has_existed(release: NewRelease, place: Place) -> bool:
    """Whether any release has had a field at this path, so that rows may still hold its values."""
    return any(
        declares(entry.shape, place.path) or place.path in (*entry.removed, *entry.shape.dropped)
        for entry in release.registry.entries
    )
