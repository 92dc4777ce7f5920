"""Checks that today's class can serve the rows of one instance's backup, before they are restored.

Each deploy has checked the class against the rows that were stored at the time (quorate/replicated/schema/), and those
rows may have been migrated for it. The backup's rows have missed both. So we repeat those checks, between the class as
it was in the backup and as it is today. The command has none of the application's code, and goes by the `Registry`, in
which the class records a `SchemaVersion` for each of its releases.

- `OldRowCheck` compares the versions, and lists each change that could do harm (`_Risk`), with a test for a row that it
  would harm. A change is reported only if the backup has such a row.
- `DuplicateCheck` finds the rows that share a value in an index that has become unique since the backup.

A version's `facts` are the defaults of its fields and the members of their enums. A default that differs each time,
such as the present time, is recorded as COMPUTED.

A `ShapeField` is a field of the class or of a record, as one version sees it. `paired_fields` yields each field as it
was `before` and `after`. It has these attributes:

- `path`, such as "users.age", names it in messages, and `name` is its key in the `facts`.
- `type` is None in a version that lacks the field.
- `record` names the record that has it, and `table` the field of the class that has that record. Both are empty for a
  field of the class itself.

`ShapePredicates(shape, path)` offers tests of a stored row, such as whether it `lacks_field` or `has_content` there.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

from commands.exports.row_check import FieldCheck
from quorate.replicated.schema.default_values import COMPUTED, is_same
from quorate.replicated.schema.diff import compare
from quorate.replicated.schema.field_pairs import ShapeField, declares, paired_fields
from quorate.replicated.schema.findings import Harm, SchemaFinding
from quorate.replicated.schema.registry import Registry, SchemaVersion, parts_of
from quorate.replicated.schema.row_predicates import RowPredicate, ShapePredicates, any_row
from storage.kv.messages.index_entries import IndexDefinition, IndexPart, definition_in, has_none, tree_of
from storage.kv.messages.layout import INDEXES, UNIQUE_FLAG, KeyPath


class _Risk(NamedTuple):
    finding: SchemaFinding
    """What has changed, with the id that --accept takes."""
    is_shown_by: RowPredicate | None
    """Tests whether a stored value is harmed, given its key in the table and its bytes.

    None means a plain field whose default has changed. That does harm if the backup has no value for the field, so any
    value rules this risk out.
    """


def _risk(path: str, change: str, test: RowPredicate | None, harm: Harm = Harm.MEANING) -> _Risk:
    return _Risk(SchemaFinding(path, harm, change, ""), test)


def latest_releases(registry: Registry) -> list[SchemaVersion]:
    """The release that has served last, for each program that uses the class's name.

    Several programs may declare a class with the same `name=`. A script, whose class is defined in `__main__`, may
    describe only a part of the data. So scripts count only if there is nothing else.
    """
    # `in_serving_order` is in the order in which the releases last began to serve, so each program's last entry wins.
    latest = [*{entry.program: entry for entry in registry.in_serving_order}.values()]
    return [entry for entry in latest if not entry.is_script] or latest


class OldRowCheck:
    """Takes the rows of a backup, and collects what today's class would misread.

    then, now: the registries of the backup and of the cluster. accepted: the ids of the findings that --accept allows.
    """

    def __init__(self, then: Registry, now: Registry, accepted: Collection[str]) -> None:
        self._waiting: defaultdict[str, list[_Risk]] = defaultdict(list)
        """By field of the class, the risks that no value has confirmed or ruled out so far."""
        self._found: dict[SchemaFinding, str] = {}
        """The confirmed findings, each with a text that names the first row which shows it."""
        if not then.entries:
            return  # The backup does not say which class has written it.
        for today in latest_releases(now):
            # `old` is the last release that had served when the backup was made, of the same program if there is one.
            old = then.last_release(today)
            # These are the program's releases that the backup does not know, so they first served after it was made.
            since = [entry for entry in now.releases_of(today) if not any(map(partial(_is_same, entry), then.entries))]
            for risk in _risks(old, since, today):
                if not risk.finding.is_among(accepted):
                    self._waiting[risk.finding.path.partition(".")[0]].append(risk)

    def add(self, key: str, path: KeyPath, value: bytes) -> None:
        """Test one value against the risks of its field.

        Failed jobs are skipped, because a job may have failed just because it was unreadable, which must not stop a
        restore.
        """
        if path.field not in self._waiting or path.state in ("failed", "errors"):
            return
        undecided = []
        for risk in self._waiting[path.field]:
            if risk.is_shown_by and risk.is_shown_by(path.row if path.is_row else None, value):
                self._found.setdefault(risk.finding, f"see {key!r}")
            # A risk with a test goes on waiting. One without a test is dropped, because the field has a value.
            elif risk.is_shown_by:
                undecided.append(risk)
        self._waiting[path.field] = undecided

    def findings(self) -> list[str]:
        """A line for each harm, after the last row."""
        absent = (risk for risks in self._waiting.values() for risk in risks if risk.is_shown_by is None)
        found = {risk.finding: "the backup has no value there" for risk in absent} | self._found
        return [
            f"{finding.path}: {finding.change}; {where} (if that does no harm, add --accept {finding.id})"
            for finding, where in found.items()
        ]


def _is_same(one: SchemaVersion, other: SchemaVersion) -> bool:
    return one.looks_like(other) and one.facts.defaults == other.facts.defaults


def _risks(old: SchemaVersion, since: list[SchemaVersion], today: SchemaVersion) -> Iterator[_Risk]:
    """Yield all risks of reading the rows of `old` with `today`.

    since: the releases that first served after the backup.
    """
    yield from _of_types(old, today)
    yield from _of_validators(old, today)
    yield from _of_moved_values(old, since, today)
    # We compare the defaults with those of every release since the backup. A field may have been added after the backup
    # with the default 0, which `change_rows` then wrote into all rows, so that a later release could safely change the
    # default to 1. The backup's rows lack the field, and would now read as 1.
    for version in old, *since:
        for before, after in paired_fields(version.shape, today.shape):
            if before.type and after.type:
                yield from _of_default(version, before, today, after)
    for before, after in paired_fields(old.shape, today.shape):
        if before.type and after.type:
            yield from _of_meaning(old, before, today, after)
        # The field is new, and its default is computed anew each time, like the present time.
        elif after.type and after.record and today.facts.defaults.get(after.name) == COMPUTED:
            change = "each query would give an old row another default"
            yield _risk(after.path, change, ShapePredicates(today.shape, after.path).lacks_field)


def _of_types(old: SchemaVersion, today: SchemaVersion) -> Iterator[_Risk]:
    """Yield a risk for each harm that a deploy would find between the two shapes."""
    for finding in compare(old.shape, today.shape):
        # A restore rolls no program back, and `_of_moved_values` deals with the fields that were removed.
        if finding.harm is Harm.ROLLBACK or (finding.is_removal and finding.harm is Harm.HIDES):
            continue
        field = finding.path.partition(".")[0]
        # A silent change reads a value as something else without any error, so each row with a value there counts. A
        # change that hides data affects any row. For the other changes, we try to read each row with today's shape.
        if finding.is_silent:
            yield _Risk(finding, ShapePredicates(today.shape, finding.path).has_content)
        elif finding.harm is Harm.HIDES:
            yield _Risk(finding, any_row)
        else:
            # `leeway` has the class's notes on where it accepts more than its shape says. None means that it has
            # recorded no such notes, so that it may convert anything.
            coercions = None if today.leeway is None else {*today.leeway}
            yield _Risk(finding, partial(_misfits, FieldCheck([today.shape], field, coercions)))


def _misfits(check: FieldCheck, key: str | None, value: bytes) -> bool:
    """Whether a value does not fit today's shape.

    A value that the class may convert counts too, because nothing says what it would become.
    """
    return check.misfit(key or "", value) is not None


def _of_validators(old: SchemaVersion, today: SchemaVersion) -> Iterator[_Risk]:
    """Yield a risk for each field whose validators have changed, because we cannot run them on the old rows.

    If they refused or converted a restored row, the check at the next deploy would find that row, and refuse that
    release for all instances.
    """
    # A version has recorded its validators only if it has `reads`, which Quorate 0.11.0 did not write. And we can
    # compare them only within one Python class, whose name is `by`.
    if not (old.reads and today.reads and old.by == today.by):
        return
    edited = {field for field in today.validators if not today.has_same_code(field, old, field)}
    for field in sorted((edited | today.fields_with_other_options(old)) & old.shape.fields.keys()):
        why = "its validators have changed, or Python has, and this command cannot run them on the old rows"
        if field not in edited:
            why = "Pydantic's options have changed, and this command cannot try them on the old rows"
        yield _risk(field, why, any_row)


def _of_moved_values(old: SchemaVersion, since: list[SchemaVersion], today: SchemaVersion) -> Iterator[_Risk]:
    """Yield the risks of fields that were removed since the backup.

    For example, `price` was migrated to `price_cents` and then removed, or it was removed and its name now means
    another field.
    """
    pairs = [*paired_fields(old.shape, today.shape)]
    for before, after in pairs:
        if not before.type:
            continue
        has_values = ShapePredicates(old.shape, before.path).has_content if before.record else any_row
        # The field exists in the backup and today. If a release in between lacked it, it is another field now.
        if after.type:
            if not all(declares(entry.shape, after.path) for entry in since):
                yield _risk(after.path, "the field was removed, and its name has been used again", has_values)
            continue
        # The field is gone. Its values may have been migrated to any new field of the same table.
        added = sorted(new.path for earlier, new in pairs if not earlier.type and new.table == after.table)
        if added:
            change = f"the field is gone, and its values may have moved to {', '.join(added)}"
            yield _risk(before.path, change, has_values, Harm.HIDES)
        elif before.record:
            # The table has no new field. But the backup may be from the middle of a migration, when the field that gets
            # the values was already declared, and only some rows had it.
            others = [new.path for earlier, new in pairs if earlier.type and new.type and new.record == after.record]
            lacks = [ShapePredicates(today.shape, path).lacks_field for path in others]
            change = "the field is gone, and its values may have moved to a field that the old row lacks"
            yield _risk(before.path, change, partial(_has_but_lacks, has_values, lacks), Harm.HIDES)


def _has_but_lacks(has_values: RowPredicate, lacks: Sequence[RowPredicate], key: str | None, value: bytes) -> bool:
    return any(test(key, value) for test in lacks) and has_values(key, value)


def _of_default(version: SchemaVersion, before: ShapeField, today: SchemaVersion, after: ShapeField) -> Iterator[_Risk]:
    """Yield a risk if a field's fixed default or its filler has changed, because old rows may lack the field."""
    then, now = version.details, today.details
    if then and now and before.name in then.fillers and then.fillers[before.name] != now.fillers.get(after.name):
        change = "the code that fills it in has changed, or Python has, and the old row lacks it"
        yield _risk(after.path, change, ShapePredicates(today.shape, after.path).lacks_field)
    was = version.facts.defaults.get(before.name, COMPUTED)
    if was == COMPUTED:
        return
    if after.name in today.facts.defaults:
        default = today.facts.defaults[after.name]
        has_changed_default = not is_same(was, default, has_records=after.has_records, is_dict=after.is_dict)
    else:
        # Today's default is not recorded as a value. It counts as changed if a factory has replaced the value.
        has_changed_default = after.name in today.facts.factories and before.name not in version.facts.factories
    if has_changed_default:
        # A field of the class itself is a key of its own, so it gets the default if the backup lacks that key.
        test = ShapePredicates(today.shape, after.path).lacks_field if after.record else None
        yield _risk(after.path, "its default has changed, and old data would get the new one", test)


