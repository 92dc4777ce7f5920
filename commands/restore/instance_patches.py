"""Compares an instance with its backup while it still serves, so that the servers have to replace only what differs.

Calls change rows during the comparison. So we also follow the store's history, and patch each row that has changed
since the comparison began. The last look at the history comes during a hold, when calls cannot write.

Only tables are compared. All other keys are replaced as a whole, because a hold does not stop consumers from taking
jobs, or delayed jobs from becoming due. In this file, keys lack the instance's prefix, as they do in a part.
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import groupby
from typing import Final

from commands.restore.instance_parts import PART_BYTES, PackedParts, PartRow
from storage.kv.messages.etcd_protocol import DeadlinesRequest, EtcdError, RangeFrom, RangeRequest
from storage.kv.messages.keys import Span, key_bytes, prefix_span
from storage.kv.messages.protocol import Changes, Watch, decode_result, encode, etcd_result
from storage.kv.messages.restore_protocol import PART_ROWS_MAX, InstancePatch, encode_instance_part

_CHANGED_KEYS_MAX: Final = 100_000
"""If calls change more rows than this meanwhile, we stop following them, and replace the tables as a whole."""
_LAST_KEY: Final = b"\xff" * 8
"""This sorts after every key of an instance."""
_LEASED: Final = -1
"""Stands for the deadline of a key with a lease, which thus differs from every row of a backup."""


class Patches:
    """Makes the patches of one restore.

    read: asks the cluster a query. tables: the stored names of the class's tables.
    """

    def __init__(self, read: Callable[[bytes], bytes], prefix: str, tables: Iterable[str], backup: PackedParts) -> None:
        self._read, self._prefix, self._backup = read, prefix, backup
        self._tables = sorted(prefix_span(key_bytes(f"{table}/")) for table in tables)
        self._seen_until = etcd_result(read(encode(DeadlinesRequest()))).header.revision
        self._changed: set[bytes] = set()
        """The keys that calls have changed up to the revision `_seen_until`, and that have no later patch."""
        self.is_following = True
        """False once the patches have to cover all keys, so that no later change matters."""

    def of_differences(self) -> Iterator[bytes]:
        """Compare the tables, and yield the parts that replace their differences and all keys outside them."""
        return self._parts(self._differing_spans())

    def of_changes(self, until: int = 0) -> Iterator[bytes]:
        """Yield the parts for the rows that are known to have changed, after following the history up to a revision."""
        self._follow(until)
        if not self.is_following:
            return self._parts(self._tables)
        keys, self._changed = sorted(self._changed), set()
        return self._parts((key, key + b"\0") for key in keys)

    def _differing_spans(self) -> Iterator[Span]:
        """Yield all ranges but those in which a table has the same rows as the backup."""
        after_table = b""
        for table in self._tables:
            yield after_table, table[0]
            yield from self._differences_in(table)
            after_table = table[1]
        yield after_table, _LAST_KEY

    def _differences_in(self, table: Span) -> Iterator[Span]:
        start = None  # Where the present run of differing rows has begun, if there is one.
        # A row that both sides have is in the merged stream twice, and any other row once.
        for row, copies in groupby(merge(self._present_rows(table), self._backup.rows_in(table))):
            if not self.is_following:  # `of_changes` will replace the whole table.
                return
            is_same = len([*copies]) == 2
            if is_same and start:
                yield start, row[0]
            start = None if is_same else start or row[0]
        if start:
            yield start, table[1]

    def _present_rows(self, table: Span) -> Iterator[PartRow]:
        prefix = key_bytes(self._prefix)
        request = RangeRequest(prefix + table[0], prefix + table[1])
        query = RangeFrom(request)
        while self.is_following:
            try:
                page = etcd_result(self._read(encode(query)))
                revision = query.revision or page.revision
                found = etcd_result(self._read(encode(DeadlinesRequest([kv.key for kv in page.kvs], revision))))
            except EtcdError:  # The revision of the first page is gone, as after a change of server.
                self.is_following = False
                return
            for kv, deadline in zip(page.kvs, found.deadlines, strict=True):
                yield kv.key[len(prefix) :], kv.value, _LEASED if kv.lease else deadline
            self._follow(page.revision)
            if not page.next:
                return
            query = RangeFrom(request, page.next, revision)

    def _follow(self, until: int) -> None:
        """Note the rows that calls have changed up to a revision, or else stop following."""
        while self.is_following and self._seen_until < until:
            answer = decode_result(self._read(encode(Watch(self._prefix, is_prefix=True, after=self._seen_until))))
            # The answer is a refusal if the history no longer reaches back so far.
            if not isinstance(answer, Changes) or len(self._changed) > _CHANGED_KEYS_MAX:
                self.is_following = False
                return
            keys = (key_bytes(change.key)[len(key_bytes(self._prefix)) :] for change in answer.changes)
            self._changed.update(key for key in keys if any(start <= key < end for start, end in self._tables))
            self._seen_until = answer.revision

    def _parts(self, spans: Iterable[Span]) -> Iterator[bytes]:
        """Yield the parts that make these ranges, which are in order, equal to the backup."""
        patch, size = InstancePatch([], b"", []), 0
        for start, end in spans:
            first = start  # A range that does not fit into the patch goes on in the next one.
            for row in self._backup.rows_in((start, end)):
                row_size = len(row[0]) + len(row[1])
                if patch.rows and (len(patch.rows) == PART_ROWS_MAX or size + row_size > PART_BYTES):
                    patch.spans.append((first, row[0]))
                    yield encode_instance_part(patch)
                    patch, size, first = InstancePatch([], b"", []), 0, row[0]
                patch.rows.append(row)
                size += row_size
            patch.spans.append((first, end))
            size += len(first) + len(end)
            if len(patch.spans) == PART_ROWS_MAX or size > PART_BYTES:
                yield encode_instance_part(patch)
                patch, size = InstancePatch([], b"", []), 0
        if patch.spans:
            yield encode_instance_part(patch)
