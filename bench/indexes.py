"""What an index costs a server, with a thousand rows and with a million: processor time and memory of the store alone.

    python -m bench.indexes [--rows 1000 1000000]

Rows of about 80 bytes have an index on a string that is unique, and in no relation to the order of their keys.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from pathlib import Path
from time import process_time
from typing import Final

from storage.kv.messages.commit_protocol import Commit, Fetch, IndexFetch
from storage.kv.messages.index_entries import Definition, IndexPart
from storage.kv.messages.protocol import encode, put, put_many
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL

TABLE: Final = "replicated/site/main/users/"
EMAIL: Final = Definition([IndexPart("email")])
CALLS: Final = 3_000


def _key(number: int) -> str:
    return f"{TABLE}{number:020}"


def _email(number: int) -> str:
    return f"u{number * 7_919 % 10_000_019}@example.org"


def _row(number: int, visits: int = 0) -> bytes:
    return b'{"email":"%s","plan":"free","name":"Some Name","visits":%d}' % (_email(number).encode(), visits)


def _lookup(number: int) -> bytes:
    start = f"{EMAIL.key(TABLE)}/{EMAIL.text([_email(number)])}"
    return encode(IndexFetch([], [(start, start[:-1] + "$", False, 10)], []))


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def _each_us(run: Callable[[bytes], bytes], requests: list[bytes]) -> float:
    began = process_time()
    for request in requests:
        run(request)
    return (process_time() - began) / len(requests) * 1e6


def _load_s(store: KeyValueStore) -> float:
    chunks, other, began = [*store.snapshot()], KeyValueStore(), process_time()
    other.restore(chunks)
    return process_time() - began


def measure(rows: int) -> dict[str, float]:
    """The figures for a table of this size."""
    store = KeyValueStore()
    store.at_cluster_level(LEVEL)
    for first in range(0, rows, 100):
        store.apply(put_many({_key(number): _row(number) for number in range(first, min(first + 100, rows))}))
    numbers = [call * 997 % rows for call in range(CALLS)]
    writes = [encode(Commit(writes={_key(number): _row(number, 1)})) for number in numbers]
    figures = {"a commit without the index, µs": _each_us(store.apply, writes)}

    resident, steps = _resident_bytes(), [0.0]
    store.apply(put(EMAIL.key(TABLE), EMAIL.value))
    while store.keyspace.indexes.building:
        began = process_time()
        store.advance(store.time_ms + 1_000)
        steps.append(process_time() - began)
    figures["memory for an entry, bytes"] = (_resident_bytes() - resident) / rows
    figures["the build, s"], figures["its longest step, ms"] = sum(steps), max(steps) * 1_000
    figures["a commit with the index, µs"] = _each_us(store.apply, writes)
    figures["a fetch by key, µs"] = _each_us(store.read, [encode(Fetch([_key(one)], [], [])) for one in numbers])
    figures["a fetch by index, µs"] = _each_us(store.read, [*map(_lookup, numbers)])
    figures["loading a snapshot with the index, s"] = _load_s(store)
    store.apply(put(EMAIL.key(TABLE), b""))
    return figures | {"loading one without, s": _load_s(store)}


def main() -> None:
    """Print a column for each size."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="+", default=[1_000, 1_000_000])
    sizes = parser.parse_args().rows
    columns = [*map(measure, sizes)]
    print(f"{'rows':40}", *(f"{rows:10}" for rows in sizes))
    for name in columns[0]:
        print(f"{name:40}", *(f"{column[name]:10.1f}" for column in columns))


if __name__ == "__main__":
    main()
