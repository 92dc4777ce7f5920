"""`StoreSource`: transactions on a key-value store in this process, with the servers' rules and limits.

`in_memory()` and local copies read through it. All rows are at hand, so a run is never stopped for a fetch.

This source also does what the servers and the client would do together: it defines and builds an index when a lookup
first needs it, and applies the commit.
"""

from itertools import islice

from quorate.replicated.encoding.index_layout import ScannedDefinition
from quorate.replicated.transactions.commit_encoding import commit_of, encode_commit
from quorate.replicated.transactions.index_reads import StoredIndex, definition_put
from quorate.replicated.transactions.transaction import Transaction, prefix_end
from quorate.results import result_of
from storage.kv.messages.claim_protocol import Claimed
from storage.kv.messages.commit_protocol import (
    Fetch,
    Fetched,
    OffsetFetch,
    OffsetPage,
    PageRequest,
    Range,
    Rows,
    Unindexed,
)
from storage.kv.messages.keys import key_bytes, key_text
from storage.kv.messages.protocol import Changed, decode_result, encode
from storage.kv.state.indexes import AT_ONCE_ROWS
from storage.kv.state.stored_values import value_of
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL


def finish_builds(store: KeyValueStore) -> None:
    """Finish building all indexes now.

    Servers build an index in steps, as the log's time passes. No such time passes during a call in memory, so a lookup
    would wait for ever.
    """
    keys = store.keyspace
    while keys.indexes.building:
        keys.indexes.step(keys.stored_values, 1_000)  # This is the number of rows in a step. Any size would do.


class StoreSource:
    """The present state of a store.

    It keeps no earlier revisions, so the caller must not let the store change between a transaction's first read and
    its commit.
    """

    def __init__(self, store: KeyValueStore) -> None:
        self.store = store
        # There are no older servers to wait for, so the store gets all features of this release.
        store.at_cluster_level(LEVEL)

    @property
    def revision(self) -> int | None:
        """The revision at which it reads."""
        return self.store.revision

    def get(self, key: str) -> bytes | None:
        """The value of a key, or None."""
        stored = self.store.keyspace.stored(key_bytes(key))
        return stored and value_of(stored)

    def page(self, start: str, end: str, reverse: bool, limit: int, /) -> Rows:
        """The first rows of a range, and whether more follow."""
        pairs = self.store.keyspace.pairs((key_bytes(start), key_bytes(end)), reverse=reverse)
        rows = [(key_text(key), value_of(stored)) for key, stored in islice(pairs, limit)]
        return rows, next(pairs, None) is not None

    def count(self, start: str, end: str) -> int:
        """How many rows a range has."""
        return self.store.keyspace.count((key_bytes(start), key_bytes(end)))

    def lookup(self, index: StoredIndex, page: PageRequest, /) -> Rows | None:
        """A page of an index's sort keys; None if the store cannot have this index."""
        answer = self._ask(index, encode(Fetch([], [page], [])))
        return answer.pages[0] if answer else None

    def count_sort_keys(self, index: StoredIndex, span: Range, /) -> int | None:
        """How many sort keys a range of an index has; None if the store cannot have this index."""
        answer = self._ask(index, encode(Fetch([], [], [span])))
        return answer.counts[0] if answer else None

    def page_at(self, index: StoredIndex | None, page: OffsetPage, /) -> Rows | None:
        """A page that begins at an offset; None if the store cannot have this index."""
        query = encode(OffsetFetch([], [page], []))
        answer = self._ask(index, query) if index else decode_result(self.store.read(query))
        return answer.pages[0] if isinstance(answer, Fetched) else None

    def build_if_large(self, index: StoredIndex) -> None:
        """Build an index that is not defined yet, unless its table is small or servers cannot keep it.

        A store in memory calls this after each write, so that a test meets the same costs and limits as on a cluster.
        There, a large table gets its indexes before the first lookup. The index of a table with up to AT_ONCE_ROWS rows
        can wait, because it is ready as soon as it is defined. The probe is only a query that makes `_ask` build the
        index.
        """
        is_lacking = type(index.definition) is not ScannedDefinition and self.get(index.key) is None
        if is_lacking and self.count(index.table, prefix_end(index.table)) > AT_ONCE_ROWS:
            self._ask(index, encode(index.probe()))

    def _ask(self, index: StoredIndex, query: bytes) -> Fetched | None:
        """Answer a query of an index, which is first defined and built if that is needed and possible."""
        answer = decode_result(self.store.read(query))
        # The index is "missing" if it is not defined, and "building" if it is not ready. It is "unavailable" if the
        # store cannot keep it, as when its table has too many indexes, and the run then scans the table.
        if isinstance(answer, Unindexed) and answer.state != "unavailable":
            if answer.state == "missing":
                self.store.apply(definition_put(index))
            finish_builds(self.store)
            answer = decode_result(self.store.read(query))
        return answer if isinstance(answer, Fetched) else None

    def commit(self, transaction: Transaction) -> int:
        """Make the writes of a transaction; returns the store's revision."""
        if not transaction.writes:
            return self.store.revision
        # `commit_of` takes the writes from `pending`, which the runs of a batch share. `keep` puts ours there.
        transaction.keep()
        answer = self.store.apply(encode_commit(commit_of([transaction], self, self.store.revision)))
        if not transaction.claim:
            return result_of(answer, Changed).revision
        # The transaction ends a consumer's job, and its `claim` has asked for the queue's next items. The consumer
        # finds those in `pending.claimed`.
        claimed = transaction.pending.claimed = result_of(answer, Claimed)
        return claimed.revision
