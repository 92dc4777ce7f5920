"""The operations of large_operations.py on three voters, which are either idle, or throttled and in use.

    python -m bench.workloads.three_voters idle|busy FOLDER ROWS [OPTION ...]

The process reads the name of an operation from each line of its input, and answers with an `Outcome` as a line of JSON.
It is a process of its own so that it can run with the servers, clients and commands of another release.
"""

from __future__ import annotations

import logging
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from math import inf
from pathlib import Path
from typing import Final

from msgspec import Struct, json

from bench.harness.other_release import workload_with
from bench.harness.throttle import throttled, used_s
from bench.workloads.filled_store import FilledStore
from bench.workloads.large_operations import FILLING, OPERATIONS
from bench.workloads.small_commands import CLIENTS, Guests, SmallCommands

SHARE: Final = 0.1
_QUIET_S: Final = 0.7
_TRAFFIC_S: Final = 2.0


class Outcome(Struct):
    """How long an operation took, and what happened to the small commands meanwhile."""

    took_s: float = 0.0
    waits_s: list[float] = []
    failures: list[str] = []
    elections: int = 0


class IdleVoters(FilledStore):
    """Three servers that have nothing to do but the operation."""

    voters = 3
    look_s = 0.02
    shares_servers: tuple[str, ...] = ()
    """These operations leave the table as it is, so the next operation can use the same servers."""

    def __init__(self, folder: Path, rows: int, *options: str) -> None:
        super().__init__(folder, rows, 1, *options)
        for server in self.cluster.servers:
            server.has_own_session = True  # Otherwise a busy machine gives all three less than their share.
        self.outcome = Outcome()
        self._running = ExitStack()
        self._reusable: tuple[str, bool] | None = None

    def run(self, name: str) -> Outcome:
        """Carry out one operation. The data that it needs is made the first time, and copied from then on."""
        stages = [*FILLING]
        needed = stages[: stages.index(name)] if name in stages else stages
        if needed and not self.has_kept(needed[-1]):
            self._prepare(needed[-1])
        kept, ships = needed[-1] if needed else "", name == "ship"
        setup = kept, ships
        if setup != self._reusable:
            self.close()
            self._running.enter_context(self.running(kept, ships=ships))
            for who in range(CLIENTS):  # Some operations count the keys, so the small commands must not add any.
                Guests.on(self.client).visit(who)
        self.await_quiet()
        self.outcome, self._reusable = Outcome(), setup
        (FILLING | OPERATIONS)[name](self)
        if name in stages and not self.has_kept(name):
            self.keep(name)
        if name not in self.shares_servers:
            self.close()
        return self.outcome

    def close(self) -> None:
        """Stop the servers."""
        self._reusable = None
        self._running.close()

    def _prepare(self, stage: str) -> None:
        self.run(stage)

    @contextmanager
    def measured(self, since: float = inf) -> Iterator[None]:
        """Time the block. since: when the work begins, if the block only waits for it."""
        began = time.monotonic() if since == inf else since
        yield
        self.outcome.took_s = time.monotonic() - began


class BusyVoters(IdleVoters):
    """Three servers that are throttled during the operation, and take small commands."""

    look_s = 0.5
    shares_servers = "snapshot", "verify", "export", "list-instances", "browse"
    _is_preparing = False
    _commands: SmallCommands | None = None

    def _prepare(self, stage: str) -> None:
        was_preparing, self._is_preparing = self._is_preparing, True
        self.run(stage)
        self._is_preparing = was_preparing

    @contextmanager
    def measured(self, since: float = inf) -> Iterator[None]:
        """Send small commands during the block, and during the work that the servers do in the background after it."""
        if self._is_preparing:
            yield
            return
        term = self.server.status()["term"]
        commands = self._commands = SmallCommands(self.cluster.addresses, self._pids())
        with commands.running(), throttled(self._pids(), SHARE):
            with super().measured(since):
                yield
            self.await_quiet()
        self._commands = None
        elections = self.server.status()["term"] - term
        self.outcome = Outcome(self.outcome.took_s, commands.waits_s, commands.failures, elections)

    def await_quiet(self) -> None:
        """The small commands keep the servers busy too, so they pause for each look."""
        if (commands := self._commands) is None:
            super().await_quiet()
            return

        def is_quiet() -> bool:
            time.sleep(_TRAFFIC_S)
            commands.is_paused = True
            before_s = {pid: used_s(pid) for pid in self._pids()}
            time.sleep(_QUIET_S)
            commands.is_paused = False
            return all(used_s(pid) - began_s < SHARE * _QUIET_S / 2 for pid, began_s in before_s.items())

        self.until("the servers are idle", is_quiet)

    def _pids(self) -> list[int]:
        return [server.pid for server in self.cluster.servers[: self.voters]]


@contextmanager
def voters_of(source: str, kind: str, rows: int, *options: str) -> Iterator[Callable[[str], Outcome]]:
    """Yield a function that runs an operation with the code of a commit or a folder. kind: "idle" or "busy"."""
    with (
        tempfile.TemporaryDirectory(prefix="quorate-voters-") as folder,
        workload_with(source, Path(folder), Outcome, __name__, kind, folder, str(rows), *options) as run,
    ):
        yield run


def main() -> None:
    """Run operations until the input ends."""
    _, kind, folder, rows, *options = sys.argv
    store = {"idle": IdleVoters, "busy": BusyVoters}[kind](Path(folder), int(rows), *options)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    logging.disable(logging.WARNING)  # The clients would warn of slow calls, which are expected here.
    with closing(store.cluster), closing(store):
        for line in sys.stdin:
            print(json.encode(store.run(line.strip())).decode(), flush=True)


if __name__ == "__main__":
    main()
