"""A server as `cli.py start` runs it, with a probe on its event loop (bench/harness/stalls.py).

    python -m bench.adapters.watched_server NAME HOST:PORT DATA_DIR STALLS_FILE [OPTIONS]

SIGUSR2 makes the server collect all its garbage, which Python otherwise does at a time of its own choosing.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import signal
import sys
from pathlib import Path
from typing import Final

from actors.config import HISTORY_SIZE_DEFAULT, VOTERS_MAX_DEFAULT, NodeConfig
from actors.server.process import run
from bench.harness.stalls import StallProbe
from quorate.settings.log_setup import configure_logs
from storage.kv.state.sorted_map import SortedMap

SMALL_HOT_BYTES: Final = 4 << 20
SMALL_HISTORY_BYTES: Final = 8 << 20


def main() -> None:
    """Run until stopped."""
    parser = argparse.ArgumentParser()
    for name in ("name", "bind", "data_dir", "stalls"):
        parser.add_argument(name)
    parser.add_argument("--peer", action="append", default=[])
    parser.add_argument("--backup-to", default="")
    parser.add_argument("--max-voters", type=int, default=VOTERS_MAX_DEFAULT)
    parser.add_argument("--stacks", action="store_true")
    parser.add_argument("--small-budgets", action="store_true")
    given = parser.parse_args()
    if given.small_budgets:
        # bench/durations.py runs this file with earlier releases too, in which the class has another name.
        SortedMap.budget = type(SortedMap.budget)(SMALL_HOT_BYTES, SMALL_HOT_BYTES // 2)
    gc.set_threshold(10_000, 50, 100)  # as in cli.py
    config = NodeConfig(
        given.data_dir,
        given.name,
        given.bind,
        peers=tuple(given.peer),
        backup_to=given.backup_to,
        max_voters=given.max_voters,
        history_size=SMALL_HISTORY_BYTES if given.small_budgets else HISTORY_SIZE_DEFAULT,
        fault_hooks=True,
    )
    configure_logs(config.log_level, config.log_format)
    probe = StallProbe(Path(given.stalls))
    if given.stacks:
        probe.sample_stacks()
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(probe)) as runner:
        runner.get_loop().add_signal_handler(signal.SIGUSR2, gc.collect)
        sys.exit(runner.run(run(config)))


if __name__ == "__main__":
    main()
