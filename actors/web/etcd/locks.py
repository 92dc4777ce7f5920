"""etcd's services Lock and Election.  They use the same keys as etcd's client libraries and quorate/lock.py.

A *contender* is a call that wants a lock, or wants to win an election. It creates the key NAME/LEASE with its lease, so
the keys under NAME/ form a queue in the order of their creation. The oldest key holds the lock, or leads. Every other
contender watches the key right before its own. An election differs from a lock only in that its keys have values.
"Leader" here means its winner, and never Raft's leader.

A call that fails deletes its key. But calls with the same lease share one key, even at different servers, and another
call may have won with it. So a call that finds the key already there marks it by writing it again. A key at the head of
the queue is then deleted only by the call that created it, and only if it is unmarked (`_departure`).

services.py calls the handlers, whose docstrings are copied into docs/reference/etcd.md.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from tenacity import AsyncRetrying, RetryError, retry_if_exception, stop_after_attempt, wait_fixed

from actors.edge.gateway.admission.budget import Slots
from actors.web.etcd import errors
from actors.web.etcd import messages as m
from actors.web.etcd.auth import EtcdCaller, end_of
from actors.web.etcd.backend import TIMEOUT_S, Backend
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.keys import reserving_for
from actors.web.etcd.store_client import answer_bytes
from storage.kv.messages import etcd_protocol as kv

if TYPE_CHECKING:
    from actors.web.etcd.keys import LeaseService

TTL_S: Final = 60
"""The lease TTL of a contender that names no lease, as in etcd."""
WAIT_S: Final = 15.0
"""How often a waiting contender checks that its own key and its token are still there."""
LEAVE_S: Final = 0.25
"""How long a cancelled call waits for the delete of its key, which goes on without it.  There may be no quorum."""
WAITING_MAX: Final = 4_096
"""How many contenders and observers may wait for a change at a time."""
_LEAVE_ATTEMPTS: Final = 20
_LEAVE_PAUSE_S: Final = 0.5


class _ContenderKey(NamedTuple):
    """The key that a contender has created or found in the queue.

    A key that it has found may be attached to a lease other than the one in the key's name (see `_win`).
    """

    key: m.LeaderKey
    """The queue's name, the key itself, the revision that created it (`rev`), and its present lease."""
    revision: int
    """The store's revision when the contender joined."""
    is_only_ours: bool
    """Whether this call has created the key, so that any other call that shares it has marked it."""


