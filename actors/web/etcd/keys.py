"""etcd's services KV and Lease.  They check the caller's rights and reserve memory, and the store does the rest.

services.py calls the handlers, whose docstrings are copied into docs/reference/etcd.md. They reach the store through
store_client.py. What etcd calls a serializable read is a stale read.

`caller.result` and `caller.answer` are a call's two reservations in the server's memory budget: one for what the store
may return, and one for what waits to be sent.  Their `take` returns False if there is no room, and their `wait` waits
for room.  An answer of up to FREE_BYTES needs no reservation.

A token may be limited to some prefixes, and must then not touch the leases of others.  Normally its rights go along
with the request (`caller.lease_rights()`), and the store judges them (storage/kv/lease_rights.py).  But a program's own
state machine is not told the rights, and `lease_rights()` is then None.  So the id of a lease also tells its owner: a
limited token gets ids whose upper bits are a hash of its prefixes.
"""

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from actors.edge.gateway.admission.budget import FREE_BYTES
from actors.edge.gateway.admission.permissions import EVERY_KEY
from actors.web.etcd import errors
from actors.web.etcd.backend import CATCH_UP_S, Backend
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.pipeline import Pipeline
from actors.web.etcd.store_client import PAGE_BYTES_MAX, Reserving, answer_bytes
from storage.kv.lease_rights import RANDOM_BITS, owner_prefix_of
from storage.kv.messages import etcd_protocol as kv
from storage.kv.messages.protocol import TXN_OPS_MAX

if TYPE_CHECKING:
    from actors.edge.gateway.admission.tokens import Role
    from actors.web.etcd.auth import EtcdCaller

RENEWALS_MAX: Final = 8_192
"""The most renewals in progress on all streams together, not counting the first of each stream."""

_FLAT_PARTS_MAX: Final = 3 * TXN_OPS_MAX
"""The most comparisons and operations of a transaction without nested ones."""
_PART_S: Final = 30e-6
"""The time that a client is charged for each further comparison or operation (actors/edge/gateway/admission/pacing.py).
Only decoding is measured, and that is a tenth of the work."""


