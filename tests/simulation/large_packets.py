"""A leader's host loses large packets for good, and the other voters have to commit without it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from actors.edge.gateway.admission.calls import PROPOSE
from actors.runtime.actor import Sender
from storage.kv.messages.protocol import put
from tests.simulation.agreement import leader_of
from tests.simulation.invariants import Invariant, violated
from transport.protocol import Request, Response, encode_payload

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

PACKET_BYTES: Final = 1_400
VALUE_BYTES: Final = 3_000
RECOVERY_S: Final = 15
DIRECTIONS: Final = ("out", "in", "both")
LARGE_WRITER: Final = Sender("", "", "", 0, routing_id=b"large")


def links_of(host: str, ids: Iterable[str], direction: str = "both") -> set[tuple[str, str]]:
    """The links between one host and all the others."""
    others = [other for other in ids if other != host]
    outward = {(host, other) for other in others if direction != "in"}
    return outward | {(other, host) for other in others if direction != "out"}


class LargeWriter:
    """Writes values that do not fit into one packet."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._commands: list[bytes] = []
        self.acknowledged_at: set[str] = set()
        """The servers that have acknowledged a write."""

    def write(self, server: str, size: int = VALUE_BYTES, timeout_ms: int = 2_000) -> None:
        """Send one write to a server."""
        number = len(self._commands)
        self._commands.append(put("large", str(number).encode().ljust(size)))
        request = Request(number, PROPOSE, encode_payload(self._commands[-1:]), timeout_ms)
        self._simulation.processes[server].request(LARGE_WRITER, request)

    def answered(self, server: str, response: Response) -> None:
        """A server answers a write."""
        if response.code == "ok":
            self._simulation.judge.ledger.acknowledge(self._commands[response.id])
            self.acknowledged_at.add(server)

    def check_sick_leader(self, direction: str) -> None:
        """Give the leader's host the fault. Every other voter has to take a large write in time."""
        simulation = self._simulation
        leader = leader_of(simulation.servers)
        voters = leader.configuration.voters
        healthy = voters - {leader.id}
        simulation.trace.note(simulation.clock.now, f"fault: {leader.id} loses large packets ({direction})")
        simulation.count("leader loses large packets for good")
        simulation.network.limit(links_of(leader.id, simulation.processes, direction), PACKET_BYTES)
        self.acknowledged_at.clear()
        for _ in range(RECOVERY_S):
            for voter in sorted(voters):
                self.write(voter)
            simulation.clock.run_until(simulation.clock.now + 1.0)
            if healthy <= self.acknowledged_at:
                return
        violated(
            Invariant.AVAILABILITY,
            f"{sorted(healthy - self.acknowledged_at)} took no write for {RECOVERY_S} s, while only {leader.id} lost "
            f"large packets ({direction})",
        )
