"""Carries out etcd's requests about keys and leases as commands and queries of the store.

The services (keys.py, locks.py) call `EtcdStore`, and backend.py gives it the functions that reach the store.  The
store's side is storage/kv/etcd/etcd_commands.py.  Most requests are one command or query.  Three kinds take several, so
that the store never blocks the event loop for long, and no command depends on how much history a server has kept:

- A range is read in pages, all at the revision of the first. The store keeps a frozen view of that revision until the
  last page is read (storage/kv/state/read_views.py). A long range is returned as a `LongRange`, whose later pages are
  read as the client takes them. If it is not in the order of its keys, the keys are read and sorted first, and only
  their values are read later.
- A range with more keys than one command may remove is deleted in steps, each at a revision of its own.  The store
  takes the steps by itself, and further commands only ask whether it has finished.
- A transaction's reads at earlier revisions are made before it.  The past does not change, so the result is the
  same as if they were made within the transaction.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

from attrs import define, field, frozen
from msgspec.structs import replace

from actors.edge.gateway.admission.lease_rights import limited
from actors.web.etcd.errors import TIMED_OUT
from storage.kv.etcd import etcd_rules as rules
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.etcd_protocol import EtcdError
from storage.kv.messages.protocol import LIST_BYTES_MAX, NUMBER_MAX, Rights, encode, etcd_result
from transport.limits import COMMAND_BYTES_MAX
from transport.util.decoding import decoder

RANGE_BYTES_MAX = 32 << 20
"""The limit of a buffered answer, counting _KEY_BYTES per key: the keys of a sorted range, or a transaction's past
reads."""
HEAD_BYTES = 8 << 20
"""How much of a range in the order of its keys is read before the answer begins."""
PAGE_BYTES_MAX: Final = LIST_BYTES_MAX + COMMAND_BYTES_MAX
"""The largest page.  Its last key and value may go beyond the store's limit for a page."""
_KEY_BYTES: Final = 100
"""About what a key takes beside its own bytes and those of its value."""
_PART_BYTES: Final = 128 << 10
"""How much of a long range's head is encoded at a time."""
_SMALL_VALUE_BYTES: Final = LIST_BYTES_MAX // 64
"""`_SortedKeys` counts a smaller value as this size, so it reads at most 64 keys at a time."""

_RANGE_ATTEMPTS: Final = 4
"""How often a range is begun if its view keeps getting lost."""

_SURELY_COMPACTED: Final = -2
"""A revision that every store refuses as compacted in a transaction (see `_read_past`)."""

_copy = decoder(etcd.TxnRequest)

Reserving = Callable[[Callable[[], Awaitable[Any]], Callable[[Any], int]], Awaitable[Any]]
"""A function that takes `read` and `size_of`.  It calls `read` for the first page of a range, reserves `size_of(page)`
bytes of the server's memory budget, and returns the page (`reserving_for` in keys.py)."""


@define
class _SortedKeys:
    """The keys of a long sorted range, without their values, which are read again when they are sent.

    more: whether the limit has left keys out.  `_sizes` has the sizes of the large values, by key.
    """

    kvs: list[etcd.KeyValue] = field(factory=list)
    more: bool = False
    _sizes: dict[bytes, int] = field(factory=dict)

    def drop_values(self, kvs: Iterable[etcd.KeyValue]) -> None:
        for kv in kvs:
            if len(kv.value) > _SMALL_VALUE_BYTES:
                self._sizes[kv.key] = len(kv.value)
            kv.value = b""

    def batches(self) -> Iterator[list[bytes]]:
        """Yield the keys in order, in batches whose values together take about one page."""
        keys, size = [], 0
        for kv in self.kvs:
            keys.append(kv.key)
            size += self._sizes.get(kv.key, _SMALL_VALUE_BYTES)
            if size >= LIST_BYTES_MAX or kv is self.kvs[-1]:
                yield keys
                keys, size = [], 0


