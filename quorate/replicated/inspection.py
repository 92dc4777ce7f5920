"""Looks in the store for what a new version of a class would harm. admission.py decides when.

A version that is in the list of shapes has run before, and passes at once. Any other is compared with that list, and
only if that raises a suspicion are the rows of the affected fields read, in all instances that the client may read.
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
from quorate.replicated.calls.links import IndexUnready, decoded
from quorate.replicated.early_builds import becomes_ready, class_prefix
from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.misreadings import Rename, Suspicion, Suspicions, rename_guard
from quorate.replicated.encoding.shape_changes import Finding
from quorate.replicated.stored_shapes import (
    AnnotatedShape,
    Declaration,
    entries_in,
    in_turns,
    is_rolled_back_to,
    parts_of,
)
from quorate.replicated.transactions.index_reads import StoredIndex, stored_index
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import ROWS_READ_MAX, DuplicateFetch, Fetch, Fetched, Row
from storage.kv.messages.layout import KeyPath, key_path_of, shape_keys
from storage.kv.messages.protocol import Answered, Delete, Put, encode, txn
from transport.client.errors import Refused
from transport.protocol import ForStore
from transport.telemetry.logs import logger

T = TypeVar("T")

_PAGE_ROWS: Final = 500
_INDEXES_AT_ONCE: Final = 32
_NAMED_PAIRS: Final = 5

_log = logger("quorate.calls")


class Inspection:
    """One look at the store, on the client's loop. prefix: that of any instance.

    is_stale: whether it reads one server's copy, which needs no quorum. It then writes nothing, unless it
        meets a new unique index.
    """

    def __init__(self, client: Client, declared: Declaration, prefix: str, *, is_stale: bool) -> None:
        self._client, self._declared, self._is_stale = client, declared, is_stale
        granted = granted_prefixes(client)
        self._keys = [key for key in shape_keys(prefix) if key.startswith(granted)]
        self._scope = of_class if (of_class := class_prefix(prefix)).startswith(granted) else prefix
        self._may_write = not is_stale and may_write(client, self._scope)
        self.heard_at = monotonic()
        """When the servers last answered."""
        self.renames: list[Rename] = []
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
        if not lists or any(one.stands_for(self._declared.entry) for one in entries):
            return True
        return not (self._suspicions(entries) or self._new_unique(entries) or await self._new_unenforced(entries))

    async def run(self) -> None:
        """Raise HarmfulChange, or prepare the class for its calls."""
        while True:
            lists = await self._lists()
            entries, own = [one for value, _ in lists[::-1] for one in entries_in(value)], self._declared.entry
            known = next((one for one in entries if one.stands_for(own)), None)
            try:
                has_read_rows = not known and await self._judge(entries, has_list=any(value for value, _ in lists))
                # Other classes enter the list with their first write, so that a query leaves no key.
                has_news = known and (not known.traits or is_rolled_back_to(known, entries))
                if self._may_write and lists[0][0] and (has_read_rows or has_news):
                    await self._store(*lists[0])
            except Conflict:
                continue  # Another process has started at the same moment.
            self._guard([*entries, own])
            for finding in self._declared.unenforced if not self._is_stale else ():
                if finding.id not in self._declared.accepted:
                    _log.warning("%s.%s", own.by, finding)
            return

    async def _store(self, value: bytes | None, revision: int) -> None:
        with suppress(StoreFull, Refused):
            if longer := self._declared.added_to(value, self.renames, is_starting=True):
                await plain_store(self._client).put(self._keys[0], longer, revision=revision)

    async def _judge(self, entries: list[AnnotatedShape], *, has_list: bool) -> bool:
        """Raise HarmfulChange if a new version must not serve. Returns whether it took the rows to tell."""
        suspicions = self._suspicions(entries)
        self.renames = [one.rename for one in suspicions if one.rename]
        found = await self._new_unenforced(entries) | (await self._confirmed(suspicions) if suspicions else {})
        if found:
            lines = (f'\n- {one}{where} (if you intend this, add accept=["{one.id}"])' for one, where in found.items())
            raise self._refusal(f"it does not fit the stored data. Change its class statement:{''.join(lines)}")
        self.brings_index |= bool(self._new_indexes(entries, is_unique=False))
        unique = self._new_unique(entries)
        if unique and may_write(self._client, self._scope) and (has_list or not self._is_stale):
            self._is_stale = False  # A lookup would mark the index, so even a stale query has to wait for this.
            await self._make_unique(unique, has_list=has_list)
        return bool(suspicions or unique)

    def _suspicions(self, entries: list[AnnotatedShape]) -> list[Suspicion]:
        declared, versions = self._declared, [one.version for one in in_turns(entries)]
        suspicions = Suspicions(versions, declared.entry.version, declared.codecs, declared.factories).all()
        return [one for one in suspicions if one.finding.id not in declared.accepted]

    def _new_indexes(self, entries: list[AnnotatedShape], *, is_unique: bool) -> list[tuple[str, IndexLayout]]:
        """The indexes that no version has had, or has had as unique ones, each with its table."""
        return [
            (table, layout)
            for table, codec in self._declared.codecs.items()
            for layout in codec.indexes
            if not any(one.has_index(table, parts_of(layout.definition), is_unique=is_unique) for one in entries)
        ]

    def _new_unique(self, entries: list[AnnotatedShape]) -> dict[str, list[IndexLayout]]:
        unique: dict[str, list[IndexLayout]] = {}
        for table, layout in self._new_indexes(entries, is_unique=True):
            if layout.is_unique and layout.is_stored_as_indexed:
                unique.setdefault(table, []).append(layout)
        return unique

    def _refusal(self, why: str) -> HarmfulChange:
        return HarmfulChange(f"this version of {self._declared.entry.by} is refused, because {why}")

    def _guard(self, entries: list[AnnotatedShape]) -> None:
        ended = {path for one in entries for path in one.shape.dropped}
        for rename in {*self.renames, *(rename for one in entries for rename in one.renames)}:
            path, *names = rename
            if ended.isdisjoint(f"{path}.{name}" for name in names) and (
                guard := rename_guard(self._declared.shape(), rename)
            ):
                self._declared.codecs[path.partition(".")[0]].guard_with(rename, guard)

    async def _new_unenforced(self, entries: list[AnnotatedShape]) -> dict[Finding, str]:
        """A version of 0.10.0 has not noted them, and rows without any shape may be of any version."""

        def has_had(entry: AnnotatedShape, path: str) -> bool:
            if entry.traits:
                return path in entry.traits.unenforced
            names = {*path.partition(".")[2].split("+")}
            return any(names <= entry.shape.records[one].fields.keys() for one in entry.shape.holders(path))

        found = [one for one in self._declared.unenforced if one.id not in self._declared.accepted]
        all_keys = Fetch([], [], [(self._scope, prefix_end(self._scope))])
        if found and not entries and (await self._fetch(all_keys)).counts[0]:
            return {}
        return {one: "" for one in found if not any(has_had(entry, one.path) for entry in entries)}

    # --- reading rows -------------------------------------------------------------------------------------------------

    async def _confirmed(self, suspicions: list[Suspicion]) -> dict[Finding, str]:
        """The findings that the stored data bears out, each with an example."""
        found, waiting = dict[Finding, str](), [one for one in suspicions if one.is_shown_by]
        fields, absences = {one.field for one in waiting}, [one for one in suspicions if not one.is_shown_by]
        instances: dict[str, None] = {}
        async for key, path, value in self._values(fields):
            if absences:
                instances[path.folder] = None
            for one in waiting if path.field in fields and path.state != "errors" else ():
                if one.field == path.field and one.is_shown_by and one.is_shown_by(value):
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

    # --- new unique indexes -------------------------------------------------------------------------------------------

    async def _make_unique(self, layouts: dict[str, list[IndexLayout]], *, has_list: bool) -> None:
        """Define the indexes in each instance whose table has rows. Raises HarmfulChange for duplicates.

        The servers enforce a mark only in a ready index, so the search that counts comes after the marks. But a first
        search comes before them, because a mark refuses the old release's writes, and this process may be killed.
        """
        tables = {path.table: path.field async for _, path, _ in self._values(()) if path.is_row}
        indexes = [stored_index(one, table) for table, name in tables.items() for one in layouts.get(name, ())]
        undefined = await self._lacking(indexes, lambda one: one.key)
        if indexes and not has_list:
            # The rows of a restore can come without their shapes, but their indexes show that these are not new.
            old = {one.layout for one in {*indexes}.difference(undefined)}
            indexes = undefined = [one for one in indexes if one.layout not in old]
            if indexes:
                with suppress(StoreFull):  # The next inspection must not take our definitions for such a sign.
                    await plain_store(self._client).put(self._keys[0], b"[]", revision=0)
            elif await self.has_shapes():
                raise Conflict("another process has defined them")
        await self._write({one.key: one.definition.value for one in undefined})
        try:
            await self._refuse_duplicates(indexes)
            await self._write({one.mark: b"" for one in await self._lacking(indexes, lambda one: one.mark)})
            await self._refuse_duplicates(indexes)
        except HarmfulChange:
            unmarked = {*await self._lacking(indexes, lambda one: one.mark)}
            await self._write({one.mark: None for one in indexes if one not in unmarked})
            raise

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
