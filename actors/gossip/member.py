"""The `MemberState` holds what gossip knows about one server, and determines that server's status.

Members tell each other about servers only through member states. A state has two parts. Each part can only increase, so
it does not matter in which order states arrive.

1. The liveness has an *incarnation number*, which is unrelated to the incarnations of an actor. A state with a higher
   incarnation replaces everything, including the name, address and tags. Within one incarnation, dead overrides
   suspect, and suspect overrides alive. Only the server itself raises its incarnation, at each start and to refute a
   suspicion (SWIM, 4.2).
2. The *intent* says whether the server last joined or left, and at which *Lamport time*. That is a counter which each
   server keeps above all times that it has heard. The later intent wins.
"""

from enum import IntEnum, StrEnum
from hashlib import blake2b

from msgspec import Struct
from msgspec.structs import replace

from transport.frozen_texts import ADDRESS_TAKEN, CONNECTION_REFUSED

ID_CHARS_MAX = 64
NAME_CHARS_MAX = 128
ADDRESS_CHARS_MAX = 255
TAG_CHARS_MAX = 512
EVIDENCE_CHARS_MAX = 200
ACCUSERS_MAX = 8
# The limit of incarnations and Lamport times. It is far below 64 bits, because other members count on from the value
# that a state claims.
COUNTER_MAX = 2**53
_DIGEST_BYTES = 8
DIGEST_MODULUS = 2 ** (8 * _DIGEST_BYTES)
AGE_S_MAX = 10 * 365 * 24 * 3600

# The kinds of evidence which show that a member's process is gone, as opposed to merely silent.
PROCESS_GONE = frozenset((CONNECTION_REFUSED, ADDRESS_TAKEN))


class MemberStatus(StrEnum):
    """How a member is shown."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    FAILED = "failed"
    LEAVING = "leaving"
    LEFT = "left"


class Liveness(IntEnum):
    """What is known of an incarnation. The numbers are on the wire: only append."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2


class Intent(IntEnum):
    """What a member has last announced, or an operator on its behalf. A leave that is called off is a JOIN again.

    The numbers are on the wire: only append.
    """

    JOIN = 0
    LEAVING = 1
    LEFT = 2
    PRUNED = 3
    """The member has left, and is no longer shown. Its state is kept, so that outdated news cannot bring it back."""


class Accusation(Struct, frozen=True, array_like=True):
    """One member's report that it suspects another. `by` is the accuser's id, and `evidence` says what it has seen."""

    by: str
    evidence: str

    @property
    def is_sound(self) -> bool:
        is_short = 0 < len(self.by) <= ID_CHARS_MAX and len(self.evidence) <= EVIDENCE_CHARS_MAX
        return is_short and self.by.isprintable() and self.evidence.isprintable()


class MemberState(Struct, frozen=True, array_like=True):
    """What is known of one server, in the form it travels in.

    It is encoded as an array without field names, because two members may exchange a thousand member states at once.
    """

    id: str
    name: str
    address: str
    tags: dict[str, str]
    incarnation: int
    lamport: int
    """The Lamport time of the intent."""
    liveness: Liveness = Liveness.ALIVE
    intent: Intent = Intent.JOIN
    accusers: tuple[Accusation, ...] = ()
    """Who accuses this incarnation: at most ACCUSERS_MAX."""
    age_s: int = 0
    """For how long the sender has known it dead or left. A duration, since no two clocks are ever compared."""

    @property
    def status(self) -> MemberStatus:
        """The status that results from the liveness and the intent.

        A member that is leaving and dead has left, and has not failed. So `force-leave` only has to say that a failed
        member is leaving. If the member is alive after all, it is then merely shown as leaving, and can object.
        """
        if self.intent >= Intent.LEFT:
            return MemberStatus.LEFT
        if self.intent is Intent.LEAVING:
            return MemberStatus.LEFT if self.liveness is Liveness.DEAD else MemberStatus.LEAVING
        return (MemberStatus.ALIVE, MemberStatus.SUSPECT, MemberStatus.FAILED)[self.liveness]

    @property
    def is_live(self) -> bool:
        """Whether the member is alive, suspect or leaving, as opposed to failed or left."""
        return self.intent < Intent.LEFT and self.liveness is not Liveness.DEAD

    @property
    def digest(self) -> int:
        """A hash for comparing live members. It leaves suspicions out, because they come and go."""
        text = f"{self.id} {self.incarnation} {self.intent} {self.lamport}"
        return int.from_bytes(blake2b(text.encode(), digest_size=_DIGEST_BYTES).digest(), "big")

    @property
    def whole_digest(self) -> int:
        """A hash that also covers the liveness and the accusers, for deciding whether to exchange all member states."""
        accusers = sorted(accusation.by for accusation in self.accusers)
        text = f"{self.id} {self.incarnation} {self.intent} {self.lamport} {self.liveness} {accusers}"
        return int.from_bytes(blake2b(text.encode(), digest_size=_DIGEST_BYTES).digest(), "big")

    @property
    def weight(self) -> int:
        """About how many bytes this is on the wire."""
        tags = sum(len(key) + len(value) + 4 for key, value in self.tags.items())
        accusers = sum(len(accusation.by) + len(accusation.evidence) + 4 for accusation in self.accusers)
        return len(self.id) + len(self.name) + len(self.address) + tags + accusers + 32


