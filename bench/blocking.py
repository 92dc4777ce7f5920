"""The blocking client's threads beside as many tasks of the asyncio client, etcd, and the blocking client of d1b26c3.

    python -m bench.blocking [--out docs/results]

Each has three servers of its own, and they take turns as in side_by_side.py.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Final

from bench.harness.ports import Ports
from bench.pages import BLOCKING
from bench.side_by_side import ROOT, CheckoutSide, EtcdSide, Side, arguments, checkout_of, compare, publish
from bench.workloads.loads import Kind, Load

CALLERS: Final = (1, 8, 64)


class ThreadsSide(CheckoutSide):
    """Threads that share a blocking client."""

    program = "threads_client.py"


class OneThreadSide(ThreadsSide):
    """The blocking client of d1b26c3, which serves one thread."""

    callers_max = 1


def main() -> None:
    """Measure, print, and keep the table."""
    options = arguments(__doc__).parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-blocking-") as name:
        folder, ports = Path(name), Ports()
        sides: list[Side] = [
            ThreadsSide("`SyncClient`", ROOT, folder / "threads", ports),
            CheckoutSide("`Client`", ROOT, folder / "tasks", ports),
            EtcdSide(folder / "etcd", ports),
            OneThreadSide("`SyncClient` of d1b26c3", checkout_of("d1b26c3", folder), folder / "before", ports),
        ]
        loads = [Load(kind, callers) for kind in Kind for callers in CALLERS]
        publish(compare(sides, loads, options.rounds, options.seconds), options.out, BLOCKING)


if __name__ == "__main__":
    main()
