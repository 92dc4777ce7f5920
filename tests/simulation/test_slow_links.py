"""Slow links: what a client sends again joins what is on its way, and the way is not filled with copies."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from unittest import mock

from actors.raft.core.entries import decode_commands
from storage.envelope import SESSION
from tests.simulation.clients import SimClient
from tests.simulation.clock import START_S
from tests.simulation.simulation import Simulation
from tests.simulation.weather import CALM, Weather
from transport.protocol import SESSION_PROPOSE, Request, numbers_of

BYTES_PER_S = 700.0
"""An entry with one command takes a third of a second to both followers, which is longer than the first attempt."""


def test_a_repeated_command_joins_the_entry_that_is_under_way() -> None:
    """Clients hear nothing for longer than they wait, and send again: the log has each command once, and they go on."""
    sent: Counter[tuple[bytes, int]] = Counter()
    with mock.patch.object(Weather, "of", return_value=CALM):
        simulation = Simulation(1)
    simulation.network.heal()
    ask = simulation.ask

    def watched(client: SimClient, server: str, request: Request) -> bool:
        if request.op == SESSION_PROPOSE:
            sent.update(_sequences(request.payload))
        return ask(client, server, request)

    with simulation.virtual_world(), mock.patch.object(simulation, "ask", watched):
        for process in simulation.processes.values():
            process.start()
        for client in simulation.clients:
            client.start()
        simulation.clock.run_until(START_S + 2.0)
        simulation.network.bytes_per_s = BYTES_PER_S
        before = simulation.counts["client: write"]
        simulation.clock.run_until(START_S + 10.0)
        (leader,) = simulation.leaders()

    commands = (command for data, _, _ in leader.server.log for command in decode_commands(data))
    appended = Counter(one for command in commands if command[:1] == SESSION for one in _sequences(command[1:]))
    again = [one for one, times in sent.items() if times > 1 and one in appended]
    assert len(again) >= 3
    assert [appended[one] for one in again] == [1] * len(again)
    assert simulation.counts["client: write"] >= before + 3


def _sequences(payload: bytes) -> Iterator[tuple[bytes, int]]:
    numbers = numbers_of(payload)
    return ((numbers.session, sequence) for sequence in range(numbers.first, numbers.end))
