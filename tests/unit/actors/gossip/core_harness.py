"""One gossip core fed by hand: what it is told, what it says, and what it believes, step by step."""

from __future__ import annotations

import random

from hypothesis import strategies as st

from actors.gossip.config import LAN, GossipConfig
from actors.gossip.context import InitialState, Source, Wanted
from actors.gossip.core import Swim
from actors.gossip.member import Accusation, Intent, Liveness, MemberState
from actors.gossip.messages import Ack, Effect, Gossip, Join, MemberChanged, Note, Ping, Send
from actors.gossip.state import RESERVE

ME = "id-me"
DEAD = Liveness.DEAD
SUSPECT = Liveness.SUSPECT
LEAVING = Intent.LEAVING
LEFT = Intent.LEFT

INTEGERS = st.one_of(st.integers(-2, 60), st.integers(-(2**63), 2**64 - 1))
TEXTS = st.one_of(st.sampled_from(["id-me", "id-a", "id-b", "a", "me:1", "a:1", "c0", "c1", ""]), st.text(max_size=300))
RECORDS = st.builds(
    MemberState,
    id=TEXTS,
    name=TEXTS,
    address=TEXTS,
    tags=st.dictionaries(st.text(max_size=9), st.text(max_size=300), max_size=3),
    incarnation=INTEGERS,
    lamport=INTEGERS,
    liveness=st.sampled_from(Liveness),
    intent=st.sampled_from(Intent),
    accusers=st.lists(st.builds(Accusation, by=TEXTS, evidence=TEXTS), max_size=12).map(tuple),
    age_s=INTEGERS,
)
MANY = st.lists(RECORDS, max_size=4)


def record(
    name: str,
    incarnation: int = 1,
    *,
    liveness: Liveness = Liveness.ALIVE,
    accusers: tuple[str, ...] = (),
    evidence: str = "no answer to a probe",
    lamport: int = 1,
    intent: Intent = Intent.JOIN,
    address: str = "",
    tags: dict[str, str] | None = None,
    age_s: int = 0,
) -> MemberState:
    """A record about the member of that name; its id is derived from the name."""
    return MemberState(
        id=f"id-{name}",
        name=name,
        address=address or f"{name}:1",
        tags=tags or {},
        incarnation=incarnation,
        lamport=lamport,
        liveness=liveness,
        intent=intent,
        accusers=tuple(Accusation(f"id-{by}", evidence) for by in accusers),
        age_s=age_s,
    )


class Lone:
    """The core of `me`, a member of cluster c0 unless told otherwise."""

    def __init__(
        self,
        *members: str,
        config: GossipConfig = LAN,
        cluster_id: str = "c0",
        seed: int = 1,
        name: str = "me",
        tags: dict[str, str] | None = None,
        peers: tuple[str, ...] = (),
    ) -> None:
        self.now = 1000.0
        self.effects: list[Effect] = []
        self.silent: set[str] = set()
        """Names of members that do not answer probes; all others do, at once."""
        own = record(name, incarnation=10, lamport=0, tags=tags)
        beginning = InitialState(own, cluster_id, clock=0, reserved=10 + RESERVE, wanted=Wanted(peers))
        self.core = Swim(beginning, config=config, rng=random.Random(seed))
        self.do(self.core.start(self.now))
        for name in members:
            self.hear(record(name), teller=name)
        self.effects.clear()

    def do(self, effects: list[Effect]) -> list[Effect]:
        """Keep what the core wants done."""
        self.effects += effects
        return effects

    def get(self, message: object, sender: str = "peer") -> list[Effect]:
        """A message arrives."""
        return self.do(self.core.handle(self.now, Source(f"id-{sender}", f"{sender}:1"), message))

    def ask_to_join(self, name: str = "peer") -> int:
        """Send a Join; returns the nonce that its answer has."""
        ((_, join),) = sent(self.do(self.core.join(self.now, [f"{name}:1"])), Join)
        return join.nonce

    def hear(self, *records: MemberState, teller: str = "peer") -> list[Effect]:
        """Gossip arrives."""
        return self.get(Gossip(list(records)), teller)

    def evidence(self, address: str, reason: str = "connection refused") -> list[Effect]:
        """The links have seen something."""
        return self.do(self.core.evidence(self.now, address, reason))

    def wait(self, seconds: float) -> list[Effect]:
        """Let time pass, with a tick at each deadline."""
        end = self.now + seconds
        effects: list[Effect] = []
        while (due := self.core.next_deadline()) <= end:
            self.now = max(self.now, due)
            ticked = self.do(self.core.tick(self.now))
            effects += ticked
            for address, ping in sent(ticked, Ping):
                name = address.partition(":")[0]
                if name not in self.silent:
                    effects += self.get(Ack(ping.sequence, ping.target, []), name)
        self.now = end
        return effects

    def status(self, name: str) -> str:
        """What is believed of a member; "" for nothing."""
        return next((str(member.status) for member in self.core.report.named(self.now, name)), "")

    def incarnation(self, name: str) -> int:
        """The incarnation believed in."""
        return self.core.report.named(self.now, name)[0].incarnation

    def why(self, name: str) -> str:
        """The trail of a member, one step a line."""
        (trail,) = self.core.report.why(self.now, name).values()
        return "\n".join(f"{step.event} by {step.by}: {step.detail}" for step in trail)


def sent[M](effects: list[Effect], kind: type[M]) -> list[tuple[str, M]]:
    """(address, message) of the messages of one class."""
    return [
        (effect.address, effect.message)
        for effect in effects
        if isinstance(effect, Send) and isinstance(effect.message, kind)
    ]


def told(effects: list[Effect], name: str) -> list[MemberState]:
    """The records about a member in the gossip sent."""
    return [said for _, gossip in sent(effects, Gossip) for said in gossip.states if said.name == name]


def changes(effects: list[Effect]) -> list[tuple[str, str, str]]:
    """(name, old status, new status) of the changes reported."""
    return [(e.member.name, e.old_status, e.member.status) for e in effects if isinstance(e, MemberChanged)]


def notes(effects: list[Effect]) -> str:
    """The log."""
    return "\n".join(effect.text for effect in effects if isinstance(effect, Note))
