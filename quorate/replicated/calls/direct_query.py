"""`DirectQuery`: the short way for a query beside its server.

Most queries need one fetch, and a batch around it would cost a third of their processor time. So a query begins
without one. If it needs more, or anything goes wrong, a batch takes it over, also in the midst of its run.
"""

from __future__ import annotations

from time import monotonic

from quorate.replicated.calls.batch import Batch
from quorate.replicated.calls.call import MethodCall
from quorate.replicated.calls.fetcher import Cache
from quorate.replicated.calls.links import LocalLink
from quorate.replicated.transactions.snapshot import fetch_of
from quorate.replicated.transactions.transaction import Pending, Restart
from storage.kv.messages.commit_protocol import Fetched
from storage.kv.messages.protocol import decode_result, encode
from transport.util.interrupts import is_from_signal


class DirectQuery:
    """One query, over the local socket. The cache must hold no rows, and is left without any."""

    _is_fresh = False
    _batch: Batch | None = None
    _error: BaseException | None = None

    def __init__(self, link: LocalLink, cache: Cache, call: MethodCall) -> None:
        self._link, self._cache, self._call = link, cache, call

    def settle(self) -> None:
        """End the call. If this raises, the cache is of no use."""
        call, snapshot = self._call, self._cache.snapshot
        snapshot.is_near, snapshot.on_miss = True, self._on_miss
        has_finished = call.run(snapshot, Pending())
        snapshot.on_miss = None
        if self._error:
            raise self._error
        # A query that reads nothing needs a revision too, for a watch.
        if has_finished and not self._batch and (self._is_fresh or call.context.run(self._fetch)):
            call.end(snapshot.revision)
            self._cache.end_batch()
        else:
            (self._batch or self._hand_over()).settle_taken(has_finished=has_finished)

    def _on_miss(self) -> None:
        """What ends this, also a signal's exception, goes past the method to its caller."""
        if self._error:
            raise Restart
        try:
            if self._is_fresh or not self._fetch():
                self._batch = self._hand_over()
        except BaseException as error:
            self._error = error
            raise Restart from None

    def _fetch(self) -> bool:
        """Make the snapshot fresh; False if the server gives no rows, or a batch has to choose the server."""
        call, snapshot, began = self._call, self._cache.snapshot, monotonic()
        query = fetch_of([*snapshot.missed, *self._cache.hot, *snapshot.expected], None)
        result = self._link.read_direct(encode(query))
        waited_s = monotonic() - began
        call.count_wait(waited_s)
        call.running_s -= waited_s
        try:
            answer = result and decode_result(result)
        except ValueError as error:  # The cluster runs another state machine, as the batch will say.
            if is_from_signal(error):
                raise
            return False
        if isinstance(answer, Fetched):
            snapshot.learn(query, answer)
            call.fetches, self._is_fresh = 1, True
        return self._is_fresh

    def _hand_over(self) -> Batch:
        batch = Batch(self._link, self._cache, [self._call])
        batch.take_query(is_fresh=self._is_fresh)
        return batch
