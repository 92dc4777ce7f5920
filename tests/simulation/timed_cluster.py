"""A simulated cluster whose wall clocks a test can set."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from unittest import mock

from attrs import evolve

from actors.raft.core.messages import Propose, Read
from storage.envelope import RAW
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.protocol import Command, Found, decode_result, encode, get
from tests.simulation.process import Process
from tests.simulation.simulation import Simulation
from tests.simulation.weather import CALM, Weather
from transport.protocol import ATTESTED, LINEARIZABLE, decode_attestation

HOUR_MS = 3_600_000


class Cluster:
    """Simulated servers whose clocks agree, until a test sets them."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.all = list(simulation.processes.values())
        self.errors_ms = dict.fromkeys(simulation.processes, 0)
        self._keys = count(1 << 40)

    @property
    def true_ms(self) -> int:
        """What a right clock shows."""
        return 1_800_000_000_000 + int(self.simulation.clock.now * 1000)

    def set_clocks(self, error_ms: int) -> None:
        """Have all clocks jump at once, as after the sleep of a laptop."""
        self.errors_ms = dict.fromkeys(self.errors_ms, error_ms)

    def wall_ms(self, server_id: str) -> int:
        """What a server's wall clock shows."""
        return self.true_ms + self.errors_ms[server_id]

    def until(self, holds: Callable[[], object]) -> None:
        """Run until something holds."""
        deadline = self.simulation.clock.now + 20
        while not holds():
            assert self.simulation.clock.now < deadline, "it never came about"
            self.run(0.002)

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self.simulation.clock.run_until(self.simulation.clock.now + seconds)

    @property
    def leader(self) -> Process:
        """The leader, once there is one."""
        self.until(lambda: any(one.leads and one.server.core.leader.is_established for one in self.all))
        return max((one for one in self.all if one.leads), key=lambda one: one.server.term)

    @property
    def follower(self) -> Process:
        """Another voter."""
        leader = self.leader
        return next(one for one in self.all if one is not leader and leader.members().get(one.id))

    def holds(self, process: Process, key: str) -> bool:
        """Whether a key takes room at a server."""
        store = process.server.applier.store
        return store is not None and store.keyspace.stored_values.get(key.encode()) is not None

    def set(self, ttl_ms: int, *keys: str) -> None:
        """Write keys that expire."""
        commit = TimedCommit(writes=dict.fromkeys(keys, b"1"), expiries=dict.fromkeys(keys, ttl_ms))
        leader = self.leader
        self.write(commit)
        self.until(lambda: self.holds(leader, keys[0]))

    def write(self, command: Command) -> None:
        """Have the leader answer a command."""
        self._answer(self.leader, lambda number: Propose([(number, RAW + encode(command))]))

    def shows(self, process: Process, key: str, how: str = LINEARIZABLE) -> bool:
        """Whether a read that begins now finds the key. A refused one is asked again."""
        code, answer = self._answer(process, lambda number: Read([(number, RAW + get(key), how)]))
        if how == ATTESTED:
            answer = decode_attestation(answer)[1]
        if code != "ok" or not answer:
            return self.shows(process, key)
        return isinstance(decode_result(answer), Found)

    @contextmanager
    def reading(self, process: Process) -> Iterator[tuple[Callable[[], None], list[tuple[str, float]]]]:
        """Yield a function that begins a read, and a list that gets the code and the duration of each finished read."""
        clock, applier = self.simulation.clock, process.server.applier
        take, began, finished = applier.take_answers, dict[int, float](), list[tuple[str, float]]()

        def begin() -> None:
            number = next(self._keys)
            began[number] = clock.now
            process.from_gateway(Read([(number, RAW + get("key"), LINEARIZABLE)]))

        def take_others() -> list[tuple[int, str, bytes]]:
            answers = take()
            finished.extend((code, clock.now - began[number]) for number, code, _ in answers if number in began)
            return [one for one in answers if one[0] not in began]

        with mock.patch.object(applier, "take_answers", take_others):
            yield begin, finished

    def _answer(self, process: Process, message: Callable[[int], Propose | Read]) -> tuple[str, bytes]:
        number = next(self._keys)
        heard: list[tuple[str, bytes]] = []
        applier = process.server.applier
        take = applier.take_answers

        def take_others() -> list[tuple[int, str, bytes]]:
            answers = take()
            heard.extend(one[1:] for one in answers if one[0] == number)
            return [one for one in answers if one[0] != number]

        with mock.patch.object(applier, "take_answers", take_others):
            process.from_gateway(message(number))
            self.until(lambda: heard)
        return heard[0]


@contextmanager
def running(seed: int) -> Iterator[Cluster]:
    """A calm cluster at level 5 or above."""
    with mock.patch.object(Simulation, "HAS_EXTRAS", False):
        with mock.patch.object(Weather, "of", return_value=evolve(CALM, clients=1)):
            simulation = Simulation(seed)
        simulation.network.heal()
        cluster = Cluster(simulation)
        wall = mock.patch.object(type(cluster.all[0].server), "wall_ms", lambda server: cluster.wall_ms(server.id))
        with simulation.virtual_world(), wall:
            for process in cluster.all:
                process.start()
            cluster.until(lambda: cluster.leader.server.core.state.configuration.level >= 5)
            cluster.run(1)
            yield cluster