class GossipMember(Struct, frozen=True):
    """A member as the other actors of this server see it."""

    id: str
    name: str
    address: str
    status: str
    tags: dict[str, str]
    incarnation: int
    lamport: int
    status_age_s: float = 0.0
    """For how long it has been failed, left or suspect here; 0 for an alive member."""


def state_error(state: MemberState) -> str:
    """Which limit a state breaks, or "".  Such a state is dropped, since no correct member sends one."""
    if not (0 < len(state.id) <= ID_CHARS_MAX and 0 < len(state.name) <= NAME_CHARS_MAX):
        return "the id or the name has an invalid length"
    if not 0 < len(state.address) <= ADDRESS_CHARS_MAX:
        return "the address has an invalid length"
    if sum(len(key) + len(value) for key, value in state.tags.items()) > TAG_CHARS_MAX:
        return f"the tags have more than {TAG_CHARS_MAX} characters"
    texts = (state.id, state.name, state.address, *state.tags, *state.tags.values())
    if not all(map(str.isprintable, texts)):
        # They are shown on terminals and written into logs, where a line break would begin a line of its own.
        return "the name, the address or a tag contains unprintable characters"
    if not (0 <= state.incarnation <= COUNTER_MAX and 0 <= state.lamport <= COUNTER_MAX):
        return "a counter is out of range"
    if len(state.accusers) > ACCUSERS_MAX or not all(accusation.is_sound for accusation in state.accusers):
        return "the list of accusers is too long, or an accuser is too long or unprintable"
    return "" if 0 <= state.age_s <= AGE_S_MAX else "the age is out of range"


def merge(known: MemberState, state: MemberState) -> MemberState:
    """Merge two states about a member.  Returns `known` itself if the other adds nothing."""
    if state.incarnation > known.incarnation:
        # The intent is merged separately below, because it goes by the Lamport time and not by the incarnation.
        merged = replace(state, lamport=known.lamport, intent=known.intent, age_s=0)
    elif state.incarnation < known.incarnation:
        merged = known
    else:
        merged = _merge_liveness(known, state)
    if (state.lamport, state.intent) > (known.lamport, known.intent):
        merged = replace(merged, lamport=state.lamport, intent=state.intent)
    return merged


def _merge_liveness(known: MemberState, state: MemberState) -> MemberState:
    accusers = known.accusers
    # A dead member gets no further accusers, because each one would change the state and have it broadcast again.
    if state.liveness is not Liveness.ALIVE and known.liveness is not Liveness.DEAD:
        accusers = add_accusers(accusers, state.accusers)
    liveness = max(known.liveness, state.liveness)
    if (liveness, accusers) == (known.liveness, known.accusers):
        return known
    return replace(known, liveness=liveness, accusers=accusers)


def add_accusers(known: tuple[Accusation, ...], more: tuple[Accusation, ...]) -> tuple[Accusation, ...]:
    """Merge two lists of accusations.  An accuser's evidence of a dead process replaces its report of silence."""
    by = {accusation.by: accusation for accusation in known}
    for accusation in more:
        before = by.get(accusation.by)
        better = before is not None and accusation.evidence in PROCESS_GONE and before.evidence not in PROCESS_GONE
        if better or (before is None and len(by) < ACCUSERS_MAX):
            by[accusation.by] = accusation
    return known if tuple(by.values()) == known else tuple(by.values())


def first_seen(status: str, address: str) -> str:
    """The reason for the status of a member that was not known before. The actor recognizes it, and does not log it."""
    return f"{status} at {address}"
