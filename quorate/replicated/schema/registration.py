"""Finds a class's entry in the registry, and adds or updates that entry.

A release is known by the state of the program's source files. Releases with the same fields and defaults share an
entry. An entry's `codes` are the digests of their files, and the entry with the highest `turn` is the one that has last
begun to serve. Here is what five starts do to the list:

    start                        entries                     why
    the first release            A (turn 1)                  It gets a new entry.
    a restart                    A (turn 1)                  `served_as` finds its digest in A.
    only a method is edited      A (turn 1)                  `same_release` finds A, which gains its digest.
    a field is added             A (turn 1), B (turn 2)      It gets a new entry.
    a rollback to the first      A (turn 3), B (turn 2)      `served_as` finds A, which gets the next `turn`.
    or a revert in edited files  A (turn 3), B (turn 2)      `same_release` finds A, so this is a rollback too.

`_entry_in` makes that choice, `added_to` applies it to the list's JSON, and `register` writes the result to the store.
An entry also lists the fields that have been removed so far, which `note_removed_fields` passes on to the codecs.

`declared` is always the class of this process. An entry of Quorate 0.11.0 or earlier has recorded less, and the code
recognises it by its `reads`, which is None.
"""

from contextlib import suppress
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from quorate.client import Client
from quorate.errors import Conflict
from quorate.internals import plain_store
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.default_values import COMPUTED
from quorate.replicated.schema.field_pairs import declares, removed_paths
from quorate.replicated.schema.registry import Registry, SchemaVersion

_SOURCE_DIGESTS_MAX: Final = 100
"""An entry remembers the source files of so many releases."""


class _EntryUpdate(NamedTuple):
    """The class's entry as the registry should have it, and the stored entry that it replaces, if any."""

    entry: SchemaVersion
    replaced: SchemaVersion | None


def served_as(declared: ClassSchema, registry: Registry) -> SchemaVersion | None:
    """Return the class's entry if this very release has served before, so that this is a restart or a rollback."""
    similar = [entry for entry in reversed(registry.in_serving_order) if entry.looks_like(declared.entry)]
    for entry in similar:
        if declared.files.digest in entry.codes:
            return entry
    # Quorate 0.11.0 and earlier have recorded no digest of the files, so we take equal defaults for the same
    # release.
    return next((entry for entry in similar if not entry.reads and _has_defaults_of(declared, entry)), None)


def same_release(declared: ClassSchema, registry: Registry) -> SchemaVersion | None:
    """Return the last release's entry if the class has its fields and defaults, or the one before it for a revert.

    Only the very next release can be a revert. After that, rows depend on the change like on any other.
    """
    releases = registry.releases_of(declared.entry)[:2]
    if releases and len(releases[0].codes) > 1:
        del releases[1:]
    return next((one for one in releases if one.looks_like(declared.entry) and _has_defaults_of(declared, one)), None)


def _has_defaults_of(declared: ClassSchema, entry: SchemaVersion) -> bool:
    """Whether each default that an entry has recorded is still the same. One that varies (COMPUTED) is skipped."""
    recorded = entry.facts
    # An entry of 0.11.0 needs a looser comparison. It has the fields that `stored_as=` renames under their names in
    # Python, so `has_records` overlooks a field that only one side has. It may also have sorted a list, so
    # `is_sorted` overlooks the order.
    is_of_old_quorate = not entry.reads
    has_other_names = is_of_old_quorate and bool(declared.renames)
    for location, old in recorded.defaults.items():
        if old == COMPUTED or location not in declared.defaults:
            continue
        has_become_factory = location in declared.defaults.factories and location not in recorded.factories
        if has_become_factory and not is_of_old_quorate:
            # We count that as a change without calling the factory, which may be slow or have side effects. The
            # check of the rows calls it later, if any row needs its value.
            return False
        if not declared.defaults.is_still(location, old, has_records=has_other_names, is_sorted=is_of_old_quorate):
            return False
    return True


async def register(declared: ClassSchema, client: Client, key: str) -> None:
    """Add the class's entry to the registry at a key, and try again if another process writes there first."""
    store = plain_store(client)
    while True:
        found = await store.get(key)
        value, revision = (found.value, found.revision) if found else (None, 0)
        updated = added_to(declared, value)
        if updated is None:
            return
        with suppress(Conflict):
            await store.put(key, updated, revision=revision)
            return


def added_to(declared: ClassSchema, value: bytes | None, *, is_starting: bool = False) -> bytes | None:
    """Return the registry's JSON, `value`, with the class's entry added or updated, or None if nothing changes."""
    registry = Registry.decode(value)
    new, old = _entry_in(declared, registry, is_starting=is_starting)
    return None if new == old else registry.encode_with(value, new, old)


