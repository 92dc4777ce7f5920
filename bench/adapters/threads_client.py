"""The blocking client of one checkout: python bench/adapters/threads_client.py ADDRESS, run in the checkout.

It is asked as side_client.py is, but makes no batches.
"""

from __future__ import annotations

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path.cwd()))

from quorate import SyncClient

KEY = "bench"
VALUE = b"x" * 256


def carry_out(client: SyncClient, kind: str, threads: int, seconds: float) -> dict[str, float]:
    """So many threads, each with one request after the other."""
    kv = client.kv
    began = time.perf_counter()
    end = began + seconds

    def work(_: int) -> int:
        done = 0
        while time.perf_counter() < end:
            if kind == "put":
                kv.put(KEY, VALUE)
            else:
                kv.get(KEY)
            done += 1
        return done

    if threads == 1:
        done = work(0)
    else:
        with ThreadPoolExecutor(threads) as pool:
            done = sum(pool.map(work, range(threads)))
    return {"done": done, "seconds": time.perf_counter() - began}


def main() -> None:
    """Answer until the input ends."""
    with SyncClient(sys.argv[1]) as client:
        client.kv.put(KEY, VALUE)
        print("ready", flush=True)
        for line in sys.stdin:
            kind, threads, _, seconds = line.split()
            print(json.dumps(carry_out(client, kind, int(threads), float(seconds))), flush=True)


if __name__ == "__main__":
    main()
