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
from pathlib import Path

sys.path.insert(0, str(Path.cwd()))

from quorate import Client

KEY = "bench"
VALUE = b"x" * 256


async def carry_out(client: Client, kind: str, callers: int, batch: int, seconds: float) -> dict[str, float]:
    """So many callers, each with one request after the other."""
    done = 0
    pairs = {f"{KEY}-{number}": VALUE for number in range(batch)}
    began = time.perf_counter()
    end = began + seconds

    async def caller() -> None:
        nonlocal done
        while time.perf_counter() < end:
            if kind == "get":
                await client.kv.get(KEY)
            elif batch == 1:
                await client.kv.put(KEY, VALUE)
            else:
                await client.kv.put_many(pairs)
            done += batch

    await asyncio.gather(*(caller() for _ in range(callers)))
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
