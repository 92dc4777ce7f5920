"""A stream's requests are carried out together, within bounds, and answered in order."""

import asyncio
from contextlib import aclosing

import pytest

from actors.web.etcd.pipeline import Pipeline


class Stream:
    """Its requests are numbers.  begun: a future for each one that is being carried out."""

    def __init__(self, pipeline, count, client="a", error=None):
        self.begun = []
        self.results = pipeline.results(client, self._requests(count, error), self._handle)

    async def _requests(self, count, error):
        for number in range(count):
            yield number
        if error:
            raise error

    async def _handle(self, _number):
        self.begun.append(asyncio.Future())
        return await self.begun[-1]

    async def start(self):
        self.first = asyncio.ensure_future(anext(self.results))
        await settle()
        return self

    async def aclose(self):
        self.first.cancel()
        await asyncio.wait([self.first])
        await self.results.aclose()


async def settle():
    """Let all tasks run until they wait."""
    for _ in range(20):
        await asyncio.sleep(0)


async def test_results_come_in_the_order_of_their_requests_and_then_the_error():
    """They end in the opposite order, and the stream ends with a bad request."""
    stream = await Stream(Pipeline(4_000), 600, error=ValueError()).start()
    for number in reversed(range(600)):
        stream.begun[number].set_result(number)

    assert [await stream.first] + [await anext(stream.results) for _ in range(599)] == [*range(600)]
    with pytest.raises(ValueError):  # noqa: PT011
        await anext(stream.results)


async def test_a_failure_ends_the_later_requests():
    """The results before it are told."""
    stream = await Stream(Pipeline(100), 3).start()
    stream.begun[1].set_exception(KeyError())
    stream.begun[0].set_result(0)

    assert await stream.first == 0
    with pytest.raises(KeyError):
        await anext(stream.results)
    await settle()
    assert stream.begun[2].cancelled()


async def test_one_client_leaves_places_for_another_and_gives_its_own_back():
    """A stream without places still has one request in progress."""
    pipeline = Pipeline(160)
    for _ in range(2):
        greedy = [await Stream(pipeline, 1_000).start() for _ in range(6)]
        async with aclosing(await Stream(pipeline, 1_000, "b").start()) as other:
            assert [len(stream.begun) for stream in (*greedy, other)] == [41, 41, 41, 41, 1, 1, 11]
        for stream in greedy:
            await stream.aclose()


async def test_a_client_that_takes_a_result_may_send_one_more_request():
    """One that takes none is not read."""
    async with aclosing(await Stream(Pipeline(8), 100).start()) as stream:
        for future in stream.begun:
            future.set_result(None)
        await stream.first
        await anext(stream.results)
        await settle()
        assert len(stream.begun) == 4
