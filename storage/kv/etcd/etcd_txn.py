"""One transaction of etcd's API, from its comparisons to its commit.

1. All comparisons, nested ones too, see the state before the transaction. They choose the operations.
2. The chosen operations are checked, and then done in order. Each sees what those before it did, because they change
   the store's stored values at once. The revision, the history, the leases and the indexes follow only at the commit.
3. The keys that a transaction visits and the bytes of its answer are limited. If it exceeds a limit, or would put a
   duplicate into a unique index, the stored values are changed back. That happens alike on every server.
4. A read at a given revision is checked but left empty, and the gateway fills it in (actors/web/etcd/store_client.py).
   Servers keep different amounts of history. But they all store the answer in the client's session, in case the command
   is sent again, so that answer must not depend on the history.

The `check_` functions and `value_and_lease` also serve the single requests of etcd_commands.py.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

from storage.kv.etcd import etcd_rules as rules
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.etcd_protocol import EtcdError, KeyValue, ResponseHeader, ResponseOp
from storage.kv.messages.keys import span_of
from storage.kv.messages.protocol import TXN_ANSWER_BYTES_MAX
from storage.kv.state.keyspace import Keyspace, PendingDelete
from storage.kv.state.stored_values import next_stored, value_of
from storage.kv.tables.unique import why_duplicate
from storage.levels import SCHEDULER_LEVEL
from transport import frozen_texts

_RANGE_VISITS: Final = 32
"""Finding the start of a range, and counting it, costs about as much as this many keys."""
DELETED_KEY_WEIGHT: Final = 4
"""A deleted key counts this many times, so that the change fits into one frame for a watcher, also spelled as text."""


class _Branch(NamedTuple):
    """The operations that a transaction's comparisons have chosen. A nested transaction is a branch among them."""

    succeeded: bool
    steps: list[etcd.RangeRequest | etcd.PutRequest | etcd.DeleteRangeRequest | _Branch]


def check_revision(keys: Keyspace, revision: int) -> None:
    """Raise EtcdError if a revision is in the future, or before the last compaction. 0 stands for the present."""
    if revision > keys.revision:
        raise EtcdError(*etcd.FUTURE_REVISION)
    if revision and revision < keys.compacted:
        raise EtcdError(*etcd.COMPACTED)


def check_lease(keys: Keyspace, lease: int) -> None:
    """Raise EtcdError unless a key can be put with this lease."""
    if lease and keys.lease(lease) is None:
        raise EtcdError(*etcd.LEASE_NOT_FOUND)


def check_unique(keys: Keyspace, writes: Mapping[bytes, bytes | None]) -> None:
    """Raise EtcdError if these values would put a duplicate into a unique index."""
    if why := why_duplicate(keys, writes):
        raise EtcdError(etcd.INVALID_ARGUMENT, frozen_texts.OWN_PREFIX + why)


def value_and_lease(put: etcd.PutRequest, before: KeyValue | None) -> tuple[bytes, int]:
    """The value and the lease that a put writes. Raises EtcdError if it is to keep either, but the key is not there."""
    if before is not None:
        value = before.value if put.ignore_value else put.value
        lease = before.lease if put.ignore_lease else put.lease
        return value, lease
    if put.ignore_value or put.ignore_lease:
        raise EtcdError(*etcd.KEY_NOT_FOUND)
    return put.value, put.lease


