"""Three etcd servers with their defaults, which are durable: every entry is synced before it counts.

What lives here: the servers, which one leads, and the proof that a load was really carried out.
"""

from __future__ import annotations

import base64
import json
import re
import signal
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from bench.adapters.etcd_frames import Api
from bench.adapters.etcd_load import generate
from bench.harness.sample import Sample, SampleError
from bench.workloads.loads import KEY, VALUE, Kind, Load, batch_keys
from tests.ports import HOST, free_ports
from tests.support.process import Process, pids_of, start_all, stop_all, wait_for

SERVERS = 3
SETTLE_TIMEOUT_S = 30.0
_PORT_STEP = 10
_LOOK_PERIOD_S = 0.1
_CALL_TIMEOUT_S = 5.0


class EtcdCluster:
    """Three servers with their data in `folder`."""

    name = "etcd"
    api = Api.GRPC
    """What the next load goes by."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self._folder = folder
        self._base = free_ports(_PORT_STEP * SERVERS)
        self._servers = [Process(folder, f"server-{index}", *self._command(index)) for index in range(SERVERS)]

    @property
    def pids(self) -> list[int]:
        """The servers' processes, in order."""
        return pids_of(self._servers)

    @property
    def addresses(self) -> list[str]:
        """Where clients reach the servers, in order."""
        return [f"{HOST}:{self._base + _PORT_STEP * index + 1}" for index in range(SERVERS)]

    def start(self) -> None:
        """Start the servers that do not run, and return when all agree."""
        start_all(self._servers)
        self.settle()

    def settle(self) -> None:
        """Return when all servers name the same leader in the same term."""
        wait_for(self._servers, f"{self.name}'s servers agree", self._agree, SETTLE_TIMEOUT_S, _LOOK_PERIOD_S)

    def stop(self) -> None:
        """End the servers."""
        stop_all(self._servers)

    def leader(self) -> int:
        """The number of the server that leads; there is one after settle()."""
        statuses = [self._status(address) for address in self.addresses]
        return next(index for index, status in enumerate(statuses) if status["leader"] == status["header"]["member_id"])

    def signal(self, index: int, number: signal.Signals) -> None:
        """Signal a server; after SIGKILL, wait until it is gone."""
        server = self._servers[index]
        server.check_running()
        server.signal(number)
        if number == signal.SIGKILL:
            server.wait_exit()

    def run(self, load: Load, seconds: float) -> Sample:
        """Carry a load out on the leader, and hold etcd to what it answered."""
        leader = self.addresses[self.leader()]
        if load.kind is Kind.GET:
            call(leader, "kv/put", key=encoded(KEY.encode()), value=encoded(VALUE))
        keys = batch_keys(load)
        before = self._versions(leader, keys)
        made = generate(self._folder, leader, load, seconds, self.api)
        if load.kind is Kind.GET:
            if made.body_bytes < made.calls * len(VALUE):
                raise SampleError(f"{self.name}'s answers are too short to hold the value")
        elif any(now - then < made.calls for then, now in zip(before, self._versions(leader, keys), strict=True)):
            raise SampleError(f"{self.name} has fewer versions of a key than puts were answered")
        return made.sample

    def _versions(self, address: str, keys: list[str]) -> list[int]:
        """How often each key was put."""
        rows = [call(address, "kv/range", key=encoded(key.encode())).get("kvs", []) for key in keys]
        return [int(row[0]["version"]) if row else 0 for row in rows]

    def _agree(self) -> bool:
        views = {(status.get("leader"), status.get("raftTerm")) for status in map(self._status, self.addresses)}
        return len(views) == 1 and None not in views.pop()

    def _status(self, address: str) -> dict[str, Any]:
        return call(address, "maintenance/status")

    def _peer(self, index: int) -> str:
        return f"{HOST}:{self._base + _PORT_STEP * index}"

    def _command(self, index: int) -> list[str]:
        peers = [f"http://{self._peer(each)}" for each in range(SERVERS)]
        mine, clients = peers[index], f"http://{self.addresses[index]}"
        everyone = ",".join(f"server-{each}={peer}" for each, peer in enumerate(peers))
        return [
            *("etcd", "--name", f"server-{index}", "--data-dir", str(self._folder / f"server-{index}")),
            *("--listen-peer-urls", mine, "--initial-advertise-peer-urls", mine, "--initial-cluster", everyone),
            *("--listen-client-urls", clients, "--advertise-client-urls", clients),
        ]


def call(address: str, method: str, **arguments: str) -> dict[str, Any]:
    """Ask etcd's JSON gateway.  Raises OSError when there is no answer."""
    request = urllib.request.Request(f"http://{address}/v3/{method}", json.dumps(arguments).encode())
    with urllib.request.urlopen(request, timeout=_CALL_TIMEOUT_S) as response:
        answer: dict[str, Any] = json.load(response)
    return answer


def encoded(data: bytes) -> str:
    """Bytes as the JSON gateway takes them."""
    return base64.b64encode(data).decode()


def etcd_version() -> str:
    """The release that is installed."""
    output = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    found = re.search(r"etcd Version: (\S+)", output)
    return found[1] if found else "unknown"
