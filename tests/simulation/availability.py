"""What a platform may expect of its cluster: a quorum, short pauses, and votes that follow the running servers."""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import TYPE_CHECKING, Final

from actors.edge.gateway.admission.calls import PROPOSE
from actors.runtime.actor import Sender
from storage.kv.messages.protocol import put
from tests.simulation.agreement import leader_of
from tests.simulation.invariants import Invariant, violated
from tests.simulation.process import Process
from transport.protocol import Request, Response, encode_payload

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

TIMEOUT_MS: Final = 2_000
WRITE_EVERY_S: Final = 0.2
WRITER: Final = Sender("", "", "", 0, routing_id=b"writer")


class Availability:
    """Writes at a steady pace, and judges the pauses between acknowledgements."""

    def __init__(self, simulation: Simulation, pause_max_s: float) -> None:
        self._pause_max_s = pause_max_s
        self._simulation = simulation
        self._sent = 0
        self._sent_at = 0.0
        self._acknowledged_at: float | None = None
        """None while the cluster is not expected to serve."""
        self._excused_until = 0.0

    def expect(self) -> None:
        """The cluster has to serve from now on."""
        self._acknowledged_at = self._simulation.clock.now

    def excuse(self, *, for_s: float | None = None) -> None:
        """The cluster need not serve for so long, or until it is expected to again."""
        if for_s is None:
            self._acknowledged_at = None
        else:
            self._excused_until = self._simulation.clock.now + for_s

    def look(self, servers: Sequence[Process]) -> None:
        """Judge the present pause, and send the next write to one of these servers if it is due."""
        now = self._simulation.clock.now
        if self._acknowledged_at is None:
            return
        if now - max(self._acknowledged_at, self._excused_until) > self._pause_max_s:
            violated(
                Invariant.AVAILABILITY, f"no write for {self._pause_max_s:g} s; {describe_votes(self._simulation)}"
            )
        if now - self._sent_at >= WRITE_EVERY_S:
            self._sent, self._sent_at = self._sent + 1, now
            request = Request(self._sent, PROPOSE, encode_payload([_write(self._sent)]), TIMEOUT_MS)
            servers[self._sent % len(servers)].request(WRITER, request)

    def answered(self, response: Response) -> None:
        """A server answers a write."""
        if response.code == "ok":
            self._simulation.judge.ledger.acknowledge(_write(response.id))
            if self._acknowledged_at is not None:
                self.expect()


def why_votes_are_wrong(simulation: Simulation, failed: Set[str] = frozenset()) -> str:
    """Why the votes are not those of a cluster at rest, or "".  failed: servers that run, but count as dead."""
    if not simulation.leaders():
        return "nobody leads"
    policy, voters = simulation.weather.policy, leader_of(simulation.servers).configuration.voters
    running = {id_ for id_, process in simulation.processes.items() if process.is_alive} - failed
    if voters - running and len(voters) > policy.voters_min:
        return "dead servers vote"
    if len(voters & running) != min(len(running), policy.voters_max):
        return f"{len(voters & running)} running servers vote, with --max-voters {policy.voters_max}"
    return ""


def describe_votes(simulation: Simulation) -> str:
    """Which servers run, and which vote by the newest configuration among them."""
    running = [server for server in simulation.servers.values() if server.is_running]
    if not running:
        return "no server runs"
    voters = max(running, key=lambda server: server.configuration_index).configuration.voters
    return f"running: {' '.join(server.id for server in running)}; voters: {' '.join(sorted(voters))}"


def _write(number: int) -> bytes:
    return put("steady", str(number).encode())
