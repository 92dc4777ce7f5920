"""`python -m tests.chaos.lifetime.mutants`: the command line without one safeguard, so that the story fails."""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

from attrs import frozen

from storage.kv.state.keyspace import Keyspace

MUTATED = (sys.executable, "-mtests.chaos.lifetime.mutants")
"""For `Cluster.program`."""
_VARIABLE = "LIFETIME_MUTANT"


@frozen
class Mutant:
    """caught_as: a pattern for the broken promise. patches: what takes the place of each name."""

    caught_as: str
    patches: dict[str, object]


def _count_on(keys: Keyspace, wall_us: int, reached: int = 0) -> None:
    keys.load(max(keys.revision, reached) + 2, ())
    keys.leases.seed_ids(str(wall_us))


MUTANTS = {
    "lease_ids_count_from_one": Mutant(
        "a lease id repeats", {"storage.kv.state.leases.LeaseTable.seed_ids": lambda *_: None}
    ),
    "revisions_ignore_the_lost_epoch": Mutant(
        "a token does not rise|a revision falls", {"storage.kv.state.keyspace.Keyspace.begin_epoch": _count_on}
    ),
    "recovered_locks_keep_their_tokens": Mutant(
        "two holders", {"storage.kv.state.keyspace.Keyspace.renumber_locks": lambda _: None}
    ),
    "locks_queue_by_last_change": Mutant(
        "two holders|a token does not rise", {"quorate.lock_queue._decode": lambda _: None}
    ),
    "other_keys_compact_a_watch": Mutant(
        "a needless error", {"storage.kv.state.keyspace.Keyspace.is_untouched": lambda *_: False}
    ),
}


@contextmanager
def mutated(name: str) -> Iterator[None]:
    """Take a safeguard out of this process, and out of each MUTATED that it starts."""
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, {_VARIABLE: name}))
        for target, replacement in MUTANTS[name].patches.items():
            stack.enter_context(mock.patch(target, replacement))
        yield


if __name__ == "__main__":
    with mutated(os.environ[_VARIABLE]):
        runpy.run_module("cli", run_name="__main__")