def _of_meaning(old: SchemaVersion, before: ShapeField, today: SchemaVersion, after: ShapeField) -> Iterator[_Risk]:
    """Yield the risks of values that would be read as something else, although their type is the same.

    That happens if the members of an enum have other values, or if bytes have another encoding.
    """
    old_members, members = dict(old.facts.members.get(before.name, ())), dict(today.facts.members.get(after.name, ()))
    names = {value: name for name, value in members.items()}
    # This maps a stored value to its old name and to the name as which it would be read today. If LOW = 1, HIGH = 2 has
    # become HIGH = 1, LOW = 2, then 1 maps to ("LOW", "HIGH"). A mere rename, from LOW = 1 to SMALL = 1, is left out.
    moved = {}
    for name, value in old_members.items():
        read_as = names.get(value, name)
        has_other_name = members.get(name) != value and read_as != name
        # It is no mere rename if the old name now stands for another value, or the new name was another member's.
        if has_other_name and (name in members or read_as in old_members):
            moved[value] = name, read_as
    if moved:
        test = partial(ShapePredicates(today.shape, after.path).has_member, moved, {*old_members.values()})
        yield _risk(after.path, "a stored {} would be read as {}".format(*next(iter(moved.values()))), test)
    # `text_bytes` lists the fields whose bytes are stored as text. Only a version with `reads` has recorded that list.
    has_bytes = old.reads and "bytes" in str(before.type) and "bytes" in str(after.type)
    if has_bytes and (before.name in old.text_bytes) != (after.name in today.text_bytes):
        change = "msgspec stores bytes as base64, and Pydantic as text"
        yield _risk(after.path, change, ShapePredicates(today.shape, after.path).has_text)


