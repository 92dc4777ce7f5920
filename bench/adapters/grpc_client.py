"""A load by gRPC as Go's client of etcd makes it: python -m bench.adapters.grpc_client ADDRESS LOAD SECONDS

Each call has another `grpc-timeout`, which h2load cannot send, and answers are followed by pings.  libnghttp2 does the
framing, so the client costs less than either server.  Every answer is checked.
"""

from __future__ import annotations

import asyncio
import time
from itertools import count
from typing import Final, cast

import ngh2

from bench.adapters.etcd_frames import SPREAD_KEYS, frame, is_done, path
from bench.harness.client_process import client_main
from bench.harness.sample import Sample, SampleError, summarise
from bench.workloads.loads import WARM_UP_S, Load

CONNECTIONS_MAX: Final = 8
CALLS_PER_CONNECTION: Final = 20
_INITIAL_WINDOW_SIZE: Final = 4
_OK: Final = b"grpc-status", b"0"


class Run:
    """What the connections of a load share.  A call counts if it ends after the warm-up and within the time."""

    def __init__(self, address: str, load: Load, seconds: float) -> None:
        self.load = load
        self.requests = [frame(load, key) for key in SPREAD_KEYS]
        self.headers = [
            *((b":method", b"POST"), (b":scheme", b"http"), (b":path", path(load).encode())),
            *((b":authority", address.encode()), (b"content-type", b"application/grpc")),
            *((b"user-agent", b"grpc-go/1.59.0"), (b"te", b"trailers")),
        ]
        self.numbers = count()
        self.counts_from = time.monotonic() + WARM_UP_S
        self.ends_at = self.counts_from + seconds
        self.latencies_s: list[float] = []
        self.uncounted = 0


class Caller(asyncio.Protocol):
    """One connection, which keeps so many calls in flight."""

    def __init__(self, run: Run, in_flight: int) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._run, self._in_flight = run, in_flight
        self._h2 = ngh2.Connection(ngh2.Role.CLIENT)
        self._calls: dict[int, tuple[float, bytearray]] = {}
        self._is_pinging = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the first calls."""
        self._transport = cast("asyncio.Transport", transport)
        self._h2.initiate_connection({_INITIAL_WINDOW_SIZE: 4 << 20})
        self._h2.set_local_window_size(16 << 20)
        for _ in range(self._in_flight):
            self._call()
        self._transport.write(self._h2.data_to_send())

    def data_received(self, data: bytes) -> None:
        """Begin a call for each that has ended."""
        self._h2.receive_data(data)
        for event in self._h2.events():
            if type(event) is ngh2.DataReceived:
                self._calls[event.stream_id][1].extend(event.data)
                if not self._is_pinging:
                    self._is_pinging = True
                    self._h2.ping()
            elif type(event) is ngh2.TrailersReceived or (type(event) is ngh2.ResponseReceived and event.end_stream):
                began, answer = self._calls.pop(event.stream_id)
                if _OK not in event.headers or not is_done(self._run.load, answer):
                    self.ended.set_exception(SampleError(f"a call has failed: {event.headers}"))
                    self._transport.abort()
                    return
                self._count(began)
            elif type(event) is ngh2.PingAcknowledged:
                self._is_pinging = False
        self._transport.write(self._h2.data_to_send())
        if not self._calls:
            self.ended.set_result(None)
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Spoil the run if calls are open."""
        if not self.ended.done():
            self.ended.set_exception(SampleError("the server has closed the connection"))

    def _count(self, began: float) -> None:
        run, now = self._run, time.monotonic()
        if run.counts_from <= now < run.ends_at:
            run.latencies_s.append(now - began)
        else:
            run.uncounted += 1
        if now < run.ends_at:
            self._call()

    def _call(self) -> None:
        run = self._run
        number = next(run.numbers)
        timeout = b"grpc-timeout", b"%du" % (59_990_000 + number * 7_919 % 10_000)
        stream = self._h2.send_request([*run.headers, timeout, (b"client-api-version", b"3.5")])
        self._h2.send_data(stream, run.requests[number % len(run.requests)], end_stream=True)
        self._calls[stream] = time.monotonic(), bytearray()


async def _drive(address: str, load: Load, seconds: float) -> Sample:
    start_cpu_s, run, callers = time.process_time(), Run(address, load, seconds), []
    host, _, port = address.partition(":")
    connections = min(CONNECTIONS_MAX, 1 + load.in_flight // CALLS_PER_CONNECTION)
    for number in range(connections):
        caller = Caller(run, len(range(number, load.in_flight, connections)))
        await asyncio.get_running_loop().create_connection(lambda: caller, host, int(port))  # noqa: B023 - used at once
        callers.append(caller)
    await asyncio.gather(*(caller.ended for caller in callers))
    return summarise(run.latencies_s, seconds, batch=1, warm_up_calls=run.uncounted, start_cpu_s=start_cpu_s)


if __name__ == "__main__":
    client_main(lambda addresses, load, seconds: asyncio.run(_drive(addresses[0], load, seconds)))
