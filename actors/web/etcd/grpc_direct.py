"""The short way for the most frequent calls of gRPC: a get, a put, and an update as Kubernetes makes it.

On the usual way (grpc_api.py), each call gets a task, which awaits a future for the store's result. That task and its
coroutines cost as much as all the rest of a get. So here a `DirectCall` stands in for the future in a batch of commands
or queries (backend.py), and the batch answers the client by calling `set_result`.

The rights and limits are the same on both ways. A call that is refused, or would have to wait for anything but the
store, is left for the usual way. Its request stays in the stream's buffer for that. So a call can even be repeated on
the usual way after its result has come, as long as it has changed nothing. For example, a get is repeated if its value
finds no room in the server's memory budget.

The `EtcdCaller` of a call holds its reservations in that budget: `body` for the request, `result` for what the store
may return, and `answer` for the response.  `take` reserves at once or returns False, and `wait` waits for room.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from actors.edge.gateway.admission.budget import FREE_BYTES, Slots
from actors.edge.gateway.admission.lease_rights import limited
from actors.edge.gateway.admission.pacing import UNPACED_BYTES_MAX
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.grpc import limits
from actors.web.etcd.grpc.connection import PREFIX_BYTES, GrpcCall
from actors.web.etcd.sizes import result_bytes_max
from actors.web.etcd.store_client import answer_bytes, encoded
from storage.kv.etcd.etcd_rules import put_of_update
from storage.kv.messages.etcd_protocol import NOT_BEGUN, PutRequest, RangeRequest, RequestOp, TxnRequest
from storage.kv.messages.protocol import etcd_result

if TYPE_CHECKING:
    from actors.web.etcd.auth import EtcdCaller
    from actors.web.etcd.grpc_codec import Codec
    from actors.web.etcd.services import Services

METHOD_NAMES: Final = frozenset({"KV/Range", "KV/Put", "KV/Txn"})
_FAILURE_BYTES_MAX: Final = result_bytes_max(TxnRequest(failure=[RequestOp(RangeRequest(b"any"))]))
"""The largest result of an update whose comparison fails, and which then reads one key."""


class DirectCalls:
    """Begins calls on the short way.

    slots: the count of open calls, which both ways share.  repeat: serves a call on the usual way, without counting it
    against the rate limit again.
    """

    def __init__(
        self, services: Services, slots: Slots, repeat: Callable[[GrpcCall, EtcdCaller], Awaitable[None]]
    ) -> None:
        self.admission = services.admission
        self.backend = services.backend
        self.slots = slots
        self.repeat = repeat

    def begin(self, call: GrpcCall, caller: EtcdCaller, codec: Codec) -> bool:
        """Take an admitted call whose whole request has come.

        Returns False, or raises EtcdError, to leave the call for the usual way.
        """
        data, client = call.stream.unread, caller.client
        size = len(data) - PREFIX_BYTES
        # The prefix is a flag for compression and a length.  Read as one number, it equals `size` only if the data is
        # exactly one uncompressed message.
        if int.from_bytes(data[:PREFIX_BYTES]) != size or (size > FREE_BYTES and not caller.body.take(size)):
            return False
        message = bytes(data[PREFIX_BYTES:])
        # A large request may only be decoded here if its client has not used up its share of the time for that.
        if size <= UNPACED_BYTES_MAX:
            request = codec.decode(message)
        elif self.admission.throttle.is_due(client, size):
            request = self.admission.throttle.run(client, partial(codec.decode, message))
        else:
            return False
        if not _is_simple(request) or not self.slots.take(client, limits.CALLS_MAX):
            return False
        try:
            DirectCall(self, call, caller, client, codec).begin(request)
        except EtcdError:
            self.slots.release(client)
            raise
        return True


class DirectCall:
    """One call on the short way.  It keeps its slot until the store has answered, even if its client gives up."""

    _is_done = _is_read = _lacks_failure = False
    """`_is_read` is set for a get.  `_lacks_failure` says that a transaction was sent without its branch for a failed
    comparison."""
    _revision_min = 0
    """For a read from this server's own copy, the highest revision that the server had reported when the read began.
    An older result is not sent, because a client must not see revisions go back.  It is 0 for other calls."""

    def __init__(self, calls: DirectCalls, call: GrpcCall, caller: EtcdCaller, client: str, codec: Codec) -> None:
        self._calls = calls
        self._call = call
        self._caller = caller
        self._client = client
        self._codec = codec

    def begin(self, request: RangeRequest | PutRequest | TxnRequest) -> None:
        """Check the rights, and add the request to a batch.  Raises EtcdError."""
        admission, backend, caller = self._calls.admission, self._calls.backend, self._caller
        if type(request) is RangeRequest:
            caller.check("read", request)
            self._is_read, batcher, item = True, backend.reads[request.serializable], encoded(request)
            self._revision_min = backend.revision if request.serializable else 0
        else:
            caller.check("write", request)
            if type(request) is TxnRequest and request.failure and not caller.result.take(_FAILURE_BYTES_MAX):
                # There is no room for what the failure branch would read, so it is left out.  Most comparisons hold.
                # If this one fails, nothing is changed, and the whole call is repeated.
                request, self._lacks_failure = TxnRequest(request.compare, request.success), True
            rights = caller.lease_rights()
            item = encoded(limited(request, rights) if rights else request)
            batcher = backend.writes_like(item)
        try:
            caller.count()
            batcher.enter(item, self)
        except EtcdError as error:
            # The call is refused here, because the usual way would count it against the rate limit a second time.
            self.set_exception(error)
            return
        caller.is_under_way = True
        if admission.tokens is not None:
            # If the token loses its rights, the admission cancels this object as it would a task.
            admission.open_calls[caller] = self

    # --- what the batch calls -----------------------------------------------------------------------------------------

    def done(self) -> bool:
        """Whether it has its result."""
        return self._is_done

    def set_result(self, result: bytes) -> None:
        """Answer the client."""
        self._is_done, call = True, self._call
        try:
            if call.stream.is_open:
                self._answer(etcd_result(result))
        except Exception as error:
            # A store that is still at revision 0 refuses reads.  The usual way raises it to etcd's first revision.
            if isinstance(error, EtcdError) and (error.code, error.message) == NOT_BEGUN:
                self._repeat()
            else:
                call.fail(error)
        # If the call has got a task after all, the end of that task releases it.
        if call.task is None:
            self._release()

    def set_exception(self, error: Exception) -> None:
        """Tell the client why there is no result."""
        self._is_done = True
        self._call.fail(error)
        self._release()

    # --- what the admission calls when the caller has lost its rights -------------------------------------------------

    def cancelling(self) -> bool:
        """Whether it has ended for its client."""
        return not self._call.stream.is_open

    def cancel(self) -> None:
        """End it with the refusal."""
        self._call.fail(self._caller.why_ended())
        self._call.cancel()

    # ------------------------------------------------------------------------------------------------------------------

    def _answer(self, response: Any) -> None:
        """Send the response, or repeat the call if this response will not do."""
        if response.header.revision < self._revision_min or (self._lacks_failure and not response.succeeded):
            self._repeat()
            return
        if self._is_read and (size := answer_bytes(response.kvs)) > FREE_BYTES and not self._caller.answer.take(size):
            # The value is dropped and read again later, so that a thousand waiting calls do not keep a thousand copies.
            self._repeat(size)
            return
        self._calls.backend.sign(response.header)
        message = self._codec.encode(response)
        if not self._call.answer(message):
            # The response does not fit into one HTTP/2 frame, or the client has no room for it now. A task has to send
            # it.
            self._call.stream.unread.clear()
            self._call.start(partial(self._send, message)).add_done_callback(self._release)

    async def _send(self, message: bytes, call: GrpcCall) -> None:
        await self._caller.answer.wait(len(message))
        self._caller.keep_only_answer()
        await self._caller.send(call, call.send(message))

    def _repeat(self, answer_size: int = 0) -> None:
        """Go the usual way, once there is room for an answer of this size."""

        async def repeat(call: GrpcCall) -> None:
            await self._caller.answer.wait(answer_size)
            await self._calls.repeat(call, self._caller)

        self._caller.is_under_way = False
        self._call.start(repeat).add_done_callback(self._release)

    def _release(self, _task: object = None) -> None:
        self._caller.release()
        self._calls.admission.open_calls.pop(self._caller, None)
        self._calls.slots.release(self._client)


def _is_simple(request: RangeRequest | PutRequest | TxnRequest) -> bool:
    """Whether one command or query answers a request, with at most one key in its result."""
    if isinstance(request, RangeRequest):
        # This server's own copy may not have reached a given revision yet, which keys.py deals with.
        return not (request.range_end or (request.serializable and request.revision))
    return not request.prev_kv if isinstance(request, PutRequest) else put_of_update(request) is not None
