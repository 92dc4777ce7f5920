"""Keeps the holder of a lost lock, singleton or claim from deleting an instance.

A plain delete of a range cannot carry a guard (quorate/fenced_writes.py), but a transaction can. So we send two
transactions, both with the caller's guards:

1. The first looks at the instance, to see whether the servers can delete it at once without holding up other calls.
2. If they can, the second deletes it. Its guards are compared before that, so a handler may delete its own claim.

Only a plain delete makes the servers go on in steps while they hide the instance. So a larger instance gets the plain
delete (instances.py), and its fences are only checked just before, by the first transaction.

A handler that has deleted its own instance has no successor, so its claim fences no further deletion. But it may not
know that yet, because the answer is lost, or is on its way to another task. So if a guard fails while such a deletion
is in doubt, we try once more, with the condition that the handler's instance is empty in place of its claim.
"""

from __future__ import annotations

from typing import Final

from quorate.errors import LeaseLost
from quorate.fenced_writes import fences_of
from quorate.held_locks import WriteFence
from quorate.internals import async_client, is_running
from quorate.replicated.calls.fence import ClaimFence
from quorate.sync_client import AnyClient
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.commit_protocol import ROWS_WRITTEN_MAX
from storage.kv.messages.index_entries import definition_in
from storage.kv.messages.keys import Span, key_bytes, prefix_span
from storage.kv.messages.layout import BEING_RESTORED, INDEXES, KEY_COUNTERS, instance_of
from storage.kv.messages.protocol import Failed
from transport.client.errors import Refused
from transport.util.decoding import Decode, decoder

_LOST: Final = "the lock, the singleton or the job that this call belongs to has been lost, so nothing was deleted"

_decode: Decode[etcd.TxnResponse | etcd.Refusal | Failed] = decoder(etcd.TxnResponse | etcd.Refusal | Failed)


class FencedDeletion:
    """Chooses the transactions that come before the plain delete of an instance, or take its place.

    spans: The ranges of keys to delete.
    """

    def __init__(self, client: AnyClient, prefix: str, spans: list[Span]) -> None:
        self._holder = async_client(client) if is_running(client) else None
        self._prefix, self._spans = prefix, spans
        self.request: etcd.TxnRequest | None = None
        """The transaction to send next, or None if the plain delete is next."""
        self._fences: list[WriteFence] = []
        self._job = next((fence for fence in fences_of(self._holder) if isinstance(fence, ClaimFence)), None)
        self._own_job = self._job if self._job and self._job.guard.key.startswith(prefix) else None
        """The caller's job, if its claim is in this instance."""
        self._token = object()
        self._is_claim_gone = False
        """Whether the job's guard is that its instance is empty."""
        self._is_deleting = False
        """Whether `request` is the second transaction."""
        self.begin()

    def begin(self) -> None:
        """Make the first transaction the next, if the caller has any fences."""
        self._fences = [*filter(_applies, fences_of(self._holder))]
        size = etcd.RangeRequest(*prefix_span(key_bytes(self._prefix)), count_only=True)
        indexes = etcd.RangeRequest(*prefix_span(key_bytes(self._prefix + INDEXES)))
        reads = [etcd.RequestOp(request_range=size), etcd.RequestOp(request_range=indexes)]
        self.request, self._is_deleting = self._guarded(reads) if self._fences else None, False

    def note(self, answer: bytes) -> bool:
        """Take the answer to `request`, and return whether the instance is gone. Raises LeaseLost."""
        result, self.request = _decode(answer), None
        if isinstance(result, Failed):
            raise Refused(f"cannot delete the instance: {result.message}")
        if isinstance(result, etcd.Refusal):
            return False  # The guards have held, but this was too much for a transaction.
        if not result.succeeded:
            self._note_failed_guard()
        elif self._is_deleting:
            deletion = result.responses[0].response_txn
            if deletion and deletion.succeeded:
                self.note_deleted()
                return True
        else:
            if self._own_job:
                self._own_job.erasures.add(self._token)
            if _is_small(result):
                self.request, self._is_deleting = self._guarded([etcd.RequestOp(request_txn=self._deletion())]), True
        return False

    def note_deleted(self) -> None:
        """Note that the deletion has taken effect, which ends any claim in the instance."""
        if self._own_job:
            self._own_job.is_erased = True

    def _note_failed_guard(self) -> None:
        """Raise LeaseLost, unless the caller may have ended that fence itself. In that case, begin again."""
        if self._own_job:
            self._own_job.erasures.discard(self._token)
        if all(map(_applies, self._fences)):
            if self._is_claim_gone or not (self._job and self._job.erasures):
                raise LeaseLost(_LOST)
            self._is_claim_gone = True
        self.begin()

    def _guarded(self, operations: list[etcd.RequestOp]) -> etcd.TxnRequest:
        guards = [
            _has_no_data(fence.comparison.key) if fence is self._job and self._is_claim_gone else _guard_of(fence)
            for fence in self._fences
        ]
        return etcd.TxnRequest(guards, operations)

    def _deletion(self) -> etcd.TxnRequest:
        """Deletes the instance unless it is being restored. That is left to the plain delete, which waits for it."""
        has_no_marker = etcd.Compare(key=key_bytes(self._prefix + BEING_RESTORED), version=0)
        deletes = [etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(*span)) for span in self._spans]
        return etcd.TxnRequest([has_no_marker], deletes)


def _applies(fence: WriteFence) -> bool:
    """False for a lock that has been released, and for a claim that its own handler has erased."""
    return fence.applies() and not (isinstance(fence, ClaimFence) and fence.is_erased)


def _has_no_data(key: str) -> etcd.Compare:
    """The condition that the instance of this key has nothing after its counters."""
    instance = instance_of(key_bytes(key))
    start, end = prefix_span(instance + key_bytes(KEY_COUNTERS))[1], prefix_span(instance)[1]
    return etcd.Compare(key=start, range_end=end, version=0)


def _guard_of(fence: WriteFence) -> etcd.Compare:
    guard = fence.comparison
    assert isinstance(guard.operand, int), "a guard compares a revision"
    test = etcd.CompareResult.EQUAL if guard.test == "==" else etcd.CompareResult.GREATER
    return etcd.Compare(test, etcd.CompareTarget.MOD, key_bytes(guard.key), mod_revision=guard.operand)


def _is_small(found: etcd.TxnResponse) -> bool:
    """Whether deleting the instance is no more work than one command may be.

    With an index of a list, the number of rows does not tell, because each row may have a thousand entries.
    """
    size, indexes = (response.response_range for response in found.responses)
    assert size, "the first transaction counts the keys"
    assert indexes, "the first transaction reads the indexes"
    definitions = filter(None, (definition_in(index.value) for index in indexes.kvs))
    return size.count <= ROWS_WRITTEN_MAX and not any(definition.has_list for definition in definitions)