class EtcdTransaction:
    """One run of one transaction. sweeps_max: gives the most pending deletes that a store may have at a level."""

    def __init__(self, keys: Keyspace, sweeps_max: Callable[[int], int]) -> None:
        self._keys, self._sweeps_max = keys, sweeps_max
        self._sweeps: list[PendingDelete] = []
        """The pending deletes that the commit adds to the store, for the reason that `_delete` gives."""
        self._changes: list[tuple[bytes, bytes | None, bytes | None, int]] = []
        """For each change: the key, its stored values before and after, and its lease."""
        self._visits = 0
        self._bytes = 0

    def run(self, request: etcd.TxnRequest) -> etcd.TxnResponse:
        """Do all of it, or raise EtcdError and change nothing."""
        # Kubernetes updates a key with one comparison and one put. If that comparison holds, take a short cut.
        put = rules.put_of_update(request)
        if put and self._holds_for_key(request.compare[0]):
            return self._update(put)
        rules.check_txn(request, self._keys.value_bytes_max)
        branch = self._choose(request)
        self._check([*_operations(branch)])
        try:
            response = self._do(branch)
            if self._keys.indexes.of_table:  # This is empty unless some table has an index.
                # The indexes still show the state before the transaction. A deleted key gets the value None.
                check_unique(self._keys, {key: after and value_of(after) for key, _, after, _ in self._changes})
        except EtcdError:
            self._undo()
            raise
        response.header = self._header()
        self._commit()
        return response

    def _holds_for_key(self, compare: etcd.Compare) -> bool:
        keys, with_value = self._keys, compare.target == etcd.CompareTarget.VALUE
        stored = keys.stored(compare.key)
        return rules.holds(
            compare, () if stored is None else [keys.key_value(compare.key, stored, with_value=with_value)]
        )

    def _update(self, put: etcd.PutRequest) -> etcd.TxnResponse:
        """Carry out a transaction of one put. Whatever can fail comes before the write, so nothing needs an undo."""
        rules.check_put(put, self._keys.value_bytes_max)
        check_lease(self._keys, put.lease)
        if self._keys.indexes.of_table and not put.ignore_value:
            check_unique(self._keys, {put.key: put.value})
        response = self._put(put)
        self._commit()
        return etcd.TxnResponse(response.header, True, [ResponseOp(response_put=response)])

    def _choose(self, txn: etcd.TxnRequest) -> _Branch:
        """Evaluate the comparisons, and those of the nested transactions in the chosen branch (rule 1)."""
        succeeded = all(
            rules.holds(compare, self._read(compare, with_values=compare.target == etcd.CompareTarget.VALUE))
            for compare in txn.compare
        )
        ops = filter(None, map(etcd.operation_of, txn.success if succeeded else txn.failure))
        return _Branch(succeeded, [self._choose(op) if isinstance(op, etcd.TxnRequest) else op for op in ops])

    def _check(self, ops: list[etcd.Operation]) -> None:
        """Raise EtcdError for an operation that cannot succeed. As in etcd, all puts are checked before the ranges."""
        for op in ops:
            if isinstance(op, etcd.PutRequest):
                if (op.ignore_value or op.ignore_lease) and self._keys.stored(op.key) is None:
                    raise EtcdError(*etcd.KEY_NOT_FOUND)
                check_lease(self._keys, op.lease)
        for op in ops:
            if isinstance(op, etcd.RangeRequest):
                check_revision(self._keys, op.revision)

    def _do(self, branch: _Branch) -> etcd.TxnResponse:
        responses = []
        for step in branch.steps:
            match step:
                case etcd.PutRequest():
                    responses.append(ResponseOp(response_put=self._put(step)))
                case etcd.RangeRequest():
                    responses.append(ResponseOp(response_range=self._range(step)))
                case etcd.DeleteRangeRequest():
                    responses.append(ResponseOp(response_delete_range=self._delete(step)))
                case _Branch():
                    responses.append(ResponseOp(response_txn=self._do(step)))
        return etcd.TxnResponse(ResponseHeader(), branch.succeeded, responses)

    def _put(self, put: etcd.PutRequest) -> etcd.PutResponse:
        keys = self._keys
        before = keys.stored(put.key)
        old = None if before is None else keys.key_value(put.key, before, with_value=put.prev_kv or put.ignore_value)
        value, lease = value_and_lease(put, old)
        self._spend(1, len(old.value) if old else 0)
        stored = next_stored(before, keys.revision + 1, value, lease)
        keys.stored_values.put(put.key, stored)
        self._changes.append((put.key, before, stored, lease))
        return etcd.PutResponse(self._header(), old if put.prev_kv else None)

    def _range(self, request: etcd.RangeRequest) -> etcd.RangeResponse:
        if request.revision > 0:  # The gateway fills in a read at a given revision (rule 4).
            return etcd.RangeResponse(self._header())
        read = self._read(request, with_values=rules.needs_values(request))
        kvs = [*islice((kv for kv in read if rules.passes(request, kv)), rules.keys_needed(request))]
        count = self._keys.count(span_of(request.key, request.range_end))
        return rules.arranged(request, kvs, count, self._header().revision)

    def _delete(self, request: etcd.DeleteRangeRequest) -> etcd.DeleteRangeResponse:
        kvs = [*self._read(request, with_values=request.prev_kv)]
        # A deleted key counts DELETED_KEY_WEIGHT times, and `_read` has already counted it once.
        self._spend(0, (DELETED_KEY_WEIGHT - 1) * sum(len(kv.key) for kv in kvs))
        self._changes += [(kv.key, self._keys.stored_values.delete(kv.key), None, 0) for kv in kvs]
        span = span_of(request.key, request.range_end)
        if self._keys.may_have_items_due(span):
            # A delayed or claimed item is hidden from its deadline until a step moves it to its queue, so it would
            # outlive this delete. The step drops the item instead if a pending delete covers it. If the store has no
            # room for another pending delete, the transaction fails, or goes on without one below level 8.
            if len(self._keys.sweeps) + len(self._sweeps) < self._sweeps_max(self._keys.level):
                self._sweeps.append(PendingDelete(*span, self._keys.revision))
            elif self._keys.level >= SCHEDULER_LEVEL:
                raise EtcdError(etcd.RESOURCE_EXHAUSTED, frozen_texts.TOO_MANY_DELETES)
        return etcd.DeleteRangeResponse(self._header(), len(kvs), kvs if request.prev_kv else [])

    def _read(
        self, part: etcd.Compare | etcd.RangeRequest | etcd.DeleteRangeRequest, *, with_values: bool
    ) -> Iterator[KeyValue]:
        """The keys of a comparison or an operation. Only those that the caller takes count against the limits."""

        def visit(pair: tuple[bytes, bytes]) -> KeyValue:
            kv = self._keys.key_value(*pair, with_value=with_values)
            self._spend(1, len(kv.key) + len(kv.value))
            return kv

        self._spend(_RANGE_VISITS if part.range_end else 0, 0)
        return map(visit, self._keys.pairs(span_of(part.key, part.range_end)))

    def _spend(self, visits: int, size: int) -> None:
        """Count visited keys and bytes against the transaction's limits (rule 3)."""
        self._visits += visits
        self._bytes += size
        if self._visits > etcd.VISITS_MAX or self._bytes > TXN_ANSWER_BYTES_MAX:
            raise EtcdError(
                etcd.INVALID_ARGUMENT,
                frozen_texts.TXN_TOO_LARGE.format(etcd.VISITS_MAX, TXN_ANSWER_BYTES_MAX >> 20),
            )

    def _header(self) -> ResponseHeader:
        """The revision is the next one as soon as the transaction has changed a key."""
        return ResponseHeader(revision=self._keys.revision + bool(self._changes))

    def _undo(self) -> None:
        for key, before, _, _ in reversed(self._changes):
            if before is None:
                self._keys.stored_values.delete(key)
            else:
                self._keys.stored_values.put(key, before)

    def _commit(self) -> None:
        """Raise the revision if a key has changed, and tell the history, the leases and the indexes of the changes."""
        keys = self._keys
        keys.revision += bool(self._changes)
        if self._sweeps:
            keys.sweeps += self._sweeps
        for key, before, after, lease in self._changes:
            keys.history.add(keys.revision, key, before, after)
            keys.leases.attach(key, lease)
        keys.indexes.note_all(keys.stored_values, [change[:3] for change in self._changes])


def _operations(branch: _Branch) -> Iterator[etcd.Operation]:
    """The operations of a branch in order, with those of its nested branches."""
    for step in branch.steps:
        if isinstance(step, _Branch):
            yield from _operations(step)
        else:
            yield step
