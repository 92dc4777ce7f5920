"""Watches in a simulated cluster: the real core of a server's watches, and watchers that go from server to server.

What lives here: when watchers ask and hear, and what becomes of the core's effects, in virtual time. What does not: the
core (actors/edge/gateway/data/watches.py), and what has to hold of what watchers are told (tests/histories).

All of it has random numbers of its own and asks no turn of Raft's actor, so that everything else happens as it would
without watchers.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import cycle, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from attrs import evolve

from actors.edge.gateway.admission.request_limits import GatewayLimits
from actors.edge.gateway.data.requests import AnswerClient
from actors.edge.gateway.data.watches import WATCH, Watches
from actors.raft.core.messages import AwaitApplied, Read
from actors.raft.turn import NEWS_S
from actors.runtime.actor import Sender
from storage.envelope import RAW
from storage.kv.messages.protocol import Changes, Failed, KvResult, decode_result, watch
from tests.histories.verdict import Verdict, judge
from tests.histories.watch_history import BOOKMARK, COMPACTED, UPDATE, WRITE
from tests.histories.watch_history import WATCH as BEGUN
from tests.linearizability.history import History
from tests.linearizability.operation import Operation, Outcome, Value
from tests.simulation.invariants import Invariant, violated
from transport.protocol import Code, Request, Response, decode_payload, encode_payload

if TYPE_CHECKING:
    from tests.simulation.process import Process
    from tests.simulation.simulation import Simulation

_LIMITS: Final = GatewayLimits()
RANGES: Final = (("", True), ("", True), ("k1", True), ("k0", False))
"""What the watchers watch: everything, a prefix, a key."""
WAITS_S: Final = (0.5, 5.0)
"""How long a question may wait at a server."""
SILENCE_S: Final = 1.0
"""How long a watcher waits for an answer before it asks somebody else."""
DELAY_MAX_S: Final = 0.05
LOST_SHARE: Final = 0.02
LOSS_PAUSE_S: Final = 1.0
"""Between the gateway and Raft's actor, what is lost next is lost so much later: each loss has to be made good."""
TOLD_TICKS: Final = 20
"""A second of a server's life: so long may a question wait for what its server knows."""
LEAVES_SHARE: Final = 0.2
"""How often a watcher goes to another server although it was answered."""
AT_SOME_TIME: Final = 0.0, 1e12
"""When a change was made is told by its revision alone."""


class SimWatches:
    """One life's watches (actors/edge/gateway/actor.py). Raft's actor answers a little later, in order.

    Whatever goes from one to the other may be refused or get lost.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._simulation = process.simulation
        self._core = Watches(_LIMITS, first_key=0)
        self._rng = random.Random(f"{process.simulation.seed}/watches/{process.id}/{process.life}")
        self._followed: int | None = None
        self._mail: deque[Read | AwaitApplied] = deque()
        self._is_ticking = False
        self._loses_from = 0.0
        self._ticks = 0
        self._open: dict[tuple[int, int], bytes] = {}
        """What has no answer yet, by watcher and request."""
        self._due: set[tuple[int, int]] = set()
        """Those of them for which this server had an answer a while ago."""

    def request(self, sender: Sender, request: Request) -> None:
        """A watcher asks."""
        self._open[sender.ask, request.id] = decode_payload(request.payload)
        self._core.request(self._process.local_now(), sender, request)
        self._flush()

    def raft_died(self) -> None:
        """This server's Raft died, and with it the answers it owed."""
        self._followed = None
        if not self._is_lost("news of a death"):
            self._core.raft_died()
            self._flush()

    def applied(self, index: int) -> None:
        """This server's Raft has applied entries up to here."""
        if self._followed is not None and index > self._followed:
            self._followed = None
            if not self._is_lost("news of changes"):
                self._core.applied(index)
                self._flush()

    def _flush(self) -> None:
        for effect in self._core.flush():
            if isinstance(effect, AnswerClient):
                del self._open[effect.sender.ask, effect.response.id]
                self._simulation.watchers[effect.sender.ask].answered(effect.response)
            elif self._is_lost("refused question"):
                self._core.refused(effect)
            elif not self._is_lost("question"):
                self._mail.append(effect)
                self._process.later(self._rng.uniform(0.0, DELAY_MAX_S), self._take)
        if self._core.has_more:
            self._process.later(0.0, self._flush)
        if self._core.count and not self._is_ticking:
            self._is_ticking = True
            self._process.later(_LIMITS.tick_s, self._tick)

    def _take(self) -> None:
        """Raft's actor takes the first of its mail; where there is none, that waits for the next."""
        server = self._process.server
        if server.running is None:
            self._process.later(DELAY_MAX_S, self._take)
            return
        message = self._mail.popleft()
        server.core.state.news_wanted_until = self._process.local_now() + NEWS_S
        if isinstance(message, AwaitApplied):
            self._followed = message.applied
            self.applied(server.applier.applied)
        elif not self._is_lost("answer"):
            self._core.results([(key, Code.OK, server.applier.machine.read(query)) for key, query, _ in message.batch])
            self._flush()

    def _tick(self) -> None:
        self._is_ticking = False
        self._core.tick(self._process.local_now())
        self._flush()
        self._ticks += 1
        if self._ticks % TOLD_TICKS == 0:
            self._check()

    def _is_lost(self, what: str) -> bool:
        """Whether this gets lost between the gateway and Raft's actor; in the calm nothing does."""
        now = self._simulation.clock.now
        if not self._simulation.is_stormy or now < self._loses_from or self._rng.random() >= LOST_SHARE:
            return False
        self._loses_from = now + LOSS_PAUSE_S
        self._simulation.count(f"watch: {what} lost")
        return True

    def _check(self) -> None:
        """Each watcher is told what this server knows, also when it was just started or something was lost."""
        server = self._process.server
        if server.running is None:
            self._due = set()
            return
        read = server.applier.machine.read
        due = {place for place, query in self._open.items() if _says_something(decode_result(read(RAW + query)))}
        if silent := due & self._due:
            violated(Invariant.TOLD, f"{self._process.id} knows something, and watchers wait for it: {sorted(silent)}")
        self._due = due


