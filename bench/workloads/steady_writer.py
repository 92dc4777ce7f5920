"""One put after the other, from a process of its own: python -m bench.workloads.steady_writer FILE ADDRESS...

A load that shares its process with what it watches would wait for that, too.  Each line of the file is a put: when it
began, by the clock that all processes share, and how long it took; "inf" for one that failed.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf
from pathlib import Path
from typing import Final

from quorate import Client
from transport.client.errors import ClientError

PAUSE_S: Final = 0.005
PUT_TIMEOUT_S: Final = 60.0
_LOOK_PERIOD_S: Final = 0.05


async def put_on(path: Path, addresses: Sequence[str]) -> None:
    """Put until this process is ended."""
    with path.open("a", buffering=1) as lines:
        async with Client(*addresses, timeout_s=PUT_TIMEOUT_S) as client:
            while True:
                began = time.monotonic()
                try:
                    await client.kv.put("steady", "x")
                    took_s = time.monotonic() - began
                except ClientError:
                    took_s = inf
                lines.write(f"{began} {took_s}\n")
                await asyncio.sleep(PAUSE_S)


class SteadyWriter:
    """What such a process has written down."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def slowest_s(self, since: float, until: float) -> float:
        """The slowest put that was under way between two times.  It has to be over: `wait_for` says when."""
        return max(
            (took_s for began, took_s in self._puts() if began <= until and began + took_s >= since), default=0.0
        )

    async def wait_for(self, at: float) -> None:
        """Return when a put that began after this time is over.  Raises TimeoutError."""
        async with asyncio.timeout(PUT_TIMEOUT_S):
            while True:
                if any(began > at for began, _ in self._puts()):
                    return
                await asyncio.sleep(_LOOK_PERIOD_S)

    def _puts(self) -> Iterator[tuple[float, float]]:
        if self._path.exists():
            # The last line may not be whole yet.
            for line in self._path.read_text().split("\n")[:-1]:
                began, took_s = line.split()
                yield float(began), float(took_s)


@contextmanager
def steady_writer(path: Path, addresses: Sequence[str]) -> Iterator[SteadyWriter]:
    """Somebody puts while the block runs."""
    process = subprocess.Popen([sys.executable, "-m", "bench.workloads.steady_writer", str(path), *addresses])
    try:
        yield SteadyWriter(path)
    finally:
        process.kill()
        process.wait()


if __name__ == "__main__":
    asyncio.run(put_on(Path(sys.argv[1]), sys.argv[2:]))