def _entry_in(declared: ClassSchema, registry: Registry, *, is_starting: bool) -> _EntryUpdate:
    """Work out the class's entry, which is either an updated one or a new one.

    is_starting: whether the class now begins to serve, and so becomes the last release. An old process that is
        still running during a deploy must not look like a rollback.
    """
    own = declared.entry
    next_turn = 1 + max((entry.turn for entry in registry.entries), default=0)
    old = served_as(declared, registry) or same_release(declared, registry)
    if old is None:
        reads = replace(own.facts, defaults=declared.defaults.recorded())
        new = replace(own, reads=reads, turn=next_turn, removed=_removed_since(declared, registry))
        return _EntryUpdate(new, replaced=None)
    new = _updated(declared, old, registry)
    is_rollback = is_starting and registry.releases_of(old)[0] is not old
    if is_rollback:
        new.turn = next_turn
    return _EntryUpdate(new, replaced=old)


def _updated(declared: ClassSchema, old: SchemaVersion, registry: Registry) -> SchemaVersion:
    """The class's existing entry with today's defaults, and with all that earlier starts have recorded in it."""
    own = declared.entry
    new = replace(own, reads=replace(own.facts, defaults=_defaults_for(declared, old, registry)))
    new.removed = registry.removed_by(old)
    new.turn = old.turn
    new.expiring = dict.fromkeys(old.expiring, False) | own.expiring
    new.codes = [*dict.fromkeys([*old.codes, *own.codes])][-_SOURCE_DIGESTS_MAX:]
    new.leeway = sorted({*(old.leeway or ()), *(own.leeway or ())})
    # The application's own file may also be run as a script, which must not turn its entry into that of another
    # program. But an entry from before 0.11.0 has not noted whether it is a script, so its False says nothing.
    if old.reads or old.traits:
        new.is_script &= old.is_script
    return new


def _defaults_for(declared: ClassSchema, old: SchemaVersion, registry: Registry) -> dict[str, Any]:
    """The defaults to record in an existing entry.

    A start calls no default factory without need, because that may be slow or have side effects. So one that has
    no recorded value stays without one. The exception is a field that another version may
    meanwhile have left out of its rows. Those rows now read the default, so the next release has to know its value.
    """
    recorded = old.reads.defaults if old.reads else {}
    kept = {location: recorded[location] for location in declared.defaults.factories if location in recorded}
    # These are the records of the versions that may have written rows since this entry last served. An entry without
    # `reads` has no `turn` that would tell, so all versions count then.
    writers = [entry.shape.records for entry in registry.entries if entry.turn > old.turn or not old.reads]
    for location in declared.defaults.factories.keys() - kept:
        record, _, key = location.rpartition(".")
        if any(record in records and key not in records[record].fields for records in writers):
            declared.defaults.value(location)  # This calls the factory, so that `recorded` has its value.
    return kept | declared.defaults.recorded()


def _removed_since(declared: ClassSchema, registry: Registry) -> list[str]:
    """The paths of the fields that earlier releases have removed or this one removes, unless it has them again."""
    if not registry.entries:
        return []
    last, shape = registry.last_release(declared.entry), declared.shape()
    paths = {*registry.removed_by(last)}
    # A script or another program removes nothing by leaving a field out.
    if last.program == declared.entry.program:
        paths.update(removed_paths(last.shape, shape))
    return sorted(path for path in paths if not declares(shape, path))


def note_removed_fields(declared: ClassSchema, registry: Registry) -> None:
    """Tell the codecs which fields have been removed, by the class of their record.

    Take `self.users[1] = User(name="ann")`, where the stored row has a `phone` that `User` lacks. The new row
    normally keeps that field, because it may belong to a newer release. But if an earlier release has removed
    `phone`, the new user must not inherit the old one's number.
    """
    shape = declared.shape()
    own, old = _entry_in(declared, registry, is_starting=False)
    # `later` has the releases that came after this one and were rolled back. If one of them has brought a field
    # back, rows may have newer values of that field, and those must be kept.
    later = registry.undone_since(old) if old else []
    removed: dict[type, set[str]] = {}
    for path in own.removed:
        if any(declares(entry.shape, path) for entry in later):
            continue
        for record in shape.holders(path):
            # The rows of a TypedDict are plain dicts.
            cls = dict if issubclass(declared.records[record], dict) else declared.records[record]
            removed.setdefault(cls, set()).add(path.rpartition(".")[2])
    for codec in declared.codecs.values():
        codec.removed_fields = removed