class SimWatcher:
    """Asks what comes next, of one server after the other; until: up to here it was told everything."""

    def __init__(self, simulation: Simulation, number: int, processes: list[Process]) -> None:
        self._simulation = simulation
        self._servers = cycle(processes[number:] + processes[:number])
        self._rng = random.Random(f"{simulation.seed}/watcher/{number}")
        self._name = f"w{number}"
        self._sender = Sender("", "", "", number, routing_id=self._name.encode())
        self._key, self._is_prefix = RANGES[number]
        self._server = next(self._servers)
        self._asked = 0
        self.until = 0
        self.told: list[Operation] = [self._event(BEGUN, self._is_prefix, 0)]

    def start(self) -> None:
        """Begin to ask, and never end."""
        self._simulation.clock.later(self._rng.uniform(0.0, 0.5), self._ask)

    def answered(self, response: Response) -> None:
        """An answer leaves a server."""
        if not self._is_lost():
            self._simulation.clock.later(self._rng.uniform(0.0, DELAY_MAX_S), partial(self._hear, response))

    def _ask(self) -> None:
        self._asked += 1
        query = encode_payload(watch(self._key, self.until, is_prefix=self._is_prefix))
        # In the end everybody is to say soon up to where nothing is missing.
        wait_s = self._rng.choice(WAITS_S) if self._simulation.is_stormy else min(WAITS_S)
        request = Request(self._asked, WATCH, query, round(wait_s * 1000))
        if not self._is_lost():
            asks = partial(self._server.request, self._sender, request)
            self._server.later(self._rng.uniform(0.0, DELAY_MAX_S), asks)
        self._simulation.clock.later(SILENCE_S, partial(self._give_up, self._asked))

    def _is_lost(self) -> bool:
        """Whether a message gets lost; in the calm none does, as in the network of the servers."""
        return self._rng.random() < LOST_SHARE and self._simulation.is_stormy

    def _give_up(self, asked: int) -> None:
        if asked == self._asked:
            self._simulation.count("watch: asked elsewhere after silence")
            self._server = next(self._servers)
            self._ask()

    def _hear(self, response: Response) -> None:
        if response.id != self._asked:
            return
        if response.code == Code.OK:
            answer = decode_result(decode_payload(response.payload))
            assert isinstance(answer, Changes | Failed), answer
            self._note(answer)
        # In the end everybody is asked: a server that has left is told nothing any more.
        if response.code != Code.OK or not self._simulation.is_stormy or self._rng.random() < LEAVES_SHARE:
            self._server = next(self._servers)
        self._ask()

    def _note(self, answer: Changes | Failed) -> None:
        if isinstance(answer, Failed):
            # Somebody who begins anew there has read the keys as they are.
            self._simulation.count("watch: compacted")
            self.until = answer.revision
            self.told += [self._event(COMPACTED, answer.revision), self._event(BEGUN, self._is_prefix, self.until)]
            return
        for revision, changes in groupby(answer.changes, key=attrgetter("revision")):
            self._simulation.count("watch: update")
            self.told.append(self._event(UPDATE, revision, *_pairs((one.key, one.value) for one in changes)))
        self.told.append(self._event(BOOKMARK, answer.revision))
        self.until = answer.revision

    def _event(self, function: str, *arguments: Value) -> Operation:
        now = self._simulation.clock.now
        return Operation(0, self._name, self._key, function, arguments, Outcome.OK, None, now, now)


def _says_something(answer: KvResult) -> bool:
    return not isinstance(answer, Changes) or bool(answer.changes)


def verdict_on(watchers: Sequence[SimWatcher], revisions: Mapping[int, Mapping[str, bytes | None]]) -> Verdict:
    """Hold what watchers were told against what was changed; revisions: by revision the keys with their new values."""
    writes = [
        Operation(0, "log", "", WRITE, tuple(_pairs(changes.items())), Outcome.OK, revision, *AT_SOME_TIME)
        for revision, changes in revisions.items()
    ]
    operations = [*writes, *(one for watcher in watchers for one in watcher.told)]
    return judge(History(evolve(one, number=number) for number, one in enumerate(operations, start=1)))


def _pairs(changes: Iterable[tuple[str, bytes | None]]) -> Iterable[Value]:
    for key, value in changes:
        yield key
        yield None if value is None else value.decode()
