"""Servers of two releases in one cluster: today's, and a made-up next one, which brings a command and a level.

What lives here: what the next release makes of the log; which server runs which release, since each start may bring
another one, also the older; and a client that uses the new command all the while, at any server.  What does not:
comparing what an entry did on each server (ledger.py), which finds out a release that uses something before its level.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from actors.edge.gateway.admission.calls import PROPOSE
from storage.kv.messages.protocol import Put, commands_at, encode
from storage.levels import LEVEL
from storage.sessions import SessionMachine
from storage.state_machine import StateMachine, frozen_view
from tests.simulation.agreement import leader_of
from tests.simulation.invariants import Invariant, violated
from tests.simulation.ledger import Effect
from tests.simulation.process import NOBODY, Process
from tests.simulation.server import WatchedStore
from transport.protocol import Request, encode_payload

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

NEXT_LEVEL: Final = LEVEL + 1
RUNS_SHARE: Final = 0.15
"""Of the runs; in the others all servers are of today's release."""
TOUCHES_A_SECOND: Final = 10.0
TIMEOUT_MS: Final = 1_000
MARK: Final = b"of the next release"
"""What its snapshots begin with."""


class Touch(msgspec.Struct, tag="touch", array_like=True, frozen=True, forbid_unknown_fields=True):
    """Another way to set a key, which the next release brings."""

    key: str
    value: bytes


class NextStore(WatchedStore):
    """The store of the next release, whose snapshots are other ones too."""

    _is_next = False

    def __init__(self, effects: list[Effect]) -> None:
        super().__init__(effects)
        self._handlers[Touch] = lambda command: self._put(Put(command.key, command.value))

    def at_cluster_level(self, level: int) -> None:
        """What is new is in use from the next level on."""
        super().at_cluster_level(level)
        self._is_next = level >= NEXT_LEVEL
        if self._is_next:
            self._decode_command = msgspec.msgpack.Decoder(commands_at(LEVEL) | Touch).decode

    @frozen_view
    def snapshot(self) -> Iterable[bytes]:
        """With something in front that today's release does not know."""
        return chain([MARK] if self._is_next else [], super().snapshot())

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Of either kind."""
        rest = iter(chunks)
        first = next(rest, b"")
        super().restore(rest if first == MARK else chain([first], rest))


class Releases:
    """Which server runs which release, and the client that uses what the next one brings."""

    def __init__(self, simulation: Simulation, processes: Sequence[Process], rng: random.Random) -> None:
        self._simulation = simulation
        self._processes = processes
        self._rng = rng
        self._touches = 0
        for process in processes:
            process.server.make_machine = partial(self._machine, process)

    def start(self) -> None:
        """Replace the servers that the cluster begins with one by one, while everything else goes wrong."""
        storm_s = self._simulation.weather.storm_s
        for process in self._processes[: self._simulation.weather.voters]:
            at_s = self._rng.uniform(0.2, 0.4) * storm_s
            self._simulation.clock.later(at_s, partial(self._replace, process))
        self._touch()

    def choose(self, process: Process) -> None:
        """Pick the release that a server is started with: the next one when the storm is over, or its disk needs it."""
        server, before = process.server, process.server.known_level
        is_next = not self._simulation.is_stormy or self._rng.random() < 0.8
        if server.disk.level > LEVEL and not is_next:
            self._simulation.count("release: refused a disk")
            is_next = True
        server.known_level = NEXT_LEVEL if is_next else LEVEL
        if server.known_level < before:
            self._simulation.count("release: went back")

    def finish(self) -> None:
        """Stop the servers that still run today's release: they are started with the next one."""
        self._simulation.counts["release: raised in the storm"] += any(
            process.server.disk.level == NEXT_LEVEL for process in self._processes
        )
        for process in self._processes:
            if process.server.known_level == LEVEL:
                self._simulation.crash(process, 0, is_torn=False)

    def check(self) -> None:
        """Every server runs the next release and all have agreed: its level and its command have to be in use."""
        leader = leader_of(self._simulation.servers)
        if leader.configuration.level != NEXT_LEVEL:
            violated(Invariant.CONVERGENCE, f"all know level {NEXT_LEVEL}, and {leader.configuration.level} is in use")
        touch = self._next_touch()
        self._send(next(process for process in self._processes if process.id == leader.id), touch)
        self._simulation.clock.run_until(self._simulation.clock.now + 1.0)
        if {touch.key: touch.value} not in self._simulation.judge.ledger.revisions.values():
            violated(Invariant.CONVERGENCE, "what the next release brings is not in use at its level")

    def _replace(self, process: Process) -> None:
        self._simulation.crash(process, 0, is_torn=False)
        self._simulation.clock.later(0.1, partial(self._simulation.start, process))

    def _touch(self) -> None:
        if self._simulation.is_stormy:
            process = self._rng.choice(self._processes)
            process.do(partial(self._send, process, self._next_touch()))
            self._simulation.clock.later(self._rng.expovariate(TOUCHES_A_SECOND), self._touch)

    def _next_touch(self) -> Touch:
        self._touches += 1
        return Touch(f"touched/{self._touches % 3}", b"%d" % self._touches)

    def _send(self, process: Process, touch: Touch) -> None:
        process.request(NOBODY, Request(1, PROPOSE, encode_payload([encode(touch)]), TIMEOUT_MS))

    def _machine(self, process: Process, effects: list[Effect]) -> StateMachine:
        store = NextStore if process.server.known_level == NEXT_LEVEL else WatchedStore
        return SessionMachine(store(effects), self._simulation.weather.sessions)


def has_releases(seed: int) -> bool:
    """Whether servers are replaced in a run."""
    return random.Random(f"{seed}/releases").random() < RUNS_SHARE
