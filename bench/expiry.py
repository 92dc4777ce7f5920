"""`python -m bench.expiry [ROWS ...]`: what rows that expire cost one store, in the processor's time."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable
from functools import partial
from random import Random
from statistics import median

from msgspec import Struct
from msgspec.structs import astuple

from storage.kv.messages.commit_protocol import Fetch, TimedCommit
from storage.kv.messages.protocol import encode, get
from storage.kv.store import KeyValueStore

START_MS = 1_800_000_000_000
VALUE = b"x" * 40


def seconds(action: Callable[[], object]) -> float:
    """How long it takes."""
    began = time.process_time()
    action()
    return time.process_time() - began


def filled(rows: int, *, expire: bool) -> KeyValueStore:
    """A store with rows under random keys, of which one is due in each millisecond."""
    store, rng = KeyValueStore(), Random(1)
    store.at_cluster_level(6)
    store.advance_wall(START_MS)
    for first in range(0, rows, 1_000):
        keys = {f"site/logins/{rng.getrandbits(64):016x}": first + at + 1 for at in range(1_000)}
        store.apply(encode(TimedCommit(writes=dict.fromkeys(keys, VALUE), expiries=keys if expire else {})))
    return store


def start(store: KeyValueStore) -> str:
    """The time to load its snapshot, and the memory of a row then."""
    chunks, loaded = [*store.snapshot()], KeyValueStore()
    took = seconds(partial(loaded.restore, chunks))
    seen: dict[int, int] = {}
    waiting: list[object] = [loaded.keyspace.records]
    while waiting:
        if id(one := waiting.pop()) not in seen and not isinstance(one, type):
            seen[id(one)] = sys.getsizeof(one)
            waiting += astuple(one) if isinstance(one, Struct) else ()  # The collector does not know their fields.
            waiting += [*one, *one.values()] if isinstance(one, dict) else gc.get_referents(one)
    return f"loads in {took:.2f} s, {sum(seen.values()) / len(store):.0f} bytes a row"


def expire_one(store: KeyValueStore) -> None:
    """Move on to the next deadline."""
    store.advance_wall(store.next_deadline_ms or 0)


def measure(rows: int) -> None:
    """Print the costs at this size."""
    print(f"{rows:,} rows\n  without deadlines: {start(filled(rows, expire=False))}")
    store = filled(rows, expire=True)
    print(f"  with deadlines: {start(store)}")
    print(f"  one expiry: {median(seconds(partial(expire_one, store)) for _ in range(200)) * 1e6:.0f} us")
    step = partial(store.advance_wall, START_MS + rows)
    steps, span = [seconds(step)], ("site/", "site0")
    reads = {"get": get("site/logins/0"), "page": encode(Fetch([], [(*span, False, 100)], []))}
    for name, query in (reads | {"count": encode(Fetch([], [], [span]))}).items():
        print(f"  all overdue, {name}: {median(seconds(partial(store.read, query)) for _ in range(21)) * 1e6:.0f} us")
    while store.has_overdue:
        steps.append(seconds(step))
    print(f"  {len(steps)} steps: median {median(steps) * 1e3:.1f} ms, longest {max(steps) * 1e3:.1f} ms")


if __name__ == "__main__":
    for size in sys.argv[1:] or ("1000", "1000000"):
        measure(int(size))
