"""Messages from one publisher to the listeners of another process, through a topic or through a stream of Redis."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from threading import Barrier
from time import monotonic
from typing import NamedTuple, Protocol

from bench.adapters.quorate_shop import QuorateDoor
from bench.harness.sample import SampleError
from bench.workloads.service import LONG_S, User, new_user
from bench.workloads.shop import PATIENCE_S
from quorate import Replicated, Topic, command, listen, run_query


class News(Replicated, name="news"):
    """Its messages are the rows that a plain write stores."""

    joined: Topic[User] = Topic(keep_s=LONG_S)

    @command
    def tell(self, number: int) -> None:
        """Publish one message."""
        self.joined.publish(new_user(number))


class Broadcast(Protocol):
    """One system's stream of messages, for one run. Any process can use it."""

    def publisher(self, stack: ExitStack) -> Callable[[int], object]:
        """Connect, and return a function that publishes the message with a number."""

    def hear(self, count: int, start: Barrier) -> list[float]:
        """Connect, pass the barrier, and return the `monotonic` time at which each of the next messages arrives."""


class QuorateBroadcast(NamedTuple):
    """A topic whose listeners are tasks on the client of `hosted()`, as in an async view."""

    door: QuorateDoor
    instance: str
    listeners: int = 1

    def publisher(self, stack: ExitStack) -> Callable[[int], object]:
        """A command that publishes."""
        return News.on(self.door.client(stack), self.instance).tell

    def hear(self, count: int, start: Barrier) -> list[float]:
        """The times of the slowest listener."""

        async def hear_all(listener: listen[User]) -> list[float]:
            return [arrival(number, (await anext(listener))[1]) for number in range(count)]

        async def hear_together() -> list[list[float]]:
            listeners = (listen(news.joined, after=last_id) for _ in range(self.listeners))
            return await asyncio.wait_for(asyncio.gather(*map(hear_all, listeners)), PATIENCE_S)

        with ExitStack() as stack:
            news = News.on(self.door.client(stack), self.instance)
            last_id = run_query(news, lambda news: news.joined.last_id)
            start.wait(PATIENCE_S)
            return [*map(max, zip(*asyncio.run(hear_together()), strict=True))]


def arrival(number: int, message: User) -> float:
    """The present time. Raises SampleError unless this is the message with that number."""
    if message != new_user(number):
        raise SampleError(f"a listener got {message} in place of message {number}")
    return monotonic()
