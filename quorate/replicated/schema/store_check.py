"""Checks that a new release of a class would not harm the stored data. gate.py runs this before the first calls.

`StoreCheck.run` has these steps:

1. It reads the *registry*, which is the stored list of the class's versions (registry.py). A release that has served
   before skips steps 2 and 3, because this is a restart or a rollback.
2. It compares any other release with the last one (compatibility.py). Each harm is a *finding*, which refuses the
   release unless the class accepts it. If a finding depends on the data, the check reads the rows of the affected
   fields, in all instances that the client may read.
3. It has the servers enforce each new unique index, unless rows share a value there.
4. It records the release in the registry, so that the next process is a restart. A program that the registry does not
   know yet is usually left out, and gate.py adds it after its first write.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Final

from quorate.client import Client
from quorate.errors import Conflict, HarmfulChange, StoreFull
from quorate.internals import granted_prefixes, may_write, plain_store
from quorate.replicated.calls.early_builds import add_rules, becomes_ready, class_prefix
from quorate.replicated.calls.links import IndexUnready, decoded
from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.schema.compatibility import CompatibilityCheck, SchemaRisk, still_unique
from quorate.replicated.schema.diff import SchemaFinding
from quorate.replicated.schema.registry import Registry, SchemaVersion, parts_of
from quorate.replicated.transactions.index_reads import StoredIndex, stored_index
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import (
    ROWS_READ_MAX,
    DuplicateFetch,
    Fetch,
    Fetched,
    PageRequest,
    Range,
    Row,
    Rows,
)
from storage.kv.messages.index_entries import definition_in
from storage.kv.messages.layout import RULES, UNIQUE_FLAG, KeyPath, is_rule, key_path_of, shape_keys
from storage.kv.messages.protocol import Answered, Delete, Put, encode, txn
from transport.client.errors import Refused
from transport.protocol import ForStore
from transport.telemetry.logs import logger

_PAGE_ROWS: Final = 500
_INDEXES_AT_ONCE: Final = 32
"""A class may have thousands of instances, so one request, or one round of searches, covers only so many indexes."""
_NAMED_PAIRS: Final = 5
"""A refusal names at most so many pairs of rows that share a unique value."""
_FIRST_PROGRESS_S: Final = 1.0
_PROGRESS_S: Final = 5.0

_log = logger("quorate.calls")


class StoreCheck:
    """One check of a class against the store, on the client's loop.

    declared: the class of this process. Its `entry` describes it in the registry's form, and `entry.by` is its name.
    prefix: the prefix of the keys of one instance of the class.
    is_stale: whether the check reads one server's copy, which needs no quorum. It then writes nothing, unless it meets
        a new unique index.
    """

    def __init__(self, client: Client, declared: ClassSchema, prefix: str, *, is_stale: bool) -> None:
        self._client, self._declared, self._prefix, self._is_stale = client, declared, prefix, is_stale
        granted = granted_prefixes(client)
        self._registry_keys = [key for key in shape_keys(prefix) if key.startswith(granted)]
        """The keys that the client may read, each with one list of versions. Together those lists are the registry.
        There are up to three, because a client whose key file limits it to the class or to one instance keeps a list
        inside that prefix. The check writes to the first key."""
        of_class = class_prefix(prefix)
        self._scope = of_class if of_class.startswith(granted) else prefix
        """The prefix whose rows are checked: that of all instances, unless the client may read only its own."""
        self._may_write = not is_stale and may_write(client, self._scope)
        self.heard_at = monotonic()
        """When the servers last answered. The gate counts a waiting call's timeout from then."""
        self._progress_at = monotonic() + _FIRST_PROGRESS_S
        self.revision: float = inf
        """The revision at which it has read the registry, or infinity if it has not."""
        self.brings_index = False
        """Whether the class has an index that no version has had. The gate then has the servers start building it."""

    async def has_shapes(self) -> bool:
        """Whether the registry has any entry, which it has once some version of the class has written."""
        return any(value for value, _ in await self._read_registries())

    async def _read_registries(self) -> list[Row]:
        """Return the value and the revision at each of `_registry_keys`. The value is None if the key is absent."""
        answer = await self._fetch(Fetch(keys=self._registry_keys, pages=[], counts=[]))
        self.revision = answer.revision
        return answer.rows

    async def plainly_fits(self) -> bool:
        """Whether `run` would surely pass. This writes nothing and reads no rows, so False means only "not sure"."""
        registry = _registry_in(await self._read_registries())
        # There is no release to compare with, or this very release has served before.
        if not registry.entries or self._declared.served_as(registry):
            return True
        check = CompatibilityCheck(self._declared, registry)
        if check.risks(self._declared.accepted):
            return False
        if check.has_same_fields:  # Only code was edited, and no field, index or default.
            return True
        # Rows may share a value in a unique index, and a removed field may still have such an index in the store.
        if self._unique_indexes() or check.removed_from_rows():
            return False
        return not await self._new_unenforced(registry.entries)

    async def run(self, *, is_starting: bool) -> None:
        """Raise HarmfulChange, or prepare the class for its calls.

        is_starting: whether the release now begins to serve, and so becomes the last release in the registry. It is
            False if a running process repeats the check after a restore.
        """
        declared = self._declared
        registry = await self._check_and_record(is_starting=is_starting)
        # A record that replaces another keeps the stored fields that the class does not know, because they may be a
        # newer release's. This tells the codecs which of those fields were removed instead, and must not be kept.
        declared.note_removed_fields(registry)
        # A unique value that Quorate does not keep unique passes if it is not new, but each start warns of it.
        if is_starting and not self._is_stale:
            for finding in declared.unenforced:
                if not finding.is_among(declared.accepted):
                    _log.warning("%s.%s", declared.entry.by, finding)

    async def _check_and_record(self, *, is_starting: bool) -> Registry:
        """Go through the four steps, and return the registry as it was before the last one."""
        declared = self._declared
        while True:
            lists = await self._read_registries()
            registry = _registry_in(lists)
            has_served = declared.served_as(registry) is not None
            has_read_rows = False
            if not has_served:
                has_read_rows = await self._check_new_release(registry)
            # A program that the list does not know yet is added only by its first write (gate.py), so that a script
            # which only reads leaves no trace. But a check that had to read rows is recorded, so that it is not
            # repeated.
            is_known_program = has_served or bool(registry.releases_of(declared.entry))
            own_list, revision = lists[0]  # The list is None if no version has been added to it yet.
            if self._may_write and own_list and (has_read_rows or is_known_program):
                try:
                    await self._store(own_list, revision, is_starting=is_starting)
                except Conflict:
                    continue  # Another process has started at the same moment.
            return registry

    async def _store(self, value: bytes, revision: int, *, is_starting: bool) -> None:
        """Record the release in the list `value`. Raises Conflict if that list has changed since `revision`."""
        updated = self._declared.added_to(value, is_starting=is_starting)
        if updated:
            with suppress(StoreFull, Refused):  # The class may serve all the same. The next start checks it again.
                await plain_store(self._client).put(self._registry_keys[0], updated, revision=revision)

    async def _check_new_release(self, registry: Registry) -> bool:
        """Raise HarmfulChange if a new release must not serve. Returns whether the check needed the stored rows."""
        entries = registry.entries
        found = await self._new_unenforced(entries)
        risks, has_same_fields = [], False
        if entries:
            check = CompatibilityCheck(self._declared, registry)
            risks, has_same_fields = check.risks(self._declared.accepted), check.has_same_fields
            found |= await self._confirmed(risks)
            found |= await self._still_unique(check.removed_from_rows())
        self._refuse_unaccepted(found)

        self.brings_index |= bool(self._new_indexes(entries, is_unique=False))
        # Making an index unique needs a quorum, so a stale check does it only if the registry has an entry. With
        # `has_same_fields`, an earlier release had the same indexes, and there is nothing new to enforce.
        may_enforce = may_write(self._client, self._scope) and (entries or not self._is_stale)
        if not has_same_fields and self._unique_indexes() and may_enforce:
            has_searched = await self._make_unique(entries)
            return has_searched or bool(risks)
        return bool(risks)

    def _refuse_unaccepted(self, found: dict[SchemaFinding, str]) -> None:
        """Raise HarmfulChange unless the class accepts all these findings.

        found: maps each finding to a text that points to an example, such as "; see 'KEY'", or to "".
        """
        lines = [
            f'\n- {finding}{where} (if you intend this, add accept=["{finding.id}"])'
            for finding, where in found.items()
            if not finding.is_among(self._declared.accepted)
        ]
        if lines:
            raise self._refusal(f"it does not fit the stored data. Change its class statement:{''.join(lines)}")

    def _new_indexes(self, entries: list[SchemaVersion], *, is_unique: bool) -> list[tuple[str, IndexLayout]]:
        """Return the class's indexes that no entry has, each with its table's name.

        With `is_unique`, only the entries' unique indexes count, so an index that has just become unique is new too.
        """
        return [
            (table, layout)
            for table, codec in self._declared.codecs.items()
            for layout in codec.indexes
            if not any(entry.has_index(table, parts_of(layout.definition), is_unique=is_unique) for entry in entries)
        ]

    def _unique_indexes(self) -> list[tuple[str, IndexLayout]]:
        """Return the unique indexes whose values the servers can take from the stored JSON, each with its table."""
        indexes = ((table, layout) for table, codec in self._declared.codecs.items() for layout in codec.indexes)
        return [(table, layout) for table, layout in indexes if layout.is_unique and layout.is_stored_as_indexed]

    def _refusal(self, why: str) -> HarmfulChange:
        return HarmfulChange(f"this version of {self._declared.entry.by} is refused, because {why}")

    async def _new_unenforced(self, entries: list[SchemaVersion]) -> dict[SchemaFinding, str]:
        """Return the findings for new values that are declared as unique, but that Quorate would not keep unique.

        A value is not new if some version has served with it. A version of 0.10.0 has not noted such values, and rows
        without any registry may be of any version. Both get the benefit of the doubt, so that an upgrade of Quorate
        does not refuse a class that has been serving. Each finding maps to "", because it has no row as an example.
        """

        def has_had(entry: SchemaVersion, path: str) -> bool:
            if entry.reads or entry.traits:
                return path in entry.facts.unenforced
            # The entry is of 0.10.0 or earlier, so it is enough that its rows had the fields. The path of a unique
            # combination is such as "users.team+name", and `holders` gives the records of the rows of "users".
            names = {*path.partition(".")[2].split("+")}
            return any(names <= entry.shape.records[record].fields.keys() for record in entry.shape.holders(path))

        found = [finding for finding in self._declared.unenforced if finding.id not in self._declared.accepted]
        if found and not entries:
            (key_count,) = await self._count([(self._scope, prefix_end(self._scope))])
            if key_count:  # The class has data but no registry, so we do not know which version has written it.
                return {}
        return {finding: "" for finding in found if not any(has_had(entry, finding.path) for entry in entries)}

    # --- reading rows -------------------------------------------------------------------------------------------------

    async def _confirmed(self, risks: list[SchemaRisk]) -> dict[SchemaFinding, str]:
        """Return the findings that the stored data bears out, each with an example.

        A *risk* is a finding together with what confirms it. There are three kinds:

        - A risk without a `field` counts whatever is stored.
        - A risk with the test `is_shown_by` counts if some value of its field passes that test.
        - Any other risk counts if some instance has not stored its field.
        """
        found = {risk.finding: "" for risk in risks if not risk.field}
        shown = await self._shown_by_values([risk for risk in risks if risk.is_shown_by])
        shown += await self._shown_by_absence([risk for risk in risks if risk.field and not risk.is_shown_by])
        for risk, key in shown:
            # For a risk about a default factory, `confirmed` now calls the factory, and gives None if it is harmless.
            if finding := risk.confirmed():
                found[finding] = f"; see {key!r}"
        return found

    async def _shown_by_values(self, risks: list[SchemaRisk]) -> list[tuple[SchemaRisk, str]]:
        """Each risk that a stored value confirms, with the first such key."""
        shown: list[tuple[SchemaRisk, str]] = []
        # These are the risks that no value has shown yet, by their field. `_values` looks at this same dict as it goes,
        # and so skips the rest of a table once we have deleted its field.
        waiting: dict[str, list[SchemaRisk]] = {}
        for risk in risks:
            waiting.setdefault(risk.field, []).append(risk)
        if not waiting:
            return shown
        async for key, path, value in self._values(waiting):
            # A key in the state "errors" holds why a job has failed, and no value of the field's type.
            if path.field not in waiting or path.state == "errors":
                continue
            for risk in [*waiting[path.field]]:
                if risk.is_shown_by and risk.is_shown_by(path.row if path.is_row else None, value):
                    shown.append((risk, key))
                    waiting[path.field].remove(risk)
            if not waiting[path.field]:
                del waiting[path.field]
            if not waiting:
                break
        return shown

    async def _shown_by_absence(self, risks: list[SchemaRisk]) -> list[tuple[SchemaRisk, str]]:
        """Return each risk whose plain field some instance has not stored, with the first such instance's prefix.

        Such an instance reads the field's default, and so is harmed if that changes.
        """
        shown = []
        # A path's `folder` is the prefix of its instance. The dict keeps each once, in order.
        instances = [*{path.folder: None async for _, path, _ in self._values(())}] if risks else []
        for risk in risks:
            for batch in _batches(instances, _PAGE_ROWS):
                # Each range holds only the field's own key, so its count is 0 or 1.
                spans = [(folder + risk.field, f"{folder}{risk.field}\0") for folder in batch]
                counts = await self._count(spans)
                if 0 in counts:
                    shown.append((risk, batch[counts.index(0)]))
                    break
        return shown

    async def _values(self, fields: Collection[str]) -> AsyncIterator[tuple[str, KeyPath, bytes]]:
        """Yield the key, its parts and the value of all that is stored in these fields, in all instances.

        Of any other table, this yields at least one row and skips the rest, so without any fields it lists the
        instances and tables. The caller may remove fields from the collection while it loops.
        """
        start, end = self._scope, prefix_end(self._scope)
        while True:
            [(rows, has_more)] = await self._first_pages([(start, end)])
            path = None
            for key, value in rows:
                if path := key_path_of(key):
                    yield key, path, value
            if not has_more:
                return
            last_key, _ = rows[-1]
            start = last_key + "\0"  # That is the first possible key after this page.
            if path and path.is_row and path.field not in fields:
                start = prefix_end(path.table)  # The page ends in a table that nobody asks for, so we skip its rest.
            if monotonic() >= self._progress_at:
                await self._show_progress(start)

    async def _show_progress(self, reached: str) -> None:
        """Log how far the check is. It is a warning, so that a program without any logging setup shows it too."""
        self._progress_at = monotonic() + _PROGRESS_S
        spans = [(self._scope, reached), (self._scope, prefix_end(self._scope))]
        done, total = await self._count(spans)
        message = "the first calls of %s wait while this release is checked against the stored data: %d of %d keys"
        _log.warning(message, self._declared.entry.by, done, total)

    # --- unique indexes -----------------------------------------------------------------------------------------------

    # The servers learn of an index from three kinds of key:
    #
    # - They build the index once its *definition* is stored beside its table.
    # - They keep it unique once it also has its *flag*, which is an empty key beside the definition.
    # - Those two cover one table of one instance. A *rule* is a key of the whole class, which has the servers give the
    #   definition and the flag to all instances, also to those that have no rows yet.
    #
    # An `IndexLayout` is an index as the class declares it, and a `StoredIndex` is that index in one instance.

    async def _tables(self) -> list[KeyPath]:
        """The tables of all instances that have rows."""
        return [*{path.table: path async for _, path, _ in self._values(()) if path.is_row}.values()]

    async def _still_unique(self, removed: list[str]) -> dict[SchemaFinding, str]:
        """Return a finding for each removed field that the servers still keep unique, with the key of its index.

        The servers would file each new row under the field's old default, and so refuse all but the first.

        removed: paths such as "users.email".
        """
        fields = sorted({path.partition(".")[0] for path in removed})
        if not fields:
            return {}
        # `folders` maps each prefix under which definitions may be stored to the name of their table.
        folders = {table.index_folder: table.field for table in await self._tables() if table.field in fields}
        # A rule also holds in the tables that have no rows yet. Only a client that may read the whole class sees it.
        if self._scope == class_prefix(self._prefix):
            folders |= {f"{self._scope}{RULES}{field}/": field for field in fields}
        found: dict[SchemaFinding, str] = {}
        for batch in _batches([*folders], _INDEXES_AT_ONCE):
            pages = await self._first_pages([(folder, prefix_end(folder)) for folder in batch])
            for folder, (rows, _) in zip(batch, pages, strict=True):
                stored = dict(rows)
                for key, value in rows:
                    definition = definition_in(value)
                    # A rule is always unique, and any other definition only with its flag.
                    if definition is None or not (is_rule(key) or key + UNIQUE_FLAG in stored):
                        continue
                    if finding := still_unique(self._declared.name, folders[folder], definition.parts, removed):
                        found.setdefault(finding, f"; see {key!r}")
        return found

    async def _make_unique(self, entries: list[SchemaVersion]) -> bool:
        """Have the servers enforce the class's unique indexes, or raise HarmfulChange if rows share a value.

        Returns whether any index had to be searched for such rows.
        """
        unique, indexes = self._unique_indexes(), list[StoredIndex]()
        for path in await self._tables():
            indexes += [stored_index(layout, path.table) for table, layout in unique if table == path.field]
        unflagged = {*await self._unflagged(indexes)}
        # A new index is searched even if it has its flag, because another process of this release may have set that and
        # still be searching. Without any entries we cannot tell which indexes are new, and go by the flags alone.
        new = {layout for _, layout in self._new_indexes(entries, is_unique=True)} if entries else set()
        indexes = [index for index in indexes if index in unflagged or index.layout in new]
        # Each new index gets a rule, even if no instance has rows for it yet. The first rows may be written after a
        # rollback, by a release that does not know the index and would set no flag. `add_rules` takes the index of any
        # instance, so we use our own.
        needing_rules = [stored_index(layout, f"{self._prefix}{table}/") for table, layout in unique if layout in new]
        if not indexes:  # Each table with rows has its flags already, so no search is needed.
            await add_rules(self._client, () if self._is_stale else needing_rules)
            return False
        # A stale check needs a quorum from here on. It cannot leave the search out, because the query that waits for it
        # may look something up in the index, which would set the flag without any search.
        self._is_stale = False
        await self._search_and_flag(indexes)
        await add_rules(self._client, [*indexes, *needing_rules])
        return True

    async def _search_and_flag(self, indexes: list[StoredIndex]) -> None:
        """Have these indexes built and set their flags, or raise HarmfulChange if rows share a value.

        The old release goes on writing meanwhile, so we search twice. The first search comes before the flags, because
        a flag refuses some writes of the old release, and would stay if this process were killed. Once the flags are
        set, no new duplicate can arise, and the second search finds those that were written in between.
        """
        undefined = await self._lacking(indexes, lambda index: index.key)
        await self._write({index.key: index.definition.value for index in undefined})
        try:
            await self._refuse_duplicates(indexes)
            await self._write({index.unique_flag: b"" for index in await self._unflagged(indexes)})
            await self._refuse_duplicates(indexes)
        except HarmfulChange:
            # We take the flags back, so that the old release, which goes on serving, can write as before.
            unflagged = {*await self._unflagged(indexes)}
            await self._write({index.unique_flag: None for index in indexes if index not in unflagged})
            raise

    async def _unflagged(self, indexes: list[StoredIndex]) -> list[StoredIndex]:
        return await self._lacking(indexes, lambda index: index.unique_flag)

    async def _lacking(self, indexes: list[StoredIndex], key_of: Callable[[StoredIndex], str]) -> list[StoredIndex]:
        """Return the indexes for which the store lacks `key_of(index)`, such as the key of the definition or flag."""
        found = []
        for batch in _batches(indexes, _INDEXES_AT_ONCE):
            rows = (await self._fetch(Fetch(keys=[*map(key_of, batch)], pages=[], counts=[]))).rows
            found += [index for index, (value, _) in zip(batch, rows, strict=True) if value is None]
        return found

    async def _write(self, writes: dict[str, bytes | None]) -> None:
        """Put these keys, and delete those whose value is None."""
        for batch in _batches([*writes], _INDEXES_AT_ONCE):
            pairs = [(key, writes[key]) for key in batch]
            steps = [Delete(key) if value is None else Put(key, value) for key, value in pairs]
            # If the store is too full for an index, calls scan the table instead, which keeps new values unique too.
            # `decoded` raises the error that the answer may hold.
            with suppress(StoreFull):
                decoded(await Client.propose(self._client, ForStore(txn([], steps))), Answered)
                self.heard_at = monotonic()

    async def _refuse_duplicates(self, indexes: list[StoredIndex]) -> None:
        found: list[str] = []
        for batch in _batches(indexes, _INDEXES_AT_ONCE):
            found += filter(None, await asyncio.gather(*map(self._duplicates, batch)))
            if len(found) >= _NAMED_PAIRS:
                break
        if found:
            raise self._refusal(
                f"rows share a value in a new unique index:{''.join(found[:_NAMED_PAIRS])}\nChange or delete one row "
                "of each pair with the previous release, or with `quorate kv put` or `quorate kv delete`. To list all "
                "such rows, declare the index with index= instead of unique=, and call its duplicates()"
            )

    async def _duplicates(self, index: StoredIndex) -> str:
        """Wait until an index is built, and return a line that names the first two rows that share a value, or ""."""
        assert index.layout, "the class has declared it"
        start, end = index.span()
        has_more = await becomes_ready(self._fetch, index)  # If the servers do not build it, there is no search.
        with suppress(IndexUnready):  # Somebody has dropped the index during the search.
            while has_more:
                # The answer has two rows that share a value, or else the last row that was compared. The next page
                # begins with that row again, because its duplicate may be the row after it.
                search = DuplicateFetch(keys=[], pages=[_ascending(start, end, ROWS_READ_MAX)], counts=[])
                [(rows, has_more)] = (await self._fetch(search)).pages
                keys = [key for key, _ in rows]
                if len(keys) > 1:
                    return f"\n- {index.layout.label}: {index.row_key(keys[0])!r} and {index.row_key(keys[1])!r}"
                start = keys[0] if keys else end
        return ""

    # --- requests -----------------------------------------------------------------------------------------------------

    async def _count(self, spans: list[Range]) -> list[int]:
        """Return the number of keys in each range."""
        return (await self._fetch(Fetch(keys=[], pages=[], counts=spans))).counts

    async def _first_pages(self, spans: list[Range]) -> list[Rows]:
        """Return for each range its first keys with their values, and whether more follow."""
        pages = [_ascending(start, end, _PAGE_ROWS) for start, end in spans]
        return (await self._fetch(Fetch(keys=[], pages=pages, counts=[]))).pages

    async def _fetch(self, query: Fetch) -> Fetched:
        """Read from the leader, or from one server's copy if the check is stale.

        We call the methods of the class `Client`, so that a test which wraps its own client's `read` sees only its own
        requests.
        """
        request = ForStore(encode(query))
        if self._is_stale:
            result = (await Client.read_stale(self._client, request)).answer
        else:
            result = await Client.read(self._client, request)
        self.heard_at = monotonic()
        answer: Fetched = decoded(result, Fetched)
        return answer


def _ascending(start: str, end: str, limit: int) -> PageRequest:
    """Return the request for the first `limit` rows of a range, in rising order."""
    return start, end, False, limit


def _registry_in(lists: list[Row]) -> Registry:
    """Join the lists into one registry. The list that this client writes goes last, so its entries count as later."""
    return Registry.decode(*(value for value, _ in reversed(lists)))


def _batches[T](items: list[T], size: int) -> Iterator[list[T]]:
    return (items[at : at + size] for at in range(0, len(items), size))
