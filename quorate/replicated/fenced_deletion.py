"""Keeps the holder of a lost lock, singleton or claim from deleting an instance.

A plain delete of a range cannot carry a guard (quorate/fenced_writes.py), but a transaction can. So we send two
transactions, both with the caller's guards:

1. The first looks at the instance, to see whether the servers can delete it at once without holding up other calls.
2. If they can, the second deletes it. Its guards are compared before that, so a handler may delete its own claim.

Only a plain delete makes the servers go on in steps while they hide the instance. So a larger instance gets the plain
delete (instances.py), and its fences are only checked just before, by the first transaction.
"""

from __future__ import annotations

from typing import Final

from quorate.errors import LeaseLost
from quorate.fenced_writes import fences_of
from quorate.held_locks import WriteFence
from quorate.internals import async_client, is_running
from quorate.replicated.calls.fence import FENCE, ClaimFence
from quorate.sync_client import AnyClient
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.commit_protocol import ROWS_WRITTEN_MAX
from storage.kv.messages.index_entries import definition_in
from storage.kv.messages.keys import Span, key_bytes, prefix_span
from storage.kv.messages.layout import BEING_RESTORED, INDEXES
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
        self._is_deleting = False
        """Whether `request` is the second transaction."""
        self.begin()

    def begin(self) -> None:
        """Make the first transaction the next, if the caller has any fences."""
        fences = fences_of(self._holder)
        # A handler that has deleted its own instance has no successor, and must be able to delete further instances.
        self._fences = [fence for fence in fences if not (isinstance(fence, ClaimFence) and fence.is_erased)]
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
            if all(fence.applies() for fence in self._fences):
                raise LeaseLost(_LOST)
            self.begin()  # A lock has been released in the meantime, and so no longer fences the tasks of its block.
        elif self._is_deleting:
            deletion = result.responses[0].response_txn
            if deletion and deletion.succeeded:
                self.note_deleted()
                return True
        elif _is_small(result):
            self.request, self._is_deleting = self._guarded([etcd.RequestOp(request_txn=self._deletion())]), True
        return False

    def note_deleted(self) -> None:
        """Note that the deletion has taken effect, which ends any claim in the instance."""
        job = FENCE.get()
        if isinstance(job, ClaimFence) and job in self._fences and job.guard.key.startswith(self._prefix):
            job.is_erased = True

    def _guarded(self, operations: list[etcd.RequestOp]) -> etcd.TxnRequest:
        return etcd.TxnRequest([*map(_guard_of, self._fences)], operations)

    def _deletion(self) -> etcd.TxnRequest:
        """Deletes the instance unless it is being restored. That is left to the plain delete, which waits for it."""
        has_no_marker = etcd.Compare(key=key_bytes(self._prefix + BEING_RESTORED), version=0)
        deletes = [etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(*span)) for span in self._spans]
        return etcd.TxnRequest([has_no_marker], deletes)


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
