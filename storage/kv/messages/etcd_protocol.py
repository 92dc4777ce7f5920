"""etcd's requests about keys and leases, as commands and queries of the store from level 2 on (storage/levels.py).

Messages and fields have the names and the order that they have in etcd's v3 API. A range is `key` alone if `range_end`
is empty, all keys from `key` on if it is a zero byte, and else the keys from `key` up to but without `range_end`.
The store fills in a header's revision, and the gateway the rest.

After etcd's own messages come those that only Quorate uses. With them, the gateway splits a large range or delete into
pages and steps, and commands move data between stores. The file ends with the errors, the unions that say which message
is a command, a query or a result, and three functions that look into a transaction.
"""

from collections.abc import Iterator
from enum import IntEnum
from typing import Final, TypeAlias

from msgspec import Struct

from transport import frozen_texts

VISITS_MAX = 16_384
"""How many keys one command may compare, read and delete. A larger range is deleted in steps, outside transactions."""
NESTED_OPS_MAX = 1_024
"""The most comparisons and operations in a transaction, together with those of all its nested transactions."""
LOAD_KEYS_MAX = 1_024
TTL_MIN_S = 2
"""A shorter lease is made this long, as by etcd with its default election timeout."""
TTL_MAX_S = 9_000_000_000
_LONGEST_POLL_S: Final = 0.5
"""The longest pause of a caller that waits for a large delete."""


