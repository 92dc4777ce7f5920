"""The client of one checkout in a comparison side by side.  It runs in that checkout.

    python bench/adapters/side_client.py ADDRESS

Each line that it reads names a load, "put 64 1 0.4": what, how many callers, how many keys a call, for how many
seconds.  Each answer is a line of JSON.  It uses nothing but the checkout's `quorate`, so it runs with any release.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from functools import cache
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path.cwd()))

import quorate
from quorate import Client

KEY = "bench"
VALUE = b"x" * 256


@cache
def _tallies(client: Client) -> Any:
    """A replicated class. It is made on demand, since early releases have none."""

    class Tallies(quorate.Replicated, name="tallies"):
        counts: quorate.Table[int, int]

        @quorate.command
        def add(self, key: int) -> None:
            self.counts[key] = self.counts.get(key, 0) + 1

        @quorate.query
        def count(self, key: int) -> int:
            return self.counts.get(key, 0)

    return Tallies.on(client)


async def carry_out(client: Client, kind: str, callers: int, batch: int, seconds: float) -> dict[str, float]:
    """So many callers, each with one request after the other."""
    done = 0
    pairs = {f"{KEY}-{number}": VALUE for number in range(batch)}
    began = time.perf_counter()
    end = began + seconds

    async def caller(number: int) -> None:
        nonlocal done
        while time.perf_counter() < end:
            if kind == "get":
                await client.kv.get(KEY)
            elif kind == "query":
                await _tallies(client).count.aio(number)
            elif kind == "command":
                await _tallies(client).add.aio(number)
            elif batch == 1:
                await client.kv.put(KEY, VALUE)
            else:
                await client.kv.put_many(pairs)
            done += batch

    await asyncio.gather(*map(caller, range(callers)))
    return {"done": done, "seconds": time.perf_counter() - began}


async def main() -> None:
    """Answer until the input ends."""
    async with Client(sys.argv[1]) as client:
        await client.kv.put(KEY, VALUE)
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            kind, callers, batch, seconds = line.split()
            print(json.dumps(await carry_out(client, kind, int(callers), int(batch), float(seconds))), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
