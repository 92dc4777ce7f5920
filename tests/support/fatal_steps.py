"""`python -m tests.support.fatal_steps MODULE`: a server that kills itself at a named step of its work.

A test cannot time such a kill from outside, because the work may end while the test waits for the server's status.
"""

from __future__ import annotations

import json
import runpy
import signal
import sys
from pathlib import Path

from actors.raft.core.membership_changes import MembershipChanges
from storage.kv.etcd.etcd_commands import EtcdKv


def _has_deleted_some(kv, *, keys_below):
    return kv.keys.sweeps and len(kv.keys.stored_values) < keys_below


STEPS = {
    "unfinished delete": (EtcdKv, "sweep", _has_deleted_some),
    "uncommitted configuration": (MembershipChanges, "_append", lambda _: True),
}
"""A server has reached a step when this method has returned, and the condition holds for the method's object."""


def killable(module: str = "cli") -> tuple[str, ...]:
    """Return a `Cluster.program` that runs the command line of this module."""
    return sys.executable, "-mtests.support.fatal_steps", module


def kill_at(server, step: str, **arguments) -> None:
    """Make a server kill itself once, when it next reaches this step. The arguments go to the step's condition."""
    assert step in STEPS
    draft = server.data_dir.with_suffix(".draft")
    draft.write_text(json.dumps(arguments))
    draft.replace(_order(server.data_dir, step))


def _order(data_dir: Path, step: str) -> Path:
    return data_dir.with_suffix(f".kill at {step}")


def _watch(step: str) -> None:
    owner, name, condition = STEPS[step]
    method = getattr(owner, name)
    order = _order(Path(sys.argv[sys.argv.index("--data-dir") + 1]), step)

    def run_and_die(self, *arguments, **options):
        result = method(self, *arguments, **options)
        if order.exists() and condition(self, **json.loads(order.read_text())):
            order.unlink()
            signal.raise_signal(signal.SIGKILL)
        return result

    setattr(owner, name, run_and_die)


if __name__ == "__main__":
    for one in STEPS:
        _watch(one)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