# --- indexes ----------------------------------------------------------------------------------------------------------


class StoredDefinition(NamedTuple):
    """One instance's index, or a rule for all instances of a class."""

    table: str
    definition: IndexDefinition
    is_unique: bool


def definitions_in(stored: Mapping[str, bytes], *, are_rules: bool = False) -> dict[str, StoredDefinition]:
    """The definitions among the keys of a folder of indexes, by their keys.

    An instance's index is unique if a flag is stored beside it. are_rules: the folder has a class's rules, which are
    all unique.
    """
    found = {}
    for key, value in stored.items():
        # A definition's key ends in "/~index/TABLE/DIGEST". A flag has such a key too, but its value is empty.
        table, slash, _ = key.partition(f"/{INDEXES}")[2].partition("/")
        if slash and (definition := definition_in(value)):
            found[key] = StoredDefinition(table, definition, are_rules or key + UNIQUE_FLAG in stored)
    return found


class DuplicateCheck:
    """Finds two rows that share a value in an index that has become unique since the backup.

    then, now: the indexes in the backup and in the cluster. An index is identified by its table and the `parts` of its
    definition.
    """

    def __init__(
        self, then: Collection[StoredDefinition], now: Collection[StoredDefinition], releases: list[SchemaVersion]
    ) -> None:
        # The indexes that are unique today are the stored ones, and those that a release has only declared so far.
        unique = {(index.table, parts_of(index.definition)): index.definition for index in now if index.is_unique}
        for release in releases:
            for table, indexes in release.indexes.items():
                for parts in (index.parts for index in indexes if index.unique):
                    unique.setdefault((table, parts), IndexDefinition([IndexPart(*part) for part in parts]))
        known = {(index.table, index.definition.digest) for index in then if index.is_unique}
        self._seen: defaultdict[str, dict[IndexDefinition, set[bytes]]] = defaultdict(dict)
        """By table and index, the digests of the values so far. An index is removed at its first duplicate."""
        for (table, _), definition in unique.items():
            if (table, definition.digest) not in known:
                self._seen[table][definition] = set()
        self.findings: list[str] = []
        """A line for each index with duplicates."""

    def add(self, key: str, path: KeyPath, value: bytes) -> None:
        """Take one row that has not expired."""
        if not (path.is_row and self._seen.get(path.field)):
            return
        # As in SQL, rows that share an entry with a None are no duplicates.
        tree, indexes = tree_of(value), self._seen[path.field]
        for definition, seen in [*indexes.items()]:
            entries = (entry for entry in definition.entries_of_tree(tree) or () if not has_none(entry))
            digests = {blake2b(entry.encode(), digest_size=16).digest() for entry in entries}
            if not seen.isdisjoint(digests):
                names = "+".join(str(part.name) for part in definition.parts)
                self.findings.append(f"{path.field}.{names}: it is unique now, but {key!r} repeats an earlier value")
                del indexes[definition]
            seen |= digests