@frozen
class LongRange:
    """The answer to a range, of which only the first keys are in memory. `parts` yields all of it.

    following: the query for the next page.  query: sends such a query to the store.
    """

    head: etcd.RangeResponse
    _following: etcd.RangeFrom
    _query: Callable[[etcd.Query], Awaitable[Any]]
    _sorted: _SortedKeys | None = None
    """For a range that is not in the order of its keys.  Its head is empty."""

    @property
    def header(self) -> etcd.ResponseHeader:
        """The header of the whole answer."""
        return self.head.header

    def _head_parts(self) -> Iterator[etcd.RangeResponse]:
        kvs, start, size = self.head.kvs, 0, 0
        for end, kv in enumerate(kvs, 1):
            size += _KEY_BYTES + len(kv.key) + len(kv.value)
            if size >= _PART_BYTES or end == len(kvs):
                yield replace(self.head, kvs=kvs[start:end])
                start, size = end, 0

    async def keep_view(self) -> None:
        """Let `parts` be read twice.  gRPC needs that, because it has to send a message's length before the message.

        The store counts the readers of a view: each first page adds one, and each last page removes one.  So this asks
        for one more first page, which keeps the view when the first reading ends.
        """
        await self._page(etcd.RangeFrom(replace(self._following.request, revision=self._following.revision)))

    async def parts(self) -> AsyncIterator[etcd.RangeResponse]:
        """Yield all keys in parts, and let other tasks run between the parts.

        The `more` of the last part says whether the request's limit has left keys out.
        """
        if self._sorted:
            for keys in self._sorted.batches():
                queries = (etcd.RangeFrom(etcd.RangeRequest(key), key, self._following.revision) for key in keys)
                pages = await asyncio.gather(*map(self._page, queries))
                yield replace(self.head, kvs=[page.kvs[0] for page in pages], more=self._sorted.more)
            return
        for part in self._head_parts():
            yield part
            await asyncio.sleep(0)
        query, limit = self._following, self._following.request.limit
        left = limit - len(self.head.kvs) if limit > 0 else NUMBER_MAX
        # When the limit is just reached, the loop goes on, to learn whether there are more keys.
        while query.start and left >= 0:
            page = await self._page(query)
            yield replace(self.head, kvs=page.kvs[:left], more=len(page.kvs) > left)
            query, left = replace(query, start=page.next), left - len(page.kvs)

    async def _page(self, query: etcd.RangeFrom) -> Any:
        try:
            return await self._query(query)
        except EtcdError as error:
            # A later page fails if the view is lost.  The error becomes a timeout, after which clients ask again.
            raise EtcdError(*TIMED_OUT) from error


