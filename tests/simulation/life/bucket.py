"""A bucket in memory that fails, delays and loses answers.  It needs no thread, and goes by its loop's time."""

import asyncio
import time
from collections import Counter
from enum import StrEnum

from attrs import evolve

from storage.backup.file_format import BackupKeyError
from storage.backup.target import LostRaceError, TargetCall, TargetError
from tests.support.memory_target import MemoryTarget


class Fate(StrEnum):
    """What becomes of a request."""

    ANSWERED = "is answered"
    REFUSED = "is refused"
    LOST = "is lost"
    SLOW = "takes seconds, and may outlive its caller"
    ANSWER_LOST = "is done, and its answer is lost"
    FAILS_LATE = "is done, and answered with an error"
    REPEATED = "is done twice, as by a library that has lost the first answer"


MISHAPS = tuple(fate for fate in Fate if fate is not Fate.ANSWERED)


class Bucket:
    """The service.  `failing_share` of the requests meet one of `mishaps`, and all meet `outage` if that is set.

    loop: where requests are carried out, if they are to outlive the loop of their caller.
    """

    def __init__(self, rng, *, failing_share=0.0, loop=None):
        self.rng, self.loop = rng, loop
        self.content = MemoryTarget()
        self.objects = self.content.objects
        self.written_at = {}
        self.failing_share, self.mishaps, self.outage = failing_share, MISHAPS, None
        self.fates = Counter()
        self.on_write = lambda name, data: None

    def target(self, fate=None):
        """A client.  fate: decides each of its requests in place of `draw`."""
        return _Client(self, fate or self.draw, "")

    def sound_target(self):
        """A client for the test itself, which meets no fault."""
        return self.target(lambda: Fate.ANSWERED)

    def draw(self):
        if self.outage:
            return self.outage
        return self.rng.choice(self.mishaps) if self.rng.random() < self.failing_share else Fate.ANSWERED


class _Client(MemoryTarget):
    def __init__(self, bucket, fate, prefix):
        super().__init__()
        self._bucket, self._fate = bucket, fate
        self._top, self._prefix, self._shown = bucket.content, prefix, f"bucket/{prefix}".rstrip("/")

    def below(self, folder):
        return _Client(self._bucket, self._fate, f"{self._prefix}{folder}/")

    async def _run(self, what, work, patience=1):
        bucket, fate, loop = self._bucket, self._fate(), asyncio.get_running_loop()
        bucket.fates[fate] += 1
        answer = loop.create_future()
        there_s = bucket.rng.uniform(0.5, 3.0) if fate is Fate.SLOW else bucket.rng.uniform(0.01, 0.02)

        def settle(outcome):
            if not answer.done():
                answer.set_result(outcome)

        def arrive():
            outcome = _outcome(work, fate)
            if fate is not Fate.ANSWER_LOST:
                loop.call_later(0.015, settle, outcome)

        if fate is not Fate.LOST:
            (bucket.loop or loop).call_later(there_s, arrive)
        limit = loop.call_later(self.patience_s * patience, settle, OSError("it has not answered"))
        try:
            outcome = await answer
        finally:
            limit.cancel()
        if isinstance(outcome, LostRaceError | BackupKeyError):
            raise outcome
        if isinstance(outcome, Exception):
            raise TargetError(f"cannot {what} {self}: {outcome}")
        return outcome

    def _put(self, call, name, data, replaces):
        version = super()._put(call, name, data, replaces)
        self._written(self._prefix + name)
        return version

    def _upload(self, call, name, file):
        super()._upload(call, name, file)
        self._written(self._prefix + name)

    def _entries(self, after):
        times = self._bucket.written_at
        return [evolve(one, modified_at=times.get(self._prefix + one.name, 0.0)) for one in super()._entries(after)]

    def _written(self, path):
        self._bucket.written_at[path] = time.time()
        asyncio.get_running_loop().call_soon(self._bucket.on_write, path, self._bucket.objects[path])


def _outcome(work, fate):
    """A result, or an exception."""
    try:
        for _ in range({Fate.REFUSED: 0, Fate.REPEATED: 2}.get(fate, 1)):
            result = work(TargetCall())
    except Exception as error:
        return error
    return OSError("503 Service Unavailable") if fate in (Fate.REFUSED, Fate.FAILS_LATE) else result