class KvService:
    """The service KV."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._store = backend.store

    async def range(self, request: kv.RangeRequest, caller: EtcdCaller) -> Any:
        """Read keys.  The read is linearizable unless you set `serializable`."""
        caller.check("read", request)
        read = self._read_own_copy if request.serializable else self._store.range
        if request.range_end:
            return await read(request, reserving_for(caller))
        # One key is read first and gets its memory afterwards, because most values are too small to need any.
        while True:
            found = await read(request)
            size = answer_bytes(found.kvs)
            if size <= FREE_BYTES or caller.answer.take(size):
                return found
            del found  # it is read again: a thousand waiting calls must not keep a thousand copies
            await caller.answer.wait(size)

    async def write(self, request: kv.Command, caller: EtcdCaller) -> Any:
        """The write is applied only once, even if the leader changes during the call."""
        caller.check("write", request)
        has_lease = type(request) is kv.PutRequest and request.lease
        return await self._store.call(request, caller.lease_rights() if has_lease else None)

    async def load(self, request: kv.LoadRequest, caller: EtcdCaller) -> Any:
        """Set keys together with their revisions, and drop the history.

        This is a Quorate extension for `quorate move`, and is only available as JSON.
        """
        return await self.write(request, caller)

    async def deadlines(self, request: kv.DeadlinesRequest, _caller: EtcdCaller) -> Any:
        """Report when keys expire, and how many keys have an expiry time.

        This is a Quorate extension, and is only available as JSON.  `quorate move` refuses a source with such keys.
        """
        return await self._store.call(request)

    async def txn(self, request: kv.TxnRequest, caller: EtcdCaller) -> Any:
        """Run a transaction.  If any branch has a put or a delete, the token also needs `write`."""
        # The grant is what the caller's token allows, and is None on a server that asks for no tokens.
        if caller.grant() is not None:
            caller.check("read" if kv.is_read_only(request) else "write", request)
        # Only nested transactions can have more than _FLAT_PARTS_MAX parts.  This counts the parts beyond that.
        if nested := sum(1 for _ in islice(kv.parts_of(request), _FLAT_PARTS_MAX, kv.NESTED_OPS_MAX)):
            caller.admission.throttle.charge(caller.client, nested * _PART_S)
        # This is the highest revision in any response that this server has given so far.
        answered = self._backend.revision
        response = await self._store.call(request, caller.lease_rights())
        if response.header.revision >= answered or not kv.is_read_only(request):
            return response
        # This server's own copy has answered, and is behind an earlier response.  The transaction only reads, so it can
        # run again once the copy has caught up.
        del response
        await self._backend.catch_up(answered)
        return await self._store.call(request, caller.lease_rights())

    async def _read_own_copy(self, request: kv.RangeRequest, reserving: Reserving | None = None) -> Any:
        """Make a serializable read, whose result is never older than a response that this server has already given.

        A follower may pass on the leader's answer to a put before it has applied that put, and its own copy would then
        hide the client's write.  So if the copy is behind, this asks the leader.  If that fails too, it waits until the
        copy has caught up.
        """
        answered = self._backend.revision
        # A read at a given revision goes to the leader first, because the own copy may not have reached it.
        if not request.revision:
            own = await self._store.range(request, reserving)
            if own.header.revision >= answered:
                return own
            del own  # the next read takes over its reservation
        if self._backend.has_leader:
            # Errors can be ignored here.  If the request itself is at fault, the last read below raises the same error.
            with suppress(TimeoutError, EtcdError):
                async with asyncio.timeout(CATCH_UP_S):
                    return await self._store.range(replace(request, serializable=False), reserving)
        await self._backend.catch_up(answered)
        return await self._store.range(request, reserving)


def reserving_for(caller: EtcdCaller) -> Reserving:
    """Make the function with which a range reserves the caller's memory.

    The size of a range is only known from its first page.  While that page is read, the largest possible page is
    reserved as a `result`.  Then the memory for the whole range is reserved as the `answer`.  If there is no room for
    it, the page is dropped and read again after the wait, and by then the `answer` covers it.
    """
    is_first = True

    async def read_page(read: Callable[[], Awaitable[Any]]) -> Any:
        nonlocal is_first
        if not is_first:
            return await read()
        with caller.result as room:
            await room.wait(PAGE_BYTES_MAX)
            is_first = False
            return await read()

    return lambda read, size_of: caller.answer.read(lambda: read_page(read), size_of)


class LeaseService:
    """The service Lease."""

    def __init__(self, backend: Backend) -> None:
        self._store = backend.store
        self._renewals = Pipeline(RENEWALS_MAX)

    async def grant(self, request: kv.LeaseGrantRequest, caller: EtcdCaller) -> Any:
        """Grant a lease.  A token that is limited to prefixes cannot choose the lease's id."""
        owner = _owner_prefix_of(caller)
        if owner is None:
            return await self._store.call(request, caller.lease_rights())
        if request.ID:
            raise EtcdError(*errors.DENIED)
        while True:
            try:
                return await self._store.call(
                    replace(request, ID=owner << RANDOM_BITS | secrets.randbits(RANDOM_BITS)), caller.lease_rights()
                )
            except EtcdError as error:
                if (error.code, error.message) != kv.LEASE_EXISTS:
                    raise

    async def revoke(self, request: kv.LeaseRevokeRequest, caller: EtcdCaller) -> Any:
        """Revoke a lease.  A token that is limited to prefixes can only revoke its own leases."""
        # If the rights go along, the store judges the request.  Otherwise the id has to show that the lease is the
        # caller's.
        if not (caller.lease_rights() or _owns(caller, request.ID)):
            raise EtcdError(*errors.DENIED)
        return await self._store.call(request, caller.lease_rights())

    def keep_alive(self, requests: AsyncIterator[kv.LeaseKeepAliveRequest], caller: EtcdCaller) -> AsyncGenerator[Any]:
        """Renew leases.  Each renewal is a write to the log.  Renewals run concurrently, and are answered in order."""

        async def renew(request: kv.LeaseKeepAliveRequest) -> Any:
            await self._check(caller, "write", request.ID)
            return await self._store.call(request, caller.lease_rights())

        return self._renewals.results(caller.client, requests, renew)

    async def time_to_live(self, request: kv.LeaseTimeToLiveRequest, caller: EtcdCaller) -> Any:
        """Get a lease's remaining time, and list its keys."""
        await self._check(caller, "read", request.ID)
        lease = await self._store.call(request, caller.lease_rights())
        # The answer may name keys, which the caller must be allowed to read.
        caller.check("read", *map(kv.RangeRequest, lease.keys))
        return lease

    async def leases(self, request: kv.LeaseLeasesRequest, _caller: EtcdCaller) -> Any:
        """List all leases."""
        return await self._store.call(request)

    async def _check(self, caller: EtcdCaller, role: Role, lease_id: int) -> None:
        """Require this role for all keys of a lease that is not the caller's, unless the store judges that itself.

        Such a lease may have been moved here from etcd, so that its id names no owner.
        """
        if not (caller.lease_rights() or _owns(caller, lease_id)):
            caller.check(role, *map(kv.RangeRequest, await self._store.lease_keys(lease_id)))


def _owner_prefix_of(caller: EtcdCaller) -> int | None:
    """The upper bits of the ids of the caller's leases, or None if the caller may use every lease."""
    grant = caller.grant()
    if grant is None or EVERY_KEY in grant.prefixes:
        return None
    return owner_prefix_of(grant.prefixes)


def _owns(caller: EtcdCaller, lease_id: int) -> bool:
    """Whether the id shows that the lease is the caller's.  A caller that may use all keys owns every lease."""
    return _owner_prefix_of(caller) in (None, lease_id >> RANDOM_BITS)
