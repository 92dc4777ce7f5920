"""`ScheduleClock`: the cluster's time of day, by which all schedules agree on what is due.

Hosts' clocks differ, so a schedule asks the cluster. A reading costs a write and a read. If fifty schedules of one
client wake at 03:00, they therefore share a clock, and those that wait for it together share one reading.
"""

import asyncio
from math import inf
from time import monotonic
from weakref import WeakValueDictionary

from quorate.client import Client
from quorate.internals import loop_of
from quorate.results import result_of
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.protocol import Changed, Failed, encode
from transport.client.errors import Refused
from transport.protocol import ForStore
from transport.util.decoding import Decode, decoder

_decode_time: Decode[etcd.DeadlinesResponse | etcd.Refusal | Failed] = decoder(
    etcd.DeadlinesResponse | etcd.Refusal | Failed
)


class ScheduleClock:
    """The cluster's time of day."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._asking = asyncio.Lock()
        self._time_s = 0.0
        self._asked_at = -inf
        self.revision = 0
        """The store's revision at the last reading."""

    async def read(self, max_age_s: float = 0) -> float:
        """A time that the cluster has reached, from a reading that was asked for at most `max_age_s` before this call.

        Schedules that are due together queue for the lock, and one reading then serves all that were waiting for it.
        """
        oldest = monotonic() - max_age_s
        async with self._asking:
            if self._asked_at <= oldest:
                asked_at = monotonic()
                self._time_s, self._asked_at = await self._ask(), asked_at
        return self._time_s

    def seconds_until(self, time_s: int) -> float:
        """How long it will be until the cluster reaches a time, judging by the last reading and this host's clock."""
        return time_s - self._time_s - (monotonic() - self._asked_at)

    async def _ask(self) -> float:
        # The store knows only the time of the log's last entry, which may be old. An empty commit adds a new entry.
        stamped = await self._client.propose(ForStore(encode(TimedCommit())))
        result_of(stamped, Changed)
        # The answer to this request includes the store's time. The deadlines themselves are not used.
        answer = _decode_time(await self._client.read(ForStore(encode(etcd.DeadlinesRequest()))))
        if not isinstance(answer, etcd.DeadlinesResponse) or not answer.wall_ms:
            raise Refused("the cluster did not report its time, which a schedule needs. Check `quorate status`")
        self.revision = answer.header.revision
        return answer.wall_ms / 1000


_clocks: WeakValueDictionary[tuple[Client, asyncio.AbstractEventLoop], ScheduleClock] = WeakValueDictionary()


def clock_of(client: Client) -> ScheduleClock:
    """The clock that the client's schedules share. It lives as long as one of them keeps it."""
    return _clocks.setdefault((client, loop_of(client)), ScheduleClock(client))