class LockService:
    """The services Lock and Election."""

    def __init__(self, backend: Backend, leases: LeaseService) -> None:
        self._backend = backend
        self._store = backend.store
        self._leases = leases
        self._waiting = Slots()

    async def lock(self, request: m.LockRequest, caller: EtcdCaller) -> m.LockResponse:
        """Wait for a lock.  The name lock/NAME refers to Quorate's own lock NAME, with NAME percent-encoded."""
        header, won = await self._win(request.name, request.lease, None, caller)
        return m.LockResponse(header, won.key)

    async def unlock(self, request: m.UnlockRequest, caller: EtcdCaller) -> m.Reply:
        """Release a lock by deleting the holder's key."""
        delete = kv.DeleteRangeRequest(request.key)
        caller.check("write", delete)
        return m.Reply((await self._store.call(delete)).header)

    async def campaign(self, request: m.CampaignRequest, caller: EtcdCaller) -> m.CampaignResponse:
        """Wait to be elected."""
        return m.CampaignResponse(*await self._win(request.name, request.lease, request.value, caller))

    async def proclaim(self, request: m.ProclaimRequest, caller: EtcdCaller) -> m.Reply:
        """Change the leader's value."""
        own = _checked(request.leader, caller)
        put = kv.RequestOp(request_put=kv.PutRequest(own.key, request.value, ignore_lease=True))
        # A comparison with the revision 0 would hold for a key that does not exist.
        answer = await self._store.call(kv.TxnRequest([_created(own.key, own.rev)], [put])) if own.rev else None
        if answer is None or not answer.succeeded:
            raise EtcdError(*errors.NOT_ELECTED)
        return m.Reply(answer.header)

    async def resign(self, request: m.ResignRequest, caller: EtcdCaller) -> m.Reply:
        """Delete the leader's key, unless that key has been created again since the election."""
        return m.Reply((await self._store.call(_withdrawal(_checked(request.leader, caller)))).header)

    async def leader(self, request: m.LeaderRequest, caller: EtcdCaller) -> m.LeaderResponse:
        """Read the leader's key and value."""
        caller.check("read", _first(request.name))
        found = await self._store.range(_first(request.name), reserving_for(caller))
        if not found.kvs:
            raise EtcdError(*errors.NOBODY_ELECTED)
        return m.LeaderResponse(found.header, found.kvs[0])

    async def observe(
        self, requests: AsyncIterator[m.LeaderRequest], caller: EtcdCaller
    ) -> AsyncGenerator[m.LeaderResponse]:
        """Follow the leaders and their values."""
        first = _first((await anext(requests, m.LeaderRequest())).name)
        # `leader` is the key that is being followed, or empty while the queue is.  `after` is the revision up to which
        # its changes are known, and 0 means that the queue has to be read anew.
        leader, after = b"", 0
        while True:
            caller.check("read", first)
            news = await self._observed(caller, first, leader, after)
            # The token may have changed during the wait.
            caller.check("read", first)
            leader = leader or (news.events[0].kv.key if news.events else b"")
            # The list is reversed, so that `pop` takes the oldest event and frees it.
            events = [event for event in reversed(news.events) if event.kv.key == leader]
            after = news.revision
            del news  # a quiet stream must keep no value
            while events and events[-1].type is kv.EventType.PUT:
                yield m.LeaderResponse(kv.ResponseHeader(revision=after), events.pop().kv)
            # An event that is left over is the delete of the leader's key.  `after` is 0 if changes were lost.
            if events or not after:
                leader, after, events = b"", 0, []
            caller.answer.release()

    async def _observed(self, caller: EtcdCaller, first: kv.RangeRequest, leader: bytes, after: int) -> kv.Events:
        """The next events for `observe`.  first: the query for the head of the queue.

        If `after` is 0, this reads the present leader, and returns it as a put, or no event if the queue is empty.
        Otherwise it waits for changes after that revision: of the leader's key, or of the whole queue if there is no
        leader.
        """
        if after:
            span = (leader, b"") if leader else (first.key, first.range_end)
            return await caller.answer.read(partial(self._changes, caller.client, *span, after), _room_for)
        found = await self._store.range(first, reserving_for(caller))
        return kv.Events([kv.Event(kv.EventType.PUT, pair) for pair in found.kvs], found.header.revision)

    async def _win(
        self, name: bytes, lease: int, value: bytes | None, caller: EtcdCaller
    ) -> tuple[kv.ResponseHeader, m.LeaderKey]:
        """Join the queue, or find the lease's key in it, and wait to be first. value: None for a lock.

        If the call fails or is cancelled, it leaves the queue again.
        """
        caller.check("write", _first(name))
        lease = lease or (await self._leases.grant(kv.LeaseGrantRequest(TTL_S), caller)).ID
        joining = self._begin_join(name, lease, value, caller)
        try:
            # The key may exist with another lease, as after a restore.  The call then waits for that key to change,
            # and tries to join again.
            while (contender := await asyncio.shield(joining)).key.lease != lease:
                await self._changes(caller.client, contender.key.key, b"", contender.revision)
                caller.check("write", _first(name))
                joining = self._begin_join(name, lease, value, caller)
            header = await self._wait(contender.key, caller)
            # The client would give up before the answer arrived, and would hold the lock without knowing it.
            if asyncio.get_running_loop().time() >= caller.last_grant_at:
                raise EtcdError(*errors.PAST_DEADLINE)
        except (asyncio.CancelledError, EtcdError) as error:
            if leaving := self._begin_leave(joining, lease):
                await asyncio.wait([leaving], timeout=TIMEOUT_S if isinstance(error, EtcdError) else LEAVE_S)
            raise
        # grpc_api.py calls this if it cannot send the answer, because the client would never release the lock.
        caller.give_back = partial(self._begin_leave, joining, lease)
        return header, contender.key

    def _begin_join(
        self, name: bytes, lease: int, value: bytes | None, caller: EtcdCaller
    ) -> asyncio.Task[_ContenderKey]:
        """Join the queue in a task of its own, which goes on if the call is cancelled.

        The write cannot be called back, so `_leave_queue` needs the task's result to delete the key again.
        """
        joining = asyncio.create_task(self._join(name, lease, value, caller))
        joining.add_done_callback(lambda task: task.cancelled() or task.exception())  # or asyncio logs it
        return joining

    async def _join(self, name: bytes, lease: int, value: bytes | None, caller: EtcdCaller) -> _ContenderKey:
        """Create or find the lease's key."""
        key = b"%s/%x" % (name, lease)
        put = kv.RequestOp(request_put=kv.PutRequest(key, value or b"", lease))
        get = kv.RequestOp(kv.RangeRequest(key, keys_only=True))
        touch = kv.RequestOp(request_put=kv.PutRequest(key, lease=lease, ignore_value=True))
        # If the key exists with this lease, it is marked: a lock keeps its value, and an election sets the new one.
        # Both branches of `join` end by reading the key.
        update = kv.RequestOp(request_txn=kv.TxnRequest([_leased(key, lease)], [touch if value is None else put]))
        join = kv.TxnRequest([_created(key, 0)], [put, get], [update, get])
        joined = await self._store.call(join, caller.lease_rights())
        (found,) = _last_read(joined)
        own = m.LeaderKey(name, key, found.create_revision, found.lease)
        return _ContenderKey(own, joined.header.revision, joined.succeeded)

    async def _wait(self, own: m.LeaderKey, caller: EtcdCaller) -> kv.ResponseHeader:
        """Return when no older key is left in the queue.  Raises EtcdError if the contender's own key has gone."""
        # This becomes the query for the newest key that is older than the contender's own.
        before = _first(own.name)
        before.sort_order, before.max_create_revision, before.keys_only = kv.SortOrder.DESCEND, own.rev - 1, True
        while True:
            caller.check("write", before)
            answer: kv.TxnResponse = await self._store.call(
                kv.TxnRequest([_created(own.key, own.rev), _leased(own.key, own.lease)], [kv.RequestOp(before)])
            )
            if not answer.succeeded:
                raise EtcdError(*errors.SESSION_EXPIRED)
            if not (earlier := _last_read(answer)):
                return answer.header
            await self._changes(caller.client, earlier[0].key, b"", answer.header.revision)

    def _begin_leave(self, joining: asyncio.Task[_ContenderKey], lease: int) -> asyncio.Task[None] | None:
        """Leave the queue in a task that outlasts the call.  Returns None if the server has stopped."""
        with suppress(EtcdError):
            return self._backend.spawn(self._leave_queue(joining, lease), name="leave")
        return None

    async def _leave_queue(self, joining: asyncio.Task[_ContenderKey], lease: int) -> None:
        """Delete the key of a failed call, also across an election.  A key that stays goes with its lease."""
        retrying = AsyncRetrying(
            retry=retry_if_exception(_may_pass),
            stop=stop_after_attempt(_LEAVE_ATTEMPTS),
            wait=wait_fixed(_LEAVE_PAUSE_S),
        )
        with suppress(EtcdError, RetryError):
            contender = await joining
            if contender.key.lease == lease:
                await retrying(self._store.call, _departure(contender))

    async def _changes(self, client: str, key: bytes, range_end: bytes, after: int) -> kv.Events:
        """Wait for the changes of a range after the revision `after`.  With an empty `range_end`, it is one key.

        The result has no events if WAIT_S passes without a change.  If the store's history has dropped the changes, it
        has no events and the revision 0, and the caller has to read the keys again.
        """
        if not self._waiting.take(client, WAITING_MAX):
            raise EtcdError(*errors.TOO_MANY_REQUESTS)
        try:
            return await self._store.watch(kv.RangeWatch(key, range_end, after), WAIT_S)
        except EtcdError as error:
            if error.compact_revision:
                return kv.Events([], 0)
            raise
        finally:
            self._waiting.release(client)


