"""The services KV and Lease: they check the caller's rights, and the store does the rest.

The store judges the rights to a lease (storage/kv/lease_rights.py).  A program's own store is not told the rights, so
the id also tells the owner: a token for some prefixes gets ids that begin with a hash of them.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from actors.etcd import errors
from actors.etcd.backend import CATCH_UP_S, Backend
from actors.etcd.errors import EtcdError
from actors.etcd.pipeline import Pipeline
from actors.etcd.store_client import PAGE_BYTES_MAX, Reserving, answer_bytes
from actors.gateway.admission.budget import FREE_BYTES
from actors.gateway.admission.permissions import EVERY_KEY
from storage.kv.lease_rights import RANDOM_BITS, owner_prefix_of
from storage.kv.messages import etcd_protocol as kv
from storage.kv.messages.protocol import TXN_OPS_MAX

if TYPE_CHECKING:
    from actors.etcd.auth import EtcdCaller
    from actors.gateway.admission.tokens import Role

RENEWALS_MAX: Final = 8_192
"""Renewals in progress, beside the first of each stream."""

_FLAT_PARTS_MAX: Final = 3 * TXN_OPS_MAX
"""The most comparisons and operations of a transaction without nested ones."""
_PART_S: Final = 30e-6
"""What each further one is charged to its client.  Decoding, which is measured, is only a tenth of the work for it."""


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
        if caller.grant() is not None:
            caller.check("read" if kv.is_read_only(request) else "write", request)
        if nested := sum(1 for _ in islice(kv.parts_of(request), _FLAT_PARTS_MAX, kv.NESTED_OPS_MAX)):
            caller.admission.throttle.charge(caller.client, nested * _PART_S)
        answered = self._backend.revision
        response = await self._store.call(request, caller.lease_rights())
        if response.header.revision >= answered or not kv.is_read_only(request):
            return response
        del response
        await self._backend.catch_up(answered)
        return await self._store.call(request, caller.lease_rights())

    async def _read_own_copy(self, request: kv.RangeRequest, reserving: Reserving | None = None) -> Any:
        """Read locally, but never behind an answer of this server.

        A follower passes on the leader's answers before it has applied their writes.  It then asks the leader, or waits
        for its own copy.
        """
        answered = self._backend.revision
        if not request.revision:
            own = await self._store.range(request, reserving)
            if own.header.revision >= answered:
                return own
            del own  # the next read takes over its reservation
        if self._backend.has_leader:
            # The own copy gives the same error again if the request is at fault.
            with suppress(TimeoutError, EtcdError):
                async with asyncio.timeout(CATCH_UP_S):
                    return await self._store.range(replace(request, serializable=False), reserving)
        await self._backend.catch_up(answered)
        return await self._store.range(request, reserving)


def reserving_for(caller: EtcdCaller) -> Reserving:
    """A range's first page counts as a result, since most are small.  A repeated one has its room among the answers."""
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
        caller.check("read", *map(kv.RangeRequest, lease.keys))
        return lease

    async def leases(self, request: kv.LeaseLeasesRequest, _caller: EtcdCaller) -> Any:
        """List all leases."""
        return await self._store.call(request)

    async def _check(self, caller: EtcdCaller, role: Role, lease_id: int) -> None:
        """Require access to the keys of another client's lease, such as one that was moved here from etcd."""
        if not (caller.lease_rights() or _owns(caller, lease_id)):
            caller.check(role, *map(kv.RangeRequest, await self._store.lease_keys(lease_id)))


def _owner_prefix_of(caller: EtcdCaller) -> int | None:
    """The upper bits of the ids of its leases; None if it may use every lease."""
    grant = caller.grant()
    if grant is None or EVERY_KEY in grant.prefixes:
        return None
    return owner_prefix_of(grant.prefixes)


def _owns(caller: EtcdCaller, lease_id: int) -> bool:
    return _owner_prefix_of(caller) in (None, lease_id >> RANDOM_BITS)
