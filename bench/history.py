"""What a full history costs a store, in CPU time and without a disk.

    python -m bench.history [--size MIB]

Puts to 100 keys fill the history, once with small values and once with large ones.
"""

from __future__ import annotations

import argparse
import gc
import os
from collections.abc import Callable
from time import process_time

from actors.config import HISTORY_AGE_DEFAULT_S, HISTORY_SIZE_DEFAULT
from storage.kv.messages import protocol as kv
from storage.kv.state.history import ROOM_PER_CHANGE, Retention
from storage.kv.store import KeyValueStore


def cpu_ms(work: Callable[[], object]) -> float:
    """The CPU time of a call."""
    began = process_time()
    work()
    return 1000 * (process_time() - began)


def row(size: int, value_bytes: int) -> str:
    """The figures for one size of values."""
    store = KeyValueStore()
    store.at_cluster_level(3)
    history = store.keyspace.history
    history.retention = Retention(round(1000 * HISTORY_AGE_DEFAULT_S), size)
    puts = [kv.put(f"key/{number:016}", os.urandom(value_bytes)) for number in range(100)]
    for _ in range(size // max(value_bytes, ROOM_PER_CHANGE) // len(puts) + 2):
        store.apply_puts(puts)
    gc.collect()
    chunks: list[bytes] = []
    snapshot = iter(store.snapshot())
    steps = [cpu_ms(lambda: chunks.append(next(snapshot)))]
    while chunks[-1]:
        steps.append(cpu_ms(lambda: chunks.append(next(snapshot, b""))))
    times = (
        sum(steps),
        max(steps),
        cpu_ms(lambda: KeyValueStore().restore(chunks)),
        cpu_ms(lambda: store.read(kv.watch("quiet/", history.floor, is_prefix=True))),
    )
    sizes = f"{value_bytes:,} bytes | {len(history):,} | {history.size >> 20} MiB | {sum(map(len, chunks)) >> 20} MiB"
    return f"| {sizes} | {' | '.join(f'{one:,.0f} ms' for one in times)} |"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--size", type=int, default=HISTORY_SIZE_DEFAULT >> 20, help="--history-size, in MiB")
    size = parser.parse_args().size << 20
    print("| values | changes | memory | snapshot | making it | its longest step | loading it | a watch's search |")
    print("|---" * 8 + "|")
    for value_bytes in (100, 10_000):
        print(row(size, value_bytes), flush=True)


if __name__ == "__main__":
    main()
