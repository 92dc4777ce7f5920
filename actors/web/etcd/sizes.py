"""Says how large the result of an etcd request can be at most.

A call reserves that much of the clients' memory (actors/edge/gateway/admission/budget.py) before its request is carried
out, because a write cannot be taken back if there turns out to be no room for its result. For example, a put with
`prev_kv` returns the old value, which may be as large as any value.
"""

from typing import Any, Final

from actors.web.etcd.store_client import RANGE_BYTES_MAX
from storage.kv.messages import etcd_protocol as kv
from storage.kv.messages.protocol import TXN_ANSWER_BYTES_MAX
from transport.limits import COMMAND_BYTES_MAX

_PAIR_BYTES_MAX: Final = COMMAND_BYTES_MAX
"""A key with its value cannot be larger than the command that has written it."""


def result_bytes_max(request: Any) -> int:
    """The bytes to reserve: 0 for a small result, and for a range, which reserves as it reads (keys.py)."""
    kind = type(request)
    if kind is kv.RangeRequest:
        return 0
    if kind is kv.PutRequest:
        return _PAIR_BYTES_MAX if request.prev_kv else 0
    if kind is kv.DeleteRangeRequest and request.prev_kv:
        return TXN_ANSWER_BYTES_MAX if request.range_end else _PAIR_BYTES_MAX
    if kind is kv.TxnRequest:
        return _of_transaction(request)
    if kind is kv.LeaseLeasesRequest or (kind is kv.LeaseTimeToLiveRequest and request.keys):
        return TXN_ANSWER_BYTES_MAX
    return 0


def _of_transaction(txn: kv.TxnRequest) -> int:
    """The most that a transaction can return.  Both branches count, because either may be chosen."""
    # Reads of the present and of past revisions have separate limits, because store_client.py makes the latter before
    # the transaction, and adds their results to the store's answer.
    present = past = 0
    for part in kv.parts_of(txn):
        if isinstance(part, kv.PutRequest | kv.DeleteRangeRequest):
            present += result_bytes_max(part)
        elif isinstance(part, kv.RangeRequest) and not part.count_only:
            # A limit of 0 means that the range has no limit.
            pairs = part.limit if part.range_end else 1
            size = pairs * _PAIR_BYTES_MAX if pairs > 0 else RANGE_BYTES_MAX
            if part.revision > 0:
                past += size
            else:
                present += size
    return min(present, TXN_ANSWER_BYTES_MAX) + min(past, RANGE_BYTES_MAX)
