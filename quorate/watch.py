"""`Watch`, the changes of a key, or of all keys with a prefix, as an asynchronous iterator.

A watch asks for the changes after the last revision that it has seen, and the request waits in the server until there
are some, or until the server answers without any. The server keeps nothing between two requests, so if it dies, the
watch simply asks another one.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, Protocol, runtime_checkable

from msgspec import Struct
from tenacity import AsyncRetrying, retry_if_exception
from tenacity.wait import wait_random_exponential

from storage.kv.messages.protocol import Change, Changes, watch
from transport.client.errors import ClusterReplaced, NoLeader, OutcomeUnknown, Overloaded, TurnedAway, Unreachable
from transport.client.requests import TIMEOUT_MAX_S, WATCH

RETRY_FIRST_S: Final = 0.02
RETRY_MAX_S: Final = 1.0

_TRANSIENT: Final = (NoLeader, Overloaded, OutcomeUnknown, Unreachable)


class Update(Struct, frozen=True):
    """All the changes that one commit made to the watched keys."""

    revision: int
    changes: tuple[Change, ...]
    """Each change has a `key`, a `revision` and a `value`, which is None if the key was removed."""


@runtime_checkable
class WatchClient(Protocol):
    """The part of a client that a watch needs."""

    @property
    def is_open(self) -> bool:
        """Whether the client can still make calls."""

    async def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        """The answer of a server to one operation."""


class Watch:
    """A stream of the changes to a key, or to all keys with a prefix.

    Read it with `async for update in watch`. You get every `Update` exactly once and in order. During an outage, the
    loop simply waits. The loop raises Compacted if it falls so far behind that the servers have already discarded the
    next changes.

    revision: The revision of the last update. Pass it as `after` to continue in a new watch.
    """

    def __init__(self, client: WatchClient, key: str, *, is_prefix: bool, after: int, result: Any) -> None:
        self.sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
        """The sleep function used between retries."""
        self._client = client
        self._key = key
        self._is_prefix = is_prefix
        self._decode = result
        self.revision = after

    async def __aiter__(self) -> AsyncIterator[Update]:
        """The updates, until the loop is left.

        Raises Compacted when it is so slow that the servers have dropped changes, and Unreachable when they refuse the
        client's key.  After a restore or a recovery it raises Compacted or ClusterReplaced.
        """
        while True:
            answer = await self._ask()
            for revision, changes in groupby(answer.changes, key=attrgetter("revision")):
                # This comes before the `yield`, because the caller may leave the loop there, and continue later.
                self.revision = revision
                yield Update(revision, tuple(changes))
            # No watched key has changed up to the answer's revision. We move on to it, because otherwise the watch of a
            # quiet key would fall behind the history that the servers keep, and raise Compacted.
            self.revision = max(self.revision, answer.revision)

    async def _ask(self) -> Changes:
        """Wait for the next answer of a server, and keep trying through an outage until the client is closed."""
        # The first attempt nearly always succeeds, so it does without the cost of setting up the retries.
        try:
            return await self._ask_once()
        except _TRANSIENT as error:
            if not self._client.is_open or not is_transient(error):
                raise
        async for attempt in AsyncRetrying(
            sleep=self.sleep,
            retry=retry_if_exception(is_transient),
            wait=wait_random_exponential(multiplier=RETRY_FIRST_S, max=RETRY_MAX_S),
            stop=lambda _: not self._client.is_open,
            reraise=True,
        ):
            with attempt:
                answer = await self._ask_once()
        return answer

    async def _ask_once(self) -> Changes:
        query = watch(self._key, self.revision, is_prefix=self._is_prefix)
        answer: Changes = self._decode(await self._client.call(WATCH, query, timeout_s=TIMEOUT_MAX_S), Changes)
        return answer


def is_transient(error: BaseException) -> bool:
    """Whether another attempt may succeed.

    TurnedAway, for a refused key, and ClusterReplaced are subclasses of transient errors, but do not get better.
    """
    return isinstance(error, _TRANSIENT) and not isinstance(error, TurnedAway | ClusterReplaced)
