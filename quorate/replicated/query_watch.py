"""`QueryWatch`, which runs a query again whenever a key that it has read changes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final, Generic, TypeVar

from quorate.replicated.backends import LAST_WRITE, Backend, LoopBody
from quorate.replicated.call import Outcome
from quorate.replicated.fence import wait_while_held
from quorate.replicated.transaction import Transaction
from quorate.replicated.values import copy_data
from quorate.watch import is_transient
from transport.client.errors import ClientError

R = TypeVar("R")

RETRY_S: Final = 0.1

_NOTHING: Final = object()


class QueryWatch(Generic[R]):
    """The answers of a query: `async for count in desk.count.watch()`, or `for` with a SyncClient.

    The present answer comes first, and then each one that differs, has another item at the head of a queue, or follows
    a write of the loop itself.  A slow loop skips to the latest.  After its first answer it outlasts outages,
    compactions and restores.  Each loop over it starts afresh.
    """

    def __init__(self, backend: Backend, query: Callable[[Transaction], R]) -> None:
        self._backend = backend
        self._query = query

    def __iter__(self) -> Iterator[R]:
        last = _LastAnswer()
        while True:
            try:
                outcome = self._backend.run(self._query)
            except ClientError as error:
                if not self._may_retry(last, error):
                    raise
                time.sleep(RETRY_S)
                continue
            if last.replace(outcome):
                body = LoopBody()
                yield outcome.value
                last.is_spent = body.may_have_written
                if body.has_unknown_outcome:
                    continue  # If the command was lost, no change will come.
            wait_while_held(self._backend.next_change(outcome))

    async def __aiter__(self) -> AsyncIterator[R]:
        last = _LastAnswer()
        while True:
            try:
                outcome = await self._backend.run_async(self._query)
            except ClientError as error:
                if not self._may_retry(last, error):
                    raise
                await asyncio.sleep(RETRY_S)
                continue
            if last.replace(outcome):
                body = LoopBody()
                yield outcome.value
                last.is_spent = body.may_have_written
                if body.has_unknown_outcome:
                    continue  # If the command was lost, no change will come.
            await asyncio.wrap_future(self._backend.next_change(outcome))

    def _may_retry(self, last: _LastAnswer, error: ClientError) -> bool:
        """Not before the first answer, since the address may be wrong."""
        return last.answer is not _NOTHING and self._backend.is_open and is_transient(error)


class _LastAnswer:
    def __init__(self) -> None:
        self.answer: object = _NOTHING
        self.is_spent = False
        """Whether the loop may have written while it had this answer."""
        self._write = 0
        self._heads: dict[str, str] = {}

    def replace(self, outcome: Outcome[Any]) -> bool:
        """Note an answer; returns whether it is news.

        Two jobs in a row may be equal. So an equal answer is news if a queue has another item at its head. Jobs in a
        table or a list have no such identity: there it is news after a write of the loop itself.
        """
        heads = self._heads | outcome.transaction.heads
        has_written = self.is_spent or self._write != LAST_WRITE.get()
        if heads == self._heads and not has_written and self.answer == outcome.value:
            return False
        # A copy, since the loop may change what it gets.
        self.answer, self._write, self._heads = copy_data(outcome.value), LAST_WRITE.get(), heads
        return True
