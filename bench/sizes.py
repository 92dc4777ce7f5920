"""How long `quorate sizes` takes for a table with three indexes, when the server has no estimate at hand.

    python -m bench.sizes [--rows N] [--instances N]

The exit code is 1 if the command takes more than 5 s, including its own start.
"""

import argparse
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from bench.harness.usage import cpu_s
from bench.workloads.filled_store import FilledStore
from bench.workloads.large_operations import FILLING

LIMIT_S: Final = 5.0


def main() -> int:
    """Fill a store, and time the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--instances", type=int, default=50_000)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-sizes-") as folder:
        store = FilledStore(Path(folder), given.rows, given.instances)
        with closing(store.cluster), store.running():
            for operation in FILLING.values():
                operation(store)
            began, before_s = time.monotonic(), cpu_s(store.server.pid)
            store.command("sizes")
            took_s, worked_s = time.monotonic() - began, cpu_s(store.server.pid) - before_s
            print(store.server.ask("sizes"))
    print(f"The command took {took_s:.1f} s, and the server computed for {worked_s:.2f} s. The limit is {LIMIT_S} s.")
    return int(took_s > LIMIT_S)


if __name__ == "__main__":
    sys.exit(main())
