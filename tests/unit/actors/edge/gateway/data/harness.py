"""The core of the gateway's watches on a real store, with a clock by hand."""

from __future__ import annotations

from collections import deque

from actors.edge.gateway.admission.request_limits import GatewayLimits
from actors.edge.gateway.data.requests import AnswerClient
from actors.edge.gateway.data.watches import WATCH, Watches
from actors.raft.core.messages import AwaitApplied, Read
from actors.runtime.actor import Sender
from storage.kv.messages.protocol import KvResult, decode_result, watch
from storage.kv.store import KeyValueStore
from transport.protocol import Request, Response, decode_payload, encode_payload

FIRST_KEY = 1 << 40


class Desk:
    """The core, between played clients and a played Raft actor, whose mailbox is `mail`."""

    def __init__(self, **limits: float) -> None:
        self.now = 100.0
        self.watches = Watches(GatewayLimits(**limits), FIRST_KEY)  # type: ignore[arg-type]
        self.store = KeyValueStore()
        self.log: list[bytes] = []
        self.applied = 0
        self.mail: deque[Read | AwaitApplied] = deque()
        self.followed: int | None = None
        self.answers: dict[int, Response] = {}
        self.reads: list[int] = []
        """The number of queries in each `Read`."""
        self.is_full = False
        self.divergence = b""
        """With this error Raft's actor refuses all reads."""
        self.is_deaf = False
        """Whether all messages of Raft's actor are lost."""

    def ask(self, number: int, key: str, after: int, *, is_prefix: bool = True, timeout_s: float = 20.0) -> None:
        """A client's question."""
        self.come(number, key, after, is_prefix=is_prefix, timeout_s=timeout_s)
        self.flush()

    def come(self, number: int, key: str, after: int, *, is_prefix: bool = True, timeout_s: float = 20.0) -> None:
        """A client's question, which shares its turn with the next."""
        payload = encode_payload(watch(key, after, is_prefix=is_prefix))
        sender = Sender("", "", "", number, b"client")
        self.watches.request(self.now, sender, Request(number, WATCH, payload, round(timeout_s * 1000)))

    def apply(self, command: bytes) -> None:
        """An entry is committed, and applied here as all before it are."""
        self.log.append(command)
        self.catch_up()

    def catch_up(self, most: int = 1_000_000) -> None:
        """Apply at most so many of the committed entries."""
        behind = self.log[self.applied : self.applied + most]
        for command in behind:
            self.store.apply(command)
        self.applied += len(behind)
        self._tell_applied()

    def serve(self, most: int = 1_000_000) -> None:
        """Raft's actor handles its mail."""
        while self.mail and most:
            most -= 1
            self.take()
            self.flush()

    def take(self) -> None:
        """Raft's actor handles one message."""
        message = self.mail.popleft()
        if isinstance(message, AwaitApplied):
            self.followed = message.applied
            self._tell_applied()
            return
        batch = [(key, "ok", self.store.read(query[1:])) for key, query, _ in message.batch]
        self.reads.append(len(batch))
        if self.divergence:
            batch = [(key, "diverged", self.divergence) for key, _, _ in message.batch]
        if not self.is_deaf:
            self.watches.results(batch)

    def die(self, applied: int | None = None) -> None:
        """Raft's actor restarts, and keeps its mail.  applied: how many entries it has applied again."""
        self.followed = None
        if applied is not None:
            self.store, self.applied = KeyValueStore(), 0
            self.catch_up(applied)
        self.watches.raft_died()
        self.flush()

    def pass_time(self, seconds: float) -> None:
        """Ticks."""
        self.now += seconds
        self.watches.tick(self.now)
        self.flush()

    def flush(self) -> None:
        """Carry out all effects, in as many turns as that takes."""
        self.turn()
        while self.watches.has_more:
            self.turn()

    def turn(self) -> None:
        """Carry out the effects of one turn."""
        for effect in self.watches.flush():
            if isinstance(effect, AnswerClient):
                assert effect.response.id not in self.answers, "answered twice"
                self.answers[effect.response.id] = effect.response
            elif self.is_full:
                self.watches.refused(effect)
            else:
                self.mail.append(effect)

    def answer(self, number: int) -> KvResult | None:
        """The answer to a question, None if there is none yet."""
        response = self.answers.get(number)
        return None if response is None else decode_result(decode_payload(response.payload))

    def _tell_applied(self) -> None:
        if self.followed is not None and self.applied > self.followed:
            self.followed = None
            if not self.is_deaf:
                self.watches.applied(self.applied)
                self.flush()