def _first(name: bytes) -> kv.RangeRequest:
    """The query for the oldest key of a queue, which holds the lock or leads."""
    prefix = name + b"/"
    return kv.RangeRequest(prefix, end_of(prefix), 1, sort_order=kv.SortOrder.ASCEND, sort_target=kv.SortTarget.CREATE)


def _created(key: bytes, revision: int) -> kv.Compare:
    """The condition that a key was created at this revision.  With 0, the key must not exist."""
    return kv.Compare(target=kv.CompareTarget.CREATE, key=key, create_revision=revision)


def _leased(key: bytes, lease: int) -> kv.Compare:
    return kv.Compare(target=kv.CompareTarget.LEASE, key=key, lease=lease)


def _withdrawal(own: m.LeaderKey) -> kv.TxnRequest:
    """Delete a contender's key, unless it has been deleted and created again since."""
    delete = kv.RequestOp(request_delete_range=kv.DeleteRangeRequest(own.key))
    return kv.TxnRequest([_created(own.key, own.rev)], [delete])


def _may_pass(error: BaseException) -> bool:
    """Whether an error is temporary, so that another attempt may succeed."""
    return isinstance(error, EtcdError) and error.code in (errors.UNAVAILABLE, errors.RESOURCE_EXHAUSTED)


def _departure(contender: _ContenderKey) -> kv.TxnRequest:
    """Delete a contender's key, unless another call may have won with it."""
    own, queue = contender.key, _first(contender.key.name)
    # The key is first if every key in the queue was created at its revision or later.
    is_first = _created(queue.key, own.rev - 1)
    is_first.result, is_first.range_end = kv.CompareResult.GREATER, queue.range_end
    withdraw = kv.RequestOp(request_txn=_withdrawal(own))
    is_unmarked = kv.Compare(target=kv.CompareTarget.MOD, key=own.key, mod_revision=own.rev)
    if_first = [kv.RequestOp(request_txn=kv.TxnRequest([is_unmarked], [withdraw]))] if contender.is_only_ours else []
    # Nobody can have won with a key that is not first, so such a key is always deleted.
    return kv.TxnRequest([is_first], if_first, [withdraw])


def _last_read(answer: kv.TxnResponse) -> list[kv.KeyValue]:
    found = answer.responses[-1].response_range
    assert found is not None, "the transaction ends with a read"
    return found.kvs


def _checked(leader: m.LeaderKey | None, caller: EtcdCaller) -> m.LeaderKey:
    """The proof of an election from a request, if there is one and the caller may write its key."""
    if leader is None:
        raise EtcdError(*errors.NO_LEADER_KEY)
    caller.check("write", kv.RangeRequest(leader.key))
    return leader


def _room_for(news: kv.Events) -> int:
    """The memory of events that are being sent: they, their encoded form, and the connection's copy of that."""
    return 3 * answer_bytes(event.kv for event in news.events)
