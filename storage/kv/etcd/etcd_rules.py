"""The rules of etcd's requests that need no state.

The `check_` functions refuse what no store would take. A request with several errors gets the one that etcd would
report. `holds` evaluates a comparison, `put_of_update` recognizes the most frequent transaction, and the functions at
the end filter and sort the keys of a range.

Some rules look odd, but they copy what etcd does, so that its clients get the same answers here.
"""

from collections.abc import Iterable
from itertools import islice
from operator import attrgetter, eq, gt, lt, ne
from sys import maxsize
from typing import Final

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.etcd_protocol import EtcdError, KeyValue, RangeRequest, SortOrder
from storage.kv.messages.keys import KEY_BYTES_MAX, Span, key_text
from storage.kv.messages.protocol import TXN_OPS_MAX, VALUE_BYTES_MAX, put_error
from storage.kv.state.stored_values import REVISION_MAX
from transport import frozen_texts

# These three are indexed by SortTarget, CompareTarget and CompareResult.
_SORTED_BY: Final = tuple(map(attrgetter, ("key", "version", "create_revision", "mod_revision", "value")))
_COMPARED: Final = tuple(map(attrgetter, ("version", "create_revision", "mod_revision", "value", "lease")))
_TESTS: Final = (eq, gt, lt, ne)


def check_put(put: etcd.PutRequest, bytes_max: int) -> None:
    """Raise EtcdError if every store refuses this put. bytes_max: the size limit of a value."""
    check_key(put.key)
    if put.ignore_value and put.value:
        raise EtcdError(*etcd.VALUE_PROVIDED)
    if put.ignore_lease and put.lease:
        raise EtcdError(*etcd.LEASE_PROVIDED)
    if len(put.key) > KEY_BYTES_MAX or put_error(key_text(put.key), put.value, bytes_max):
        raise EtcdError(*etcd.TOO_LARGE)


