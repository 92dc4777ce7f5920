"""The blocking client's threads beside as many tasks of the asyncio client, and etcd.

    python -m bench.blocking

Each has three servers of its own, and they alternate as in side_by_side.py.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Final

from bench.harness.ports import Ports
from bench.reports.side_by_side import table
from bench.side_by_side import ROOT, CheckoutSide, EtcdSide, Side, arguments, compare
from bench.workloads.loads import Kind, Load

CALLERS: Final = (1, 8, 64)


class ThreadsSide(CheckoutSide):
    """Threads that share a blocking client."""

    program = "threads_client.py"


def main() -> None:
    """Measure, print, and keep the table."""
    parser = arguments(__doc__)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-blocking-") as name:
        folder, ports = Path(name), Ports()
        sides: list[Side] = [
            ThreadsSide("`SyncClient`", ROOT, folder / "threads", ports),
            CheckoutSide("`Client`", ROOT, folder / "tasks", ports),
            EtcdSide(folder / "etcd", ports),
        ]
        loads = [Load(kind, callers) for kind in (Kind.PUT, Kind.GET) for callers in CALLERS]
        result = compare(sides, loads, options.rounds, options.seconds)
    print(table(result))


if __name__ == "__main__":
    main()
