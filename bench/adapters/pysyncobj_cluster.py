"""Three servers of raw PySyncObj, each a process of its own (pysyncobj_server.py)."""

from __future__ import annotations

import sys
from pathlib import Path

from bench.adapters.pysyncobj_client import FrontEnd
from bench.adapters.pysyncobj_protocol import CONFIGURATIONS, RequestFrame, engine_port, front_port
from bench.harness.client_process import run_client
from bench.harness.sample import Sample, SampleError
from bench.workloads.loads import Load
from tests.ports import HOST, free_ports
from tests.support.process import Process, ProcessError, pids_of, start_all, stop_all, wait_for

SERVERS = 3
START_TRIES = 3
LEADER_TIMEOUT_S = 20.0
_LOOK_PERIOD_S = 0.1
_ANSWER_TIMEOUT_MS = 1_000


class PySyncObjCluster:
    """configuration: a name out of CONFIGURATIONS."""

    def __init__(self, folder: Path, configuration: str) -> None:
        folder.mkdir(parents=True)
        self.name = f"PySyncObj {configuration}"
        self._configuration = CONFIGURATIONS[configuration]
        self._base = free_ports(engine_port(0, SERVERS))
        command = [sys.executable, "-m", "bench.adapters.pysyncobj_server"]
        self._servers = [
            Process(folder, f"server-{index}", *command, str(index), str(self._base), configuration)
            for index in range(SERVERS)
        ]

    @property
    def pids(self) -> list[int]:
        """The servers' processes, in order."""
        return pids_of(self._servers)

    def start(self) -> None:
        """Start the servers, and return when one leads the others."""
        for tried in range(1, START_TRIES + 1):
            start_all(self._servers)
            try:
                self.leader()
            except ProcessError:
                # They end by themselves now and then, with an IndexError over their log.
                if tried == START_TRIES:
                    raise
            else:
                return

    def stop(self) -> None:
        """End the servers."""
        stop_all(self._servers)

    def leader(self) -> int:
        """The number of the server that leads, once all are connected to it.  Raises ProcessError."""
        fronts = [*map(self._front, range(SERVERS))]

        def leading() -> str | None:
            return next(filter(_leads, fronts), None)

        return fronts.index(
            wait_for(self._servers, "PySyncObj has a leader", leading, LEADER_TIMEOUT_S, _LOOK_PERIOD_S)
        )

    def suits(self, load: Load) -> bool:
        """Whether this configuration may be the best one for a load."""
        return load.in_flight in self._configuration.in_flight

    def run(self, load: Load, seconds: float) -> Sample:
        """Carry a load out on the leader."""
        return run_client("bench.adapters.pysyncobj_client", [self._front(self.leader())], load, seconds)

    def _front(self, index: int) -> str:
        return f"{HOST}:{front_port(self._base, index)}"


def _leads(address: str) -> bool:
    front = FrontEnd(address)
    try:
        front.send(RequestFrame(asks_for_leader=True))
        return not front.receive(_ANSWER_TIMEOUT_MS)[0].failed
    except SampleError:
        return False
    finally:
        front.close()