class _Message(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """Fields are stored by position, so their order is part of the log's format.

    A request and its response may share a tag, because no decoder takes both. A query that can take long has "list" in
    its tag, by which a server recognizes it without decoding it.
    """


class SortOrder(IntEnum):
    """The direction in which a range is sorted."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """The field by which a range is sorted."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class CompareResult(IntEnum):
    """How a key's field must relate to the operand."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    """The field of a key that is compared."""

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class EventType(IntEnum):
    """What happened to a key."""

    PUT = 0
    DELETE = 1


class ResponseHeader(_Message):
    """Who answered, and at which revision of the store."""

    cluster_id: int = 0
    member_id: int = 0
    revision: int = 0
    raft_term: int = 0


class KeyValue(_Message):
    """A key as it is or was. version: 1 when it is created, and one more with each put."""

    key: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0


# --- keys -------------------------------------------------------------------------------------------------------------


class RangeRequest(_Message, tag="e.range"):
    """Read a range. As a query of its own it must name one key, and `RangeFrom` wraps it to read more.

    revision: read the keys as they were then; 0 for now. serializable: a stale read will do.
    The last four fields filter the keys by their revisions, and 0 sets no bound.
    """

    key: bytes = b""
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: SortOrder = SortOrder.NONE
    sort_target: SortTarget = SortTarget.KEY
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class RangeResponse(_Message, tag="e.range"):
    """The keys of a range. count: of the whole range, before limit and filters."""

    header: ResponseHeader
    kvs: list[KeyValue] = []
    more: bool = False
    count: int = 0


class PutRequest(_Message, tag="e.put"):
    """Set a key. prev_kv: return the old pair. ignore_value, ignore_lease: keep the key's present value or lease."""

    key: bytes = b""
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class PutResponse(_Message, tag="e.put"):
    """The key was set."""

    header: ResponseHeader
    prev_kv: KeyValue | None = None


class DeleteRangeRequest(_Message, tag="e.delete"):
    """Remove a range. The store answers with a `DeleteStep`."""

    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False


class DeleteRangeResponse(_Message, tag="e.delete"):
    """How many keys were removed."""

    header: ResponseHeader
    deleted: int = 0
    prev_kvs: list[KeyValue] = []


class Compare(_Message):
    """A condition on every key of a range. The operand is the field that `target` names."""

    result: CompareResult = CompareResult.EQUAL
    target: CompareTarget = CompareTarget.VERSION
    key: bytes = b""
    version: int = 0
    create_revision: int = 0
    mod_revision: int = 0
    value: bytes = b""
    lease: int = 0
    range_end: bytes = b""


class RequestOp(_Message):
    """An operation of a transaction: one field is set."""

    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: TxnRequest | None = None


class ResponseOp(_Message):
    """The answer to an operation: one field is set."""

    response_range: RangeResponse | None = None
    response_put: PutResponse | None = None
    response_delete_range: DeleteRangeResponse | None = None
    response_txn: TxnResponse | None = None


class TxnRequest(_Message, tag="e.txn_list"):
    """Do `success` if every comparison holds, else `failure`, at one revision. Also a query, if neither writes."""

    compare: list[Compare] = []
    success: list[RequestOp] = []
    failure: list[RequestOp] = []


class TxnResponse(_Message, tag="e.txn"):
    """What a transaction did. The header of a nested one is empty."""

    header: ResponseHeader
    succeeded: bool = False
    responses: list[ResponseOp] = []


class CompactionRequest(_Message, tag="e.compact"):
    """Refuse etcd's reads and new watches before this revision from now on."""

    revision: int = 0
    physical: bool = False


class CompactionResponse(_Message, tag="e.compact"):
    """The compaction is in force."""

    header: ResponseHeader


# --- leases -----------------------------------------------------------------------------------------------------------


class LeaseGrantRequest(_Message, tag="e.grant"):
    """Begin a lease of TTL seconds. ID 0: the store chooses one."""

    TTL: int = 0
    ID: int = 0


class LeaseGrantResponse(_Message, tag="e.grant"):
    """The lease that has begun."""

    header: ResponseHeader
    ID: int = 0
    TTL: int = 0
    error: str = ""


class LeaseRevokeRequest(_Message, tag="e.revoke"):
    """End a lease, and remove its keys."""

    ID: int = 0


class LeaseRevokeResponse(_Message, tag="e.revoke"):
    """The lease has ended."""

    header: ResponseHeader


class LeaseKeepAliveRequest(_Message, tag="e.renew"):
    """Renew a lease."""

    ID: int = 0


class LeaseKeepAliveResponse(_Message, tag="e.renew"):
    """TTL is 0 if there is no such lease."""

    header: ResponseHeader
    ID: int = 0
    TTL: int = 0


class LeaseTimeToLiveRequest(_Message, tag="e.lease_list"):
    """Ask how long a lease still lasts, and for its keys."""

    ID: int = 0
    keys: bool = False


class LeaseTimeToLiveResponse(_Message, tag="e.lease"):
    """TTL is -1 if there is no such lease."""

    header: ResponseHeader
    ID: int = 0
    TTL: int = 0
    grantedTTL: int = 0  # noqa: N815 - etcd's name
    keys: list[bytes] = []


class LeaseLeasesRequest(_Message, tag="e.leases_list"):
    """Ask for all leases."""


class LeaseStatus(_Message):
    """One lease in a list."""

    ID: int = 0


class LeaseLeasesResponse(_Message, tag="e.leases"):
    """All leases, the one that ends next first."""

    header: ResponseHeader
    leases: list[LeaseStatus] = []


class Event(_Message):
    """A change of a key. After a removal, `kv` has only key and mod_revision."""

    type: EventType
    kv: KeyValue
    prev_kv: KeyValue | None = None


# --- between gateway and store: these are not etcd's ------------------------------------------------------------------


class RangeFrom(_Message, tag="e.list"):
    """Ask for a page of a range.

    For the first page, `start` and `revision` are left out. For a later page, `start` is the `next` of the page before,
    and `revision` is the one at which the first page was read.
    """

    request: RangeRequest
    start: bytes = b""
    revision: int = 0


class RangePage(_Message, tag="e.page"):
    """A part of a range, filtered but still in the order of its keys.

    revision: the store's present revision.
    count: how many keys the whole range has, or 0 on all pages but the first.
    next: where the next page starts, or empty after the last page.
    """

    revision: int
    kvs: list[KeyValue]
    count: int
    next: bytes


class DeleteStep(_Message, tag="e.step"):
    """What one command has removed of a range.

    Until `next` is empty, the caller sends its delete again with `next` as the start. `next` is the end of the range
    while the servers remove the rest by themselves, and its start if the delete could not begin yet.
    """

    response: DeleteRangeResponse
    next: bytes

    def pause_s(self, start: bytes, waited_s: float) -> float:
        """How long to pause before sending the delete again.

        start: the start of the range that was just sent. waited_s: how long the whole delete has taken so far.

        If `next` has not moved, the caller is only polling, and each poll is a write on every server. So the pauses
        grow with the time, but only so far that the caller learns of the end at most 5 % late.
        """
        return min(waited_s / 20, _LONGEST_POLL_S) if self.next == start else 0.0


class RangeWatch(_Message, tag="e.watch"):
    """Ask the gateway for the changes of a range after a revision (actors/edge/gateway/data/watches.py)."""

    key: bytes
    range_end: bytes
    after: int
    prev_kv: bool = False


class Events(_Message, tag="e.events"):
    """Changes in order, in whole revisions. No change up to `revision` is missing, so the next watch starts there."""

    events: list[Event]
    revision: int


class RaiseRevision(_Message, tag="e.raise"):
    """Move the store to this revision, unless it is there or beyond. No key changes. Answered with `Revisions`."""

    revision: int


class LoadRequest(_Message, tag="e.load"):
    """Take over keys of another store with their revisions and versions; version 0 removes one.

    The store moves from revision `after` to `revision`, and is compacted there. If the store is not at `after`, the
    request does nothing, so it can be sent twice.
    """

    kvs: list[KeyValue] = []
    after: int = 0
    revision: int = 0


class LoadResponse(_Message, tag="e.load"):
    """The revision at which the store is now."""

    header: ResponseHeader


class DeadlinesRequest(_Message, tag="e.list_deadlines"):
    """Ask for the deadlines of keys at a revision; 0: the present one."""

    keys: list[bytes] = []
    revision: int = 0


class DeadlinesResponse(_Message, tag="e.deadlines"):
    """Each key's deadline in milliseconds since 1970, or 0 if it has none.

    count: how many keys of the whole store have a deadline now. wall_ms: the cluster's present time.
    """

    header: ResponseHeader
    deadlines: list[int] = []
    count: int = 0
    wall_ms: int = 0
    has_overdue: bool = False
    """Whether reads at that revision hide keys whose deadline has passed. A backup of that revision could then lack
    delayed items, which are hidden until they have moved to their queues."""


class RevisionsRequest(_Message, tag="e.revisions"):
    """Ask for `Revisions`."""

    serializable: bool = False


class Revisions(_Message, tag="e.revisions"):
    """The store's revision, and the earliest at which a new watch may start on this server."""

    revision: int
    compact_revision: int


class Refusal(_Message, tag="e.refusal"):
    """Nothing was changed. code: gRPC's. compact_revision: for a watch, the earliest at which it may start."""

    code: int
    message: str
    compact_revision: int = 0


class EtcdError(Exception):
    """A request is refused, with gRPC's code and etcd's text."""

    def __init__(self, code: int, message: str, compact_revision: int = 0) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.compact_revision = compact_revision


# Each error is the pair of a status code of gRPC and a text, as `EtcdError` and `Refusal` take them. The codes are
# 3 INVALID_ARGUMENT, 5 NOT_FOUND, 8 RESOURCE_EXHAUSTED, 9 FAILED_PRECONDITION, 11 OUT_OF_RANGE, 12 UNIMPLEMENTED and
# 14 UNAVAILABLE.
EMPTY_KEY: Final = 3, frozen_texts.ETCD_EMPTY_KEY
KEY_NOT_FOUND: Final = 3, frozen_texts.ETCD_KEY_NOT_FOUND
VALUE_PROVIDED: Final = 3, frozen_texts.ETCD_VALUE_PROVIDED
LEASE_PROVIDED: Final = 3, frozen_texts.ETCD_LEASE_PROVIDED
TOO_MANY_OPS: Final = 3, frozen_texts.ETCD_TOO_MANY_OPS
DUPLICATE_KEY: Final = 3, frozen_texts.ETCD_DUPLICATE_KEY
TOO_LARGE: Final = 3, frozen_texts.ETCD_TOO_LARGE
LEASE_NOT_FOUND: Final = 5, frozen_texts.ETCD_LEASE_NOT_FOUND
LEASE_EXISTS: Final = 9, frozen_texts.ETCD_LEASE_EXISTS
TTL_TOO_LARGE: Final = 11, frozen_texts.ETCD_TTL_TOO_LARGE
NO_SPACE: Final = 8, frozen_texts.ETCD_NO_SPACE
COMPACTED: Final = 11, frozen_texts.ETCD_COMPACTED
FUTURE_REVISION: Final = 11, frozen_texts.ETCD_FUTURE_REVISION

INVALID_ARGUMENT: Final = 3
RESOURCE_EXHAUSTED: Final = 8
LEVEL_TOO_LOW: Final = 14, frozen_texts.LEVEL_TOO_LOW
NO_STORE: Final = 12, "quorate: the cluster runs another state machine than the key-value store"
NOT_BEGUN: Final = 14, frozen_texts.NOT_BEGUN
"""The store is still at revision 0, which etcd does not have. The gateway then raises it to 1, and asks again."""

Command: TypeAlias = (
    PutRequest
    | DeleteRangeRequest
    | TxnRequest
    | CompactionRequest
    | LeaseGrantRequest
    | LeaseRevokeRequest
    | LeaseKeepAliveRequest
    | RaiseRevision
    | LoadRequest
)
Query: TypeAlias = (
    RangeRequest
    | RangeFrom
    | TxnRequest
    | LeaseTimeToLiveRequest
    | LeaseLeasesRequest
    | RevisionsRequest
    | DeadlinesRequest
)
Result: TypeAlias = (
    RangeResponse
    | RangePage
    | PutResponse
    | DeleteStep
    | TxnResponse
    | CompactionResponse
    | LoadResponse
    | DeadlinesResponse
    | LeaseGrantResponse
    | LeaseRevokeResponse
    | LeaseKeepAliveResponse
    | LeaseTimeToLiveResponse
    | LeaseLeasesResponse
    | Events
    | Revisions
    | Refusal
)
Operation: TypeAlias = RangeRequest | PutRequest | DeleteRangeRequest | TxnRequest


def operation_of(op: RequestOp) -> Operation | None:
    """The field that is set."""
    return op.request_range or op.request_put or op.request_delete_range or op.request_txn


def parts_of(txn: TxnRequest) -> Iterator[Compare | Operation | None]:
    """All comparisons and operations of both branches, nested ones too."""
    waiting = [txn]
    while waiting:
        one = waiting.pop()
        yield from one.compare
        for operation in map(operation_of, one.success + one.failure):
            yield operation
            if isinstance(operation, TxnRequest):
                waiting.append(operation)


def is_read_only(txn: TxnRequest) -> bool:
    """Whether no branch puts or deletes."""
    return not any(isinstance(part, PutRequest | DeleteRangeRequest) for part in parts_of(txn))
