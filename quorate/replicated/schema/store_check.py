"""Looks in the store for what a new version of a class would harm. gate.py decides when.

A release that has served before passes at once. Any other is compared with the release before, and only if that
raises a suspicion are the rows of the affected fields read, in all instances that the client may read.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import suppress
from time import monotonic
from typing import Final, TypeVar

from quorate.client import Client
from quorate.errors import Conflict, HarmfulChange, StoreFull
from quorate.internals import granted_prefixes, may_write, plain_store
from quorate.replicated.calls.early_builds import becomes_ready, class_prefix
from quorate.replicated.calls.links import IndexUnready, decoded
from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.schema.compatibility import CompatibilityCheck, SchemaRisk
from quorate.replicated.schema.diff import Finding, Harm
from quorate.replicated.schema.registry import (
    ClassSchema,
    SchemaVersion,
    entries_in,
    known_as,
    parts_of,
    release_before,
    undone_since,
)
from quorate.replicated.transactions.index_reads import StoredIndex, stored_index
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import ROWS_READ_MAX, DuplicateFetch, Fetch, Fetched, Row
from storage.kv.messages.index_entries import definition_in
from storage.kv.messages.layout import UNIQUE_MARK, KeyPath, key_path_of, shape_keys
from storage.kv.messages.protocol import Answered, Delete, Put, encode, txn
from transport.client.errors import Refused
from transport.protocol import ForStore
from transport.telemetry.logs import logger

T = TypeVar("T")

_PAGE_ROWS: Final = 500
_INDEXES_AT_ONCE: Final = 32
_NAMED_PAIRS: Final = 5

_log = logger("quorate.calls")


class StoreCheck:
    """One look at the store, on the client's loop. prefix: that of any instance.

    is_stale: whether it reads one server's copy, which needs no quorum. It then writes nothing, unless it
        meets a new unique index.
    """

    def __init__(self, client: Client, declared: ClassSchema, prefix: str, *, is_stale: bool) -> None:
        self._client, self._declared, self._is_stale = client, declared, is_stale
        granted = granted_prefixes(client)
        self._keys = [key for key in shape_keys(prefix) if key.startswith(granted)]
        self._scope = of_class if (of_class := class_prefix(prefix)).startswith(granted) else prefix
        self._may_write = not is_stale and may_write(client, self._scope)
        self.heard_at = monotonic()
        """When the servers last answered."""
        self._gone: list[str] = []
        self.brings_index = False
        """Whether the class has an index that no version has had. That is so only for a moment after a deploy."""

    async def has_shapes(self) -> bool:
        """Whether any version has written."""
        return any(value for value, _ in await self._lists())

    async def _lists(self) -> list[Row]:
        return (await self._fetch(Fetch(self._keys, [], []))).rows

    async def plainly_fits(self) -> bool:
        """Whether the shapes alone show that `run` would pass. This writes nothing, and reads no rows."""
        lists = [value for value, _ in await self._lists() if value]
        entries = [one for value in lists[::-1] for one in entries_in(value)]
        known = known_as(self._declared.entry, entries)
        if not lists or self._has_served(known):
            return True
        if self._suspicions(entries, known):
            return False
        return bool(known) or not (self._unique() or self._gone or await self._new_unenforced(entries))

    def _has_served(self, known: SchemaVersion | None) -> bool:
        """Whether this is a restart or a rollback. Releases up to 0.11.0 have not noted their files."""
        return bool(known and (not known.reads or known.has_code_of(self._declared.entry)))

    async def run(self) -> None:
        """Raise HarmfulChange, or prepare the class for its calls."""
        while True:
            lists = await self._lists()
            entries, own = [one for value, _ in lists[::-1] for one in entries_in(value)], self._declared.entry
            known = known_as(own, entries)
            has_read_rows = not self._has_served(known) and await self._judge(entries, known)
            # Other classes enter the list with their first write, so that a query leaves no key.
            if self._may_write and lists[0][0] and (has_read_rows or known):
                try:
                    await self._store(*lists[0])
                except Conflict:
                    continue  # Another process has started at the same moment.
            for finding in self._declared.unenforced if not self._is_stale else ():
                if finding.id not in self._declared.accepted:
                    _log.warning("%s.%s", own.by, finding)
            return

    async def _store(self, value: bytes | None, revision: int) -> None:
        with suppress(StoreFull, Refused):
            if longer := self._declared.added_to(value, is_starting=True):
                await plain_store(self._client).put(self._keys[0], longer, revision=revision)

    async def _judge(self, entries: list[SchemaVersion], known: SchemaVersion | None) -> bool:
        """Raise HarmfulChange if a new release must not serve. Returns whether it took the rows to tell."""
        suspicions = self._suspicions(entries, known)
        found = await self._new_unenforced(entries) | await self._confirmed(suspicions) | await self._left_marks()
        if found := {one: where for one, where in found.items() if one.id not in self._declared.accepted}:
            lines = (f'\n- {one}{where} (if you intend this, add accept=["{one.id}"])' for one, where in found.items())
            raise self._refusal(f"it does not fit the stored data. Change its class statement:{''.join(lines)}")
        self.brings_index |= bool(self._new_indexes(entries, is_unique=False))
        if not known and self._unique() and may_write(self._client, self._scope) and (entries or not self._is_stale):
            return await self._make_unique(entries) or bool(suspicions)
        return bool(suspicions)

    def _suspicions(self, entries: list[SchemaVersion], known: SchemaVersion | None) -> list[SchemaRisk]:
        if not entries:
            return []
        declared, own = self._declared, self._declared.entry
        last = known or release_before(own, entries)
        latest = [release_before(one, entries) for one in {one.program: one for one in entries}.values()]
        live = [one.shape for its in latest for one in (its, *undone_since(its, entries))]
        undone = [] if known else [one.version for one in undone_since(last, entries)]
        suspicions = CompatibilityCheck(own.version, declared.codecs, declared.omitting)
        found = suspicions.all(last.version, undone, live, {path for one in entries for path in one.paths})
        self._gone = suspicions.gone if last.program == own.program else []
        return [one for one in found if not declared.accepts(one.finding)]

    def _new_indexes(self, entries: list[SchemaVersion], *, is_unique: bool) -> list[tuple[str, IndexLayout]]:
        """The indexes that no version has had, or has had as unique ones, each with its table."""
        return [
            (table, layout)
            for table, codec in self._declared.codecs.items()
            for layout in codec.indexes
            if not any(one.has_index(table, parts_of(layout.definition), is_unique=is_unique) for one in entries)
        ]

    def _unique(self) -> list[tuple[str, IndexLayout]]:
        return [
            one for one in self._new_indexes([], is_unique=True) if one[1].is_unique and one[1].is_stored_as_indexed
        ]

    def _refusal(self, why: str) -> HarmfulChange:
        return HarmfulChange(f"this version of {self._declared.entry.by} is refused, because {why}")

    async def _new_unenforced(self, entries: list[SchemaVersion]) -> dict[Finding, str]:
        """A version of 0.10.0 has not noted them, and rows without any shape may be of any version."""

        def has_had(entry: SchemaVersion, path: str) -> bool:
            if entry.facts:
                return path in entry.facts.unenforced
            names = {*path.partition(".")[2].split("+")}
            return any(names <= entry.shape.records[one].fields.keys() for one in entry.shape.holders(path))

        found = [one for one in self._declared.unenforced if one.id not in self._declared.accepted]
        all_keys = Fetch([], [], [(self._scope, prefix_end(self._scope))])
        if found and not entries and (await self._fetch(all_keys)).counts[0]:
            return {}
        return {one: "" for one in found if not any(has_had(entry, one.path) for entry in entries)}

    # --- reading rows -------------------------------------------------------------------------------------------------

    async def _confirmed(self, suspicions: list[SchemaRisk]) -> dict[Finding, str]:
        """The findings that the stored data bears out, each with an example."""
        found = {one.finding: "" for one in suspicions if not one.field}
        if not (suspicions := [one for one in suspicions if one.field]):
            return found
        waiting = [one for one in suspicions if one.is_shown_by]
        fields, absences = {one.field for one in waiting}, [one for one in suspicions if not one.is_shown_by]
        instances: dict[str, None] = {}
        async for key, path, value in self._values(fields):
            if absences:
                instances[path.folder] = None
            for one in waiting if path.field in fields and path.state != "errors" else ():
                if one.field == path.field and one.is_shown_by and one.is_shown_by(path.row, value):
                    found[one.finding] = f"; see {key!r}"
                    waiting = [other for other in waiting if other is not one]
                    fields &= {other.field for other in waiting}
            if not (waiting or absences):
                break
        for one in absences:
            for some in _in_parts([*instances], _PAGE_ROWS):
                spans = [(at + one.field, f"{at}{one.field}\0") for at in some]
                rows = (await self._fetch(Fetch([], [], spans))).counts
                if 0 in rows:
                    found[one.finding] = f"; see {some[rows.index(0)]!r}"
                    break
        return found

    async def _values(self, fields: Collection[str]) -> AsyncIterator[tuple[str, KeyPath, bytes]]:
        """All values of these fields, and the first values of each other field. The caller may take fields away."""
        start, end = self._scope, prefix_end(self._scope)
        while True:
            rows, has_more = (await self._fetch(Fetch([], [(start, end, False, _PAGE_ROWS)], []))).pages[0]
            path = None
            for key, value in rows:
                if path := key_path_of(key):
                    yield key, path, value
            if not has_more:
                return
            start = prefix_end(path.table) if path and path.is_row and path.field not in fields else rows[-1][0] + "\0"

    # --- unique indexes -----------------------------------------------------------------------------------------------

    async def _tables(self) -> list[KeyPath]:
        """Those that have rows."""
        return [*{path.table: path async for _, path, _ in self._values(()) if path.is_row}.values()]

    async def _left_marks(self) -> dict[Finding, str]:
        """The servers index a row without a field under its last default, so all new rows would be duplicates."""
        found, fields = {}, {path.partition(".")[0] for path in self._gone if path.count(".") == 1}
        for table in [one for one in await self._tables() if one.field in fields] if fields else ():
            span = table.index_folder, prefix_end(table.index_folder), False, _PAGE_ROWS
            stored = dict((await self._fetch(Fetch([], [span], []))).pages[0][0])
            for key, value in stored.items():
                parts = definition.parts if key + UNIQUE_MARK in stored and (definition := definition_in(value)) else ()
                gone = [one for one in parts if f"{table.field}.{one.name}" in self._gone]
                if gone and all(one.default not in (None, b"null") for one in gone):
                    command = " ".join(
                        ["quorate index drop", table.name, table.field, *(str(one.name) for one in parts)]
                    )
                    advice = f"first ship a release that keeps the field without the index, and run `{command}`"
                    finding = Finding(
                        f"{table.field}.{gone[0].name}", Harm.INDEX, "it is gone, but still unique", advice
                    )
                    found[finding] = f"; see {key!r}"
        return found

    async def _make_unique(self, entries: list[SchemaVersion]) -> bool:
        """Mark the indexes in each table that has rows; returns whether any is new. Duplicates raise HarmfulChange.

        The servers enforce a mark only in a ready index, so the search that counts comes after the marks. But a first
        search comes before them, because a mark refuses the old release's writes, and this process may be killed.
        """
        unique, new = self._unique(), {one for _, one in self._new_indexes(entries, is_unique=True)}
        indexes = [
            stored_index(one, at.table) for at in await self._tables() for name, one in unique if name == at.field
        ]
        unmarked = {*await self._lacking(indexes, lambda one: one.mark)}
        # The mark of a new index may be that of a process that is still searching.
        if not (indexes := [one for one in indexes if one in unmarked or (entries and one.layout in new)]):
            return False
        self._is_stale = False  # A lookup would mark the index, so even a stale query has to wait for this.
        await self._write({one.key: one.definition.value for one in await self._lacking(indexes, lambda one: one.key)})
        try:
            await self._refuse_duplicates(indexes)
            await self._write({one.mark: b"" for one in await self._lacking(indexes, lambda one: one.mark)})
            await self._refuse_duplicates(indexes)
        except HarmfulChange:
            unmarked = {*await self._lacking(indexes, lambda one: one.mark)}
            await self._write({one.mark: None for one in indexes if one not in unmarked})
            raise
        return True

    async def _lacking(self, indexes: list[StoredIndex], key_of: Callable[[StoredIndex], str]) -> list[StoredIndex]:
        found = []
        for some in _in_parts(indexes, _INDEXES_AT_ONCE):
            rows = (await self._fetch(Fetch([*map(key_of, some)], [], []))).rows
            found += [one for one, (value, _) in zip(some, rows, strict=True) if value is None]
        return found

    async def _write(self, writes: dict[str, bytes | None]) -> None:
        for some in _in_parts([*writes], _INDEXES_AT_ONCE):
            steps = [Delete(key) if (value := writes[key]) is None else Put(key, value) for key in some]
            with suppress(StoreFull):  # Calls then scan the table, which keeps new values unique.
                decoded(await Client.propose(self._client, ForStore(txn([], steps))), Answered)
                self.heard_at = monotonic()

    async def _refuse_duplicates(self, indexes: list[StoredIndex]) -> None:
        found: list[str] = []
        for some in _in_parts(indexes, _INDEXES_AT_ONCE):
            found += filter(None, await asyncio.gather(*map(self._duplicates, some)))
            if len(found) >= _NAMED_PAIRS:
                break
        if found:
            raise self._refusal(
                f"rows share a value in a new unique index:{''.join(found[:_NAMED_PAIRS])}\nChange or delete one row "
                "of each pair with the previous release, or with `quorate kv put` or `quorate kv delete`. To list all "
                "such rows, declare the index with index= instead of unique=, and call its duplicates()"
            )

    async def _duplicates(self, index: StoredIndex) -> str:
        """The first two rows that share a value, as a line of the error."""
        assert index.layout, "the class has declared it"
        (start, end), has_more = index.span(), await becomes_ready(self._fetch, index)
        with suppress(IndexUnready):  # Somebody has dropped it.
            while has_more:
                search = DuplicateFetch([], [(start, end, False, ROWS_READ_MAX)], [])
                rows, has_more = (await self._fetch(search)).pages[0]
                if len(rows) > 1:
                    return f"\n- {index.layout.label}: {index.row_key(rows[0][0])!r} and {index.row_key(rows[1][0])!r}"
                start = rows[0][0] if rows else end
        return ""

    async def _fetch(self, query: Fetch) -> Fetched:
        """As with `plain_store`, a test that wraps the client's `read` sees only its own requests."""
        request = ForStore(encode(query))
        if self._is_stale:
            result = (await Client.read_stale(self._client, request)).answer
        else:
            result = await Client.read(self._client, request)
        self.heard_at = monotonic()
        answer: Fetched = decoded(result, Fetched)
        return answer


def _in_parts(items: list[T], size: int) -> Iterator[list[T]]:
    return (items[at : at + size] for at in range(0, len(items), size))
