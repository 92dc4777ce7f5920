"""A server with a planted bug, which `QUORATE_LOSE_WRITES=1 pytest tests/chaos` has to find.

The server acknowledges a put whose key ends in 7, but does not store it. All replicas drop the same puts, so they
still agree, and only a comparison with what the clients were told can show the loss.
"""

import runpy
import sys
from unittest import mock

from storage.kv.messages.protocol import Changed
from storage.kv.store import KeyValueStore

LOSSY = (sys.executable, "-mtests.chaos.lossy")
"""For `Cluster.program`."""

_put = KeyValueStore._put


def _put_or_drop(store, command):
    return Changed(store.keyspace.revision) if command.key.endswith("7") else _put(store, command)


if __name__ == "__main__":
    # Batches would bypass `_put`, so the store declines them.
    with mock.patch.multiple(KeyValueStore, _put=_put_or_drop, apply_puts=lambda *_: None):
        runpy.run_module("cli", run_name="__main__")
