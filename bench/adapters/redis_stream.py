"""A stream of Redis with two replicas. As with a topic, a publisher waits until a second server has its message."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Barrier
from typing import Any, NamedTuple

import msgspec
import redis

from bench.harness.sample import SampleError
from bench.needs import require
from bench.workloads.broadcasts import arrival
from bench.workloads.service import User, new_user
from bench.workloads.shop import PATIENCE_S
from tests.ports import HOST, free_ports
from tests.support.process import Process, wait_for

_PATIENCE_MS = round(PATIENCE_S * 1_000)


def start_redis(stack: ExitStack, folder: Path) -> int:
    """Start three servers that sync each write, and return the port of the primary. They end with the stack."""

    def has_replicas() -> bool:
        with suppress(redis.ConnectionError), redis.Redis(HOST, first) as client:
            client.set("probe", "")
            return bool(client.wait(2, 100) == 2)
        return False

    require(["redis-server"])
    first, servers = free_ports(3), []
    for port in range(first, first + 3):
        (own := folder / str(port)).mkdir()
        options = f"--bind {HOST} --port {port} --appendonly yes --appendfsync always --repl-diskless-sync-delay 0"
        options += f" --replicaof {HOST} {first}" if port != first else ""
        servers.append(stack.enter_context(Process(own, "redis", "redis-server", *options.split(), cwd=own)))
    wait_for(servers, "both replicas of Redis follow", has_replicas)
    return first


class RedisStream(NamedTuple):
    """A stream with one listener, at the primary."""

    port: int
    name: str

    def publisher(self, stack: ExitStack) -> Callable[[int], object]:
        """XADD and WAIT, in one round trip."""
        client = stack.enter_context(redis.Redis(HOST, self.port))

        def publish(number: int) -> None:
            both = client.pipeline(transaction=False)
            both.xadd(self.name, {"user": msgspec.json.encode(new_user(number))})
            both.wait(1, _PATIENCE_MS)
            if not both.execute()[1]:
                raise SampleError("no replica of Redis has confirmed a message")

        return publish

    def hear(self, count: int, start: Barrier) -> list[float]:
        """A loop of XREAD."""
        times, last_id = list[float](), b"0"
        with redis.Redis(HOST, self.port, protocol=2) as client:
            start.wait(PATIENCE_S)
            while len(times) < count:
                streams: Any = client.xread({self.name: last_id}, count=1, block=_PATIENCE_MS)
                [[_, [(last_id, fields)]]] = streams
                times.append(arrival(len(times), msgspec.json.decode(fields[b"user"], type=User)))
        return times
