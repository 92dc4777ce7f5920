"""The longest turn of a server's event loop during each operation whose cost grows with the data.

    python -m bench.stalls [--rows N] [--instances N] [--small-budgets] [--stacks] [--out DIR] [OPERATION ...]

The operations (workloads/large_operations.py) run on two stores: one table with three indexes, and many instances that
have one row and three indexes each. A size of 0 leaves that store out. Each store is filled once, and each operation
gets a new server with a copy of the data. A turn is measured in processor time, so the machine may be busy.

The exit code is 1 if an operation that works in steps has a turn of more than 0.25 s. `--stacks` shows where each
longest turn spends its time.

To see whether a turn grows with the data, compare with `--rows 100000 --instances 10000`, and give both runs
`--small-budgets`. A server packs rows and drops history only once its budgets for them are used up, and with the usual
budgets the smaller store never gets there.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from bench import pages
from bench.harness import machine
from bench.harness.stalls import NOTED_FROM_S, Stall
from bench.reports.figures import Figures
from bench.workloads.filled_store import FilledStore
from bench.workloads.large_operations import FILLING, NOT_IN_STEPS, OPERATIONS

LIMIT_MS: Final = 250
_ROOT: Final = f"{Path(__file__).resolve().parents[1]}/"
_SERVER_FLAGS: Final = "--small-budgets", "--stacks"
_NO_STALL: Final = Stall(0, 0, 0, 0)

Turns = dict[str, dict[str, float]]
"""The milliseconds of the longest turn, by operation and then by store."""


def turn_ms(stall: Stall) -> float:
    """How long a turn has computed. The garbage collector also stops the loop when another thread runs it."""
    return max(stall.cpu_ms, stall.collector_ms)


def measure(store: FilledStore, names: Collection[str]) -> Iterator[tuple[str, Stall]]:
    """Fill the store, and yield the longest turn of each of these operations."""

    def longest() -> Stall:
        return max(store.stalls, key=turn_ms, default=_NO_STALL)

    with store.running():
        for name, operation in FILLING.items():
            operation(store)
            if name in names:
                yield name, longest()
        store.keep("filled")
    for name, operation in OPERATIONS.items():
        if name in names:
            with store.running("filled", ships=name == "ship"):
                operation(store)
            yield name, longest()


def profile(stall: Stall) -> Iterator[str]:
    """A tree of the calls that took at least a tenth of a turn."""
    calls: defaultdict[tuple[str, ...], float] = defaultdict(float)
    for stack, spent_ms in stall.stacks.items():
        own = [line.removeprefix(_ROOT) for line in stack.splitlines() if _ROOT in line and "/bench/" not in line]
        for depth in range(len(own)):
            calls[tuple(own[: depth + 1])] += spent_ms
    for path, spent_ms in sorted(calls.items()):
        if spent_ms >= stall.cpu_ms / 10:
            yield f"{spent_ms:9.0f} ms {' ' * len(path)}{path[-1]}"


def worst(turns: Turns) -> tuple[float, str, str]:
    """The longest turn of the operations that work in steps, with its operation and its store."""
    held = ((ms, name, store) for name in turns.keys() - NOT_IN_STEPS for store, ms in turns[name].items())
    return max(held, default=(0.0, "", ""))


def _shown(ms: float) -> str:
    return f"{ms:,.0f} ms" if ms >= 1000 * NOTED_FROM_S else f"under {1000 * NOTED_FROM_S:.0f} ms"


def main() -> int:
    """Measure, and print the table."""
    known = [*FILLING, *OPERATIONS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="OPERATION", default=known, help=", ".join(known))
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--instances", type=int, default=100_000)
    for flag in _SERVER_FLAGS:
        parser.add_argument(flag, dest="flags", action="append_const", const=flag, default=[])
    parser.add_argument("--out", type=Path)
    given = parser.parse_args()
    if unknown := set(given.names) - set(known):
        parser.error(f"there is no operation {min(unknown)}; choose from {', '.join(known)}")
    sizes = {f"{given.rows:,} rows": (given.rows, 1), f"{given.instances:,} instances": (given.instances,) * 2}
    sizes = {title: size for title, size in sizes.items() if all(size)}
    host = machine.look(Path(tempfile.gettempdir()))
    turns: Turns = defaultdict(dict)
    for title, (rows, instances) in sizes.items():
        with tempfile.TemporaryDirectory(prefix="quorate-stalls-") as folder:
            store = FilledStore(Path(folder), rows, instances, *given.flags)
            with closing(store.cluster):
                began = time.monotonic()
                for name, stall in measure(store, given.names):
                    turns[name][title] = turn_ms(stall)
                    said = f"{_shown(turn_ms(stall))}, of which {stall.collector_ms:.0f} ms are garbage collection"
                    print(f"{time.monotonic() - began:4.0f} s  {title}, {name}: {said}", flush=True)
                    for line in profile(stall):
                        print(line)
    table = [(f"`{name}`", *map(_shown, by_store.values())) for name, by_store in turns.items()]
    result = Figures(host, "The longest turn, in processor time; one run.", ("operation", *sizes), table)
    print(f"\n{result}\n")
    pages.publish(result, given.out, pages.STALLS)
    worst_ms, name, title = worst(turns)
    if name:
        print(f"The worst step takes {_shown(worst_ms)}: {name} with {title}. The limit is {LIMIT_MS} ms.")
    return int(worst_ms > LIMIT_MS)


if __name__ == "__main__":
    sys.exit(main())
