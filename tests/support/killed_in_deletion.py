"""`python -m tests.support.killed_in_deletion MODULE`: a server that can kill itself in the middle of a large delete.

A test cannot time this kill from outside, because the delete may end while the test waits for the server's status.
"""

from __future__ import annotations

import runpy
import signal
import sys
from pathlib import Path
from unittest import mock

from storage.kv.etcd.etcd_commands import EtcdKv

_sweep = EtcdKv.sweep


def killable(module: str) -> tuple[str, ...]:
    """Return a `Cluster.program` that runs the command line of this module."""
    return sys.executable, "-mtests.support.killed_in_deletion", module


def kill_below(data_dir: Path, keys: int) -> None:
    """Make a server kill itself once, when an unfinished delete has left it fewer keys than this."""
    _order(data_dir).write_text(str(keys))


def _order(data_dir: Path) -> Path:
    return data_dir.with_suffix(".kill-below")


def _sweep_and_die(kv: EtcdKv, most: int) -> None:
    _sweep(kv, most)
    order = _order(Path(sys.argv[sys.argv.index("--data-dir") + 1]))
    if kv.keys.sweeps and order.exists() and len(kv.keys.records) < int(order.read_text()):
        order.unlink()
        signal.raise_signal(signal.SIGKILL)


if __name__ == "__main__":
    with mock.patch.object(EtcdKv, "sweep", _sweep_and_die):
        runpy.run_module(sys.argv.pop(1), run_name="__main__")
