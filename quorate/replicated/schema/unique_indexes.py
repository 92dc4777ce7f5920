"""Has the servers enforce a new release's unique indexes, as the third step of its check (store_check.py).

The servers learn of an index from three kinds of key. Say that a release adds `unique=["email"]` to the table `users`:

- They build the index once its definition is stored beside the table. We then search it for rows that share an email.
- They keep it unique once it also has its flag.
- Those two cover `users` in one instance. A rule of the whole class has the servers give the definition and the flag to
  all instances, also to those that have no rows yet.

An `IndexLayout` is an index as the class declares it, and a `StoredIndex` is that index in one instance.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorate.client import Client
from quorate.errors import HarmfulChange
from quorate.replicated.calls.early_builds import add_rules, becomes_ready, class_prefix
from quorate.replicated.calls.links import IndexUnready
from quorate.replicated.schema.class_schema import ClassSchema, DeclaredIndex
from quorate.replicated.schema.compatibility import still_unique
from quorate.replicated.schema.findings import SchemaFinding
from quorate.replicated.schema.registry import SchemaVersion
from quorate.replicated.schema.store_access import INDEXES_AT_ONCE, StoreAccess, ascending, batches
from quorate.replicated.transactions.index_reads import StoredIndex, stored_index
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import ROWS_READ_MAX, DuplicateFetch, Fetch
from storage.kv.messages.index_entries import definition_in
from storage.kv.messages.layout import RULES, UNIQUE_FLAG, is_rule

_NAMED_PAIRS: Final = 5
"""A refusal names at most so many pairs of rows that share a unique value."""


class UniqueIndexes:
    """The unique indexes of a class, during one check. prefix: the prefix of the keys of one instance of the class."""

    def __init__(self, client: Client, declared: ClassSchema, prefix: str, store: StoreAccess) -> None:
        self._client, self._declared, self._prefix, self._store = client, declared, prefix, store

    def enforceable(self) -> list[DeclaredIndex]:
        """Return the unique indexes whose values the servers can take from the stored JSON."""
        indexes = self._declared.indexes
        return [index for index in indexes if index.layout.is_unique and index.layout.is_stored_as_indexed]

    async def of_removed_fields(self, removed: list[str]) -> dict[SchemaFinding, str]:
        """Return a finding for each removed field that the servers still keep unique, with the key of its index.

        The servers would file each new row under the field's old default, and so refuse all but the first.

        removed: paths such as "users.email".
        """
        fields = sorted({path.partition(".")[0] for path in removed})
        if not fields:
            return {}
        # `folders` maps each prefix under which definitions may be stored to the name of their table.
        folders = {table.index_folder: table.field for table in await self._store.tables() if table.field in fields}
        # A rule also holds in the tables that have no rows yet. Only a client that may read the whole class sees it.
        if self._store.scope == class_prefix(self._prefix):
            folders |= {f"{self._store.scope}{RULES}{field}/": field for field in fields}
        found: dict[SchemaFinding, str] = {}
        for batch in batches([*folders], INDEXES_AT_ONCE):
            pages = await self._store.first_pages([(folder, prefix_end(folder)) for folder in batch])
            for folder, (rows, _) in zip(batch, pages, strict=True):
                stored = dict(rows)
                for key, value in rows:
                    definition = definition_in(value)
                    # A rule is always unique, and any other definition only with its flag.
                    if definition is None or not (is_rule(key) or key + UNIQUE_FLAG in stored):
                        continue
                    if finding := still_unique(self._declared.name, folders[folder], definition.parts, removed):
                        found.setdefault(finding, key)
        return found

    async def enforce(self, entries: list[SchemaVersion]) -> bool:
        """Have the servers enforce the class's unique indexes, or raise HarmfulChange if rows share a value.

        Returns whether any index had to be searched for such rows.
        """
        unique, indexes = self.enforceable(), list[StoredIndex]()
        for path in await self._store.tables():
            indexes += [stored_index(layout, path.table) for table, layout in unique if table == path.field]
        unflagged = {*await self._unflagged(indexes)}
        # A new index is searched even if it has its flag, because another process of this release may have set that and
        # still be searching. Without any entries we cannot tell which indexes are new, and go by the flags alone.
        new = {index.layout for index in self._declared.new_indexes(entries, is_unique=True)} if entries else set()
        indexes = [index for index in indexes if index in unflagged or index.layout in new]
        # Each new index gets a rule, even if no instance has rows for it yet. The first rows may be written after a
        # rollback, by a release that does not know the index and would set no flag. `add_rules` takes the index of any
        # instance, so we use our own.
        needing_rules = [stored_index(layout, f"{self._prefix}{table}/") for table, layout in unique if layout in new]
        if not indexes:  # Each table with rows has its flags already, so no search is needed.
            await add_rules(self._client, () if self._store.is_stale else needing_rules)
            return False
        # A stale check needs a quorum from here on. It cannot leave the search out, because the query that waits for it
        # may look something up in the index, which would set the flag without any search.
        self._store.is_stale = False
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
        await self._store.write({index.key: index.definition.value for index in undefined})
        try:
            await self._refuse_duplicates(indexes)
            await self._store.write({index.unique_flag: b"" for index in await self._unflagged(indexes)})
            await self._refuse_duplicates(indexes)
        except HarmfulChange:
            # We take the flags back, so that the old release, which goes on serving, can write as before.
            unflagged = {*await self._unflagged(indexes)}
            await self._store.write({index.unique_flag: None for index in indexes if index not in unflagged})
            raise

    async def _unflagged(self, indexes: list[StoredIndex]) -> list[StoredIndex]:
        return await self._lacking(indexes, lambda index: index.unique_flag)

    async def _lacking(self, indexes: list[StoredIndex], key_of: Callable[[StoredIndex], str]) -> list[StoredIndex]:
        """Return the indexes for which the store lacks `key_of(index)`, such as the key of the definition or flag."""
        found = []
        for batch in batches(indexes, INDEXES_AT_ONCE):
            rows = (await self._store.fetch(Fetch(keys=[*map(key_of, batch)], pages=[], counts=[]))).rows
            found += [index for index, (value, _) in zip(batch, rows, strict=True) if value is None]
        return found

    async def _refuse_duplicates(self, indexes: list[StoredIndex]) -> None:
        found: list[str] = []
        for batch in batches(indexes, INDEXES_AT_ONCE):
            found += filter(None, await asyncio.gather(*map(self._first_duplicate, batch)))
            if len(found) >= _NAMED_PAIRS:
                break
        if found:
            raise self._declared.refusal(
                f"rows share a value in a new unique index:{''.join(found[:_NAMED_PAIRS])}\nChange or delete one row "
                "of each pair with the previous release, or with `quorate kv put` or `quorate kv delete`. To list all "
                "such rows, declare the index with index= instead of unique=, and call its duplicates()"
            )

    async def _first_duplicate(self, index: StoredIndex) -> str | None:
        """Wait until an index is built, and return a line that names the first two rows that share a value, if any."""
        assert index.layout, "the class has declared it"
        start, end = index.span()
        has_more = await becomes_ready(self._store.fetch, index)  # If the servers do not build it, there is no search.
        with suppress(IndexUnready):  # Somebody has dropped the index during the search.
            while has_more:
                # The answer has two rows that share a value, or else the last row that was compared. The next page
                # begins with that row again, because its duplicate may be the row after it.
                search = DuplicateFetch(keys=[], pages=[ascending(start, end, ROWS_READ_MAX)], counts=[])
                [(rows, has_more)] = (await self._store.fetch(search)).pages
                keys = [key for key, _ in rows]
                if len(keys) > 1:
                    return f"\n- {index.layout.label}: {index.row_key(keys[0])!r} and {index.row_key(keys[1])!r}"
                start = keys[0] if keys else end
        return None