class EtcdStore:
    """etcd's requests on one store, which it reaches through three functions.

    They are `propose(command)`, `read(query, is_stale)` and `watch(query, wait_s)`.  Each takes and returns encoded
    bytes.
    """

    def __init__(
        self,
        propose: Callable[[bytes], Awaitable[bytes]],
        read: Callable[[bytes, bool], Awaitable[bytes]],
        watch: Callable[[bytes, float], Awaitable[bytes]],
    ) -> None:
        self._propose = propose
        self._read = read
        self._watch = watch

    async def call(self, request: etcd.Command | etcd.Query, rights: Rights | None = None) -> Any:
        """The response to a request, with the revision in its header.  Raises EtcdError.

        rights: those of the caller's token.  `limited` wraps them around a request that uses leases, so that the store
        can judge whether the caller may use those.
        """
        match request:
            case etcd.RangeRequest():
                return await self.range(request)
            case etcd.TxnRequest():
                return await self._txn(request, rights)
            case etcd.DeleteRangeRequest():
                return await self._delete(request)
            case etcd.RevisionsRequest():
                return await self._query(request, is_stale=request.serializable)
            case etcd.LeaseTimeToLiveRequest():
                # The store knows only the time of its last entry.  A command that changes nothing tells it the time.
                await self._command(etcd.RaiseRevision(1))
                return await self._query(limited(request, rights) if rights else request)
            case etcd.LeaseLeasesRequest() | etcd.RangeFrom() | etcd.DeadlinesRequest():
                return await self._query(request)
            case _:
                return await self._command(limited(request, rights) if rights else request)

    async def lease_keys(self, lease_id: int) -> list[bytes]:
        """The keys of a lease.  Unlike `call`, this sends no command first, because it does not need the time left."""
        lease: etcd.LeaseTimeToLiveResponse = await self._query(etcd.LeaseTimeToLiveRequest(lease_id, keys=True))
        return lease.keys

    async def watch(self, request: etcd.RangeWatch, wait_s: float) -> etcd.Events:
        """The next changes of a range, or none after `wait_s`.  Raises EtcdError if they are no longer known."""
        events: etcd.Events = etcd_result(await self._watch(encoded(request), wait_s))
        return events

    async def _command(self, command: etcd.Command) -> Any:
        return etcd_result(await self._propose(encoded(command)))

    async def _query(self, query: etcd.Query, *, is_stale: bool = False) -> Any:
        try:
            return etcd_result(await self._read(encoded(query), is_stale))
        except EtcdError as error:
            if (error.code, error.message) != etcd.NOT_BEGUN:
                raise
        # A new store is at revision 0, but etcd's first revision is 1.  Only a command can raise it.
        await self._command(etcd.RaiseRevision(1))
        return await self._query(query)

    async def range(self, request: etcd.RangeRequest, reserving: Reserving | None = None, used: int = 0) -> Any:
        """Read a range or one key.  Returns a RangeResponse or, with `reserving`, perhaps a LongRange.

        used: the bytes that other ranges of the same transaction already take of RANGE_BYTES_MAX.
        """
        if not request.range_end:
            return await self._query(request, is_stale=request.serializable)
        for _ in range(_RANGE_ATTEMPTS):
            try:
                return await self._pages(request, reserving, used)
            except EtcdError as error:
                # The view is lost if a snapshot replaces the store, or another server answers a page.  A range of the
                # present can then begin again, at a newer revision.
                if request.revision > 0 or (error.code, error.message) not in (etcd.COMPACTED, etcd.FUTURE_REVISION):
                    raise
        raise EtcdError(*TIMED_OUT)

    async def _pages(
        self, request: etcd.RangeRequest, reserving: Reserving | None, used: int
    ) -> etcd.RangeResponse | LongRange:
        """Read pages until the range is complete, or so long that the rest is left to a `LongRange`."""
        query = partial(self._query, is_stale=request.serializable)
        read_first = partial(query, etcd.RangeFrom(request))
        page = first = await (reserving(read_first, partial(_room_for, request)) if reserving else read_first())
        revision = request.revision if request.revision > 0 else first.revision
        kvs: list[etcd.KeyValue] = first.kvs
        # `needed` is how many keys to read.  A limit does not reduce it if all keys have to be sorted first.
        needed, size = rules.keys_needed(request), _size(kvs) if page.next else 0
        sorted_keys: _SortedKeys | None = None
        while page.next and len(kvs) < needed:
            following = etcd.RangeFrom(request, page.next, revision)
            if reserving and size >= HEAD_BYTES and _is_in_key_order(request):
                return LongRange(rules.arranged(request, kvs, first.count, first.revision), following, query)
            # A range in another order cannot be sent before all its keys are known.  When it nears the limit, only the
            # keys are kept from here on.
            if reserving and not sorted_keys and size >= RANGE_BYTES_MAX * 3 // 4 and _can_defer(request):
                # One more first page, so that the view outlasts the last page.
                await query(etcd.RangeFrom(replace(request, revision=revision)))
                sorted_keys = _SortedKeys()
                sorted_keys.drop_values(kvs)
                size = _size(kvs)
            page = await query(following)
            more = page.kvs[: needed - len(kvs)]
            if sorted_keys:
                sorted_keys.drop_values(more)
            kvs += more
            size += _size(more)
            if 0 < request.limit < len(kvs) // 2:
                # Keep only the keys that can still be among the first `limit`, so that a range of any size fits.
                kvs = rules.best(request, kvs)
                size = _size(kvs)
            _check_size(used + size)
        answer = rules.arranged(request, kvs, first.count, first.revision)
        if not sorted_keys:
            return answer
        sorted_keys.kvs, sorted_keys.more = answer.kvs, answer.more
        return LongRange(replace(answer, kvs=[], more=False), following, query, sorted_keys)

    async def _delete(self, request: etcd.DeleteRangeRequest) -> etcd.DeleteRangeResponse:
        """Delete a range, and repeat the command until the store reports that no key is left.

        A step's `next` is the key at which the repeated command starts, and is empty when the delete has ended.
        """
        step: etcd.DeleteStep = await self._command(request)
        now = asyncio.get_running_loop().time
        began = now()
        while step.next:
            await asyncio.sleep(step.pause_s(request.key, now() - began))
            earlier, request = step.response, replace(request, key=step.next)
            try:
                step = await self._command(request)
            except EtcdError as error:
                # Most errors tell the client that nothing was done, but earlier steps may have deleted keys.  So the
                # client gets a timeout, which means that the outcome is unknown.
                raise EtcdError(*TIMED_OUT) from error
            step.response.deleted += earlier.deleted
            step.response.prev_kvs = earlier.prev_kvs + step.response.prev_kvs
        return step.response

    async def _txn(self, request: etcd.TxnRequest, rights: Rights | None) -> etcd.TxnResponse:
        rules.check_txn(request)
        reads = _reads_in(request)
        past = {}
        if any(read.revision > 0 for read in reads):
            # `_read_past` may change the reads, so it gets a deep copy.
            request = _copy(encode(request))
            past = await self._read_past(request)
        is_stale = bool(reads) and all(read.serializable for read in reads)
        command = limited(request, rights) if rights else request
        asked = self._query(request, is_stale=is_stale) if etcd.is_read_only(request) else self._command(command)
        response: etcd.TxnResponse = await asked
        if past:
            _fill_in(request, response, past)
        return response

    async def _read_past(self, txn: etcd.TxnRequest) -> dict[int, etcd.RangeResponse]:
        """Make a transaction's reads at earlier revisions, and return their answers by the `id` of each read.

        A read whose revision is compacted or in the future must only fail the transaction if its branch is chosen.  So
        it is given a revision that every store refuses with the same error.
        """
        refused: dict[str, int] = {etcd.COMPACTED[1]: _SURELY_COMPACTED, etcd.FUTURE_REVISION[1]: NUMBER_MAX}
        past, size = {}, 0
        for read in _reads_in(txn):
            if read.revision <= 0:
                continue
            try:
                past[id(read)] = await self.range(replace(read, serializable=False), used=size)
            except EtcdError as error:
                if error.message not in refused:
                    raise
                read.revision = refused[error.message]
            else:
                size += _size(past[id(read)].kvs)
                _check_size(size)
        return past