def check_load(load: etcd.LoadRequest, bytes_max: int) -> None:
    """Raise EtcdError if every store refuses this load."""
    if len(load.kvs) > etcd.LOAD_KEYS_MAX:
        raise EtcdError(*etcd.TOO_MANY_OPS)
    # A load must raise the store's revision, and leave half of all revisions for the changes to come.
    if not load.after < load.revision <= REVISION_MAX // 2:
        raise EtcdError(etcd.INVALID_ARGUMENT, frozen_texts.BAD_LOAD_REVISION.format(REVISION_MAX // 2))
    for kv in load.kvs:
        check_put(etcd.PutRequest(kv.key, kv.value), bytes_max)
        # A key with version 0 is to be removed, so its revisions do not matter.
        is_possible = 0 < kv.create_revision <= kv.mod_revision <= load.revision and 0 < kv.version <= REVISION_MAX
        if kv.version and not is_possible:
            raise EtcdError(etcd.INVALID_ARGUMENT, frozen_texts.BAD_LOADED_KEY)


def check_key(key: bytes) -> None:
    """Raise EtcdError for an empty key."""
    if not key:
        raise EtcdError(*etcd.EMPTY_KEY)


def check_txn(txn: etcd.TxnRequest, bytes_max: int = VALUE_BYTES_MAX) -> None:
    """Raise EtcdError if every store refuses this transaction, for an error in any branch."""
    # This asks whether there is a part beyond the limit, without going through all parts of a huge transaction.
    if [*islice(etcd.parts_of(txn), etcd.NESTED_OPS_MAX, etcd.NESTED_OPS_MAX + 1)]:
        raise EtcdError(*etcd.TOO_MANY_OPS)
    _check_parts(txn, TXN_OPS_MAX, bytes_max)
    # These are called only for the errors that they raise.
    _writes(txn.success)
    _writes(txn.failure)


def put_of_update(txn: etcd.TxnRequest) -> etcd.PutRequest | None:
    """The put of a transaction in the form that Kubernetes sends for an update; None for any other form.

    That form compares one key. It puts one key if the comparison holds, and otherwise reads at most one key. Callers
    take a short cut for it, so an empty key, a range, a past revision or a put that needs the old pair rules it out.
    """
    if len(txn.compare) != 1 or len(txn.success) != 1 or len(txn.failure) > 1:
        return None
    compare, put = txn.compare[0], etcd.operation_of(txn.success[0])
    if not compare.key or compare.range_end or type(put) is not etcd.PutRequest:
        return None
    if not put.key or put.prev_kv or put.ignore_value or put.ignore_lease:
        return None
    for op in txn.failure:
        if (read := op.request_range) is None or not read.key or read.range_end or read.revision:
            return None
    return put


def _check_parts(txn: etcd.TxnRequest, room: int, bytes_max: int) -> None:
    """Check each comparison and operation.

    room: how long each of the transaction's three lists may be. As in etcd, the longest list uses up that much room,
    and a nested transaction gets what is left.
    """
    room -= max(len(txn.compare), len(txn.success), len(txn.failure))
    if room < 0:
        raise EtcdError(*etcd.TOO_MANY_OPS)
    for part in (*txn.compare, *map(etcd.operation_of, txn.success + txn.failure)):
        match part:
            case None:  # The operation has no field set, for which etcd gives this error.
                raise EtcdError(*etcd.KEY_NOT_FOUND)
            case etcd.TxnRequest():
                _check_parts(part, room, bytes_max)
            case etcd.PutRequest():
                check_put(part, bytes_max)
            case _:
                check_key(part.key)


def _writes(branch: list[etcd.RequestOp]) -> tuple[set[bytes], list[Span]]:
    """What a branch may put and delete. Raises EtcdError if it may put a key twice, or put and delete it."""
    ops = [*map(etcd.operation_of, branch)]
    puts: set[bytes] = set()
    # A `range_end` of "\0" means "to the end of all keys". But etcd's check reads it as an ordinary key, so that range
    # is empty here, and a put into it is allowed.
    deletes = [(op.key, op.range_end or op.key + b"\0") for op in ops if isinstance(op, etcd.DeleteRangeRequest)]

    def add(keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in puts or any(start <= key < end for start, end in deletes):
                raise EtcdError(*etcd.DUPLICATE_KEY)
            puts.add(key)

    for op in ops:
        if isinstance(op, etcd.TxnRequest):
            (puts_if, deletes_if), (puts_else, deletes_else) = _writes(op.success), _writes(op.failure)
            # Only one of the two branches runs, so both may put the same key.
            add(puts_if | puts_else)
            deletes += deletes_if + deletes_else
    add(op.key for op in ops if isinstance(op, etcd.PutRequest))
    return puts, deletes


def holds(compare: etcd.Compare, kvs: Iterable[KeyValue]) -> bool:
    """Whether a comparison holds for all keys of its range.

    If the range has no key, a number such as the version counts as 0, and every comparison of the value fails.
    """
    field, test = _COMPARED[compare.target], _TESTS[compare.result]
    # A `Compare` has its operand in a field with the same name as the key's field that it is compared with.
    operand, is_empty = field(compare), True
    for kv in kvs:
        if not test(field(kv), operand):
            return False
        is_empty = False
    return not is_empty or (compare.target != etcd.CompareTarget.VALUE and test(0, operand))


# --- ranges: keys are read in rising order until enough have passed the filters, and then arranged --------------------


def keys_needed(request: RangeRequest) -> int:
    """The number of matching keys to read for the answer.

    Keys are read in rising order, so any other order needs all of them. Otherwise the limit is enough, with one more
    key to show whether there are more.
    """
    if request.count_only:
        return 0
    if request.sort_target == etcd.SortTarget.KEY:
        needs_all = request.sort_order == SortOrder.DESCEND
    else:
        # With a target but neither an order nor a filter, etcd applies the limit first, and sorts only those keys.
        filters = (
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
        needs_all = request.sort_order != SortOrder.NONE or any(filters)
    return maxsize if needs_all or request.limit <= 0 else min(request.limit + 1, maxsize)


def needs_values(request: RangeRequest) -> bool:
    """Whether values are answered, or sorted by."""
    return not request.keys_only or request.sort_target == etcd.SortTarget.VALUE


def passes(request: RangeRequest, kv: KeyValue) -> bool:
    """Whether a key passes the request's filters by revision. A maximum of 0 sets no limit."""
    if not request.min_mod_revision <= kv.mod_revision <= (request.max_mod_revision or maxsize):
        return False
    return request.min_create_revision <= kv.create_revision <= (request.max_create_revision or maxsize)


def best(request: RangeRequest, kvs: list[KeyValue]) -> list[KeyValue]:
    """Sort these keys stably, and keep up to one more than the limit."""
    kvs.sort(key=_SORTED_BY[request.sort_target], reverse=request.sort_order == SortOrder.DESCEND)
    return kvs[: request.limit + 1] if request.limit > 0 else kvs


def arranged(request: RangeRequest, kvs: list[KeyValue], count: int, revision: int) -> etcd.RangeResponse:
    """The answer, made of the keys that `keys_needed` has asked for. count: how many keys the whole range has."""
    kvs = best(request, kvs)
    more = 0 < request.limit < len(kvs)
    if more:
        kvs.pop()
    if request.keys_only:
        for kv in kvs:
            kv.value = b""
    return etcd.RangeResponse(etcd.ResponseHeader(revision=revision), kvs, more, count)
