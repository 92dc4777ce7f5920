"""One side of bench/web_pages.py: it measures the row that each line of its input names, for argv[1] seconds.

It is a process of its own so that it can run with the servers and web workers of another release.
"""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack
from typing import Final

from msgspec import json

from bench.calls import ROWS, Testbed

PAGES: Final = {name: row._replace(baseline=row.load) for name, row in ROWS.items() if name.startswith("ten-")}


def main() -> None:
    """Answer each line with the `Run` of its row, in JSON."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with ExitStack() as stack:
        testbed, last = Testbed(stack, [*PAGES.values()]), None
        for line in sys.stdin:
            if (row := PAGES[line.strip()]) is not last:
                testbed.warm_up(row.load, last := row)
            print(json.encode(testbed.run(row.load, row.delay_ms, float(sys.argv[1]))).decode(), flush=True)
        testbed.check()


if __name__ == "__main__":
    main()