def encoded(request: etcd.Command | etcd.Query | etcd.RangeWatch) -> bytes:
    """A request as the store takes it.  Raises EtcdError if it is too large."""
    data = encode(request)
    if len(data) > COMMAND_BYTES_MAX:
        raise EtcdError(*etcd.TOO_LARGE)
    return data


def _reads_in(txn: etcd.TxnRequest) -> list[etcd.RangeRequest]:
    return [part for part in etcd.parts_of(txn) if isinstance(part, etcd.RangeRequest)]


def _fill_in(txn: etcd.TxnRequest, response: etcd.TxnResponse, past: dict[int, etcd.RangeResponse]) -> None:
    """Put the answers of `_read_past` into a transaction's response, in the branches that were chosen."""
    for op, answer in zip(txn.success if response.succeeded else txn.failure, response.responses, strict=True):
        if answer.response_range and id(op.request_range) in past:
            answer.response_range = replace(past[id(op.request_range)], header=answer.response_range.header)
        elif answer.response_txn and op.request_txn:
            _fill_in(op.request_txn, answer.response_txn, past)


def answer_bytes(kvs: Iterable[etcd.KeyValue]) -> int:
    """The most that these pairs take in an answer.  JSON is the larger form: it has names, and base64."""
    size = 2 * _KEY_BYTES
    for kv in kvs:
        size += 2 * _KEY_BYTES + (len(kv.key) + len(kv.value)) * 4 // 3
    return size


def _is_in_key_order(request: etcd.RangeRequest) -> bool:
    return request.sort_target == etcd.SortTarget.KEY and request.sort_order != etcd.SortOrder.DESCEND


def _can_defer(request: etcd.RangeRequest) -> bool:
    """Whether a range has values that are not needed to sort it."""
    return not request.keys_only and request.sort_target != etcd.SortTarget.VALUE


def _room_for(request: etcd.RangeRequest, first: etcd.RangePage) -> int:
    """The bytes to reserve for a range: its size if the first page is all of it, or else the most that it may need."""
    if not first.next or len(first.kvs) >= rules.keys_needed(request):
        return answer_bytes(first.kvs)
    most = HEAD_BYTES if _is_in_key_order(request) else RANGE_BYTES_MAX
    if request.limit > 0:
        # `_pages` keeps about twice the limit before it drops keys.
        most = min(most, 2 * request.limit * COMMAND_BYTES_MAX)
    return (most + PAGE_BYTES_MAX) * 3 // 2


def _size(kvs: Iterable[etcd.KeyValue]) -> int:
    return sum(_KEY_BYTES + len(kv.key) + len(kv.value) for kv in kvs)


def _check_size(size: int) -> None:
    if size > RANGE_BYTES_MAX:
        why = (
            f"quorate: the response is larger than {RANGE_BYTES_MAX >> 20} MiB: set a limit, and read the range in "
            "parts"
        )
        raise EtcdError(etcd.RESOURCE_EXHAUSTED, why)
