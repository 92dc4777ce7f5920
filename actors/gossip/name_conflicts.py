"""Decides which server stays when two live servers have the same name or the same id.

Both cases end with the effect `EndProcess` on the server that has to yield.
"""

from heapq import nsmallest
from math import inf
from typing import TYPE_CHECKING

from msgspec import Struct, field

from actors.gossip.context import WARNING
from actors.gossip.member import Intent, MemberStatus
from actors.gossip.messages import EndProcess, NameAnswer, NameAsk, SameId

if TYPE_CHECKING:
    from actors.gossip.context import GossipState, Source
    from actors.gossip.member import MemberState

ASKED_MAX = 64
"""How many members are asked who owns a name."""
CHECKS_MAX = 64
ROUNDS_PER_TIMEOUT = 4
"""How often a member that does not answer is asked within `join_timeout_s`, before the answers are counted."""


class Check(Struct):
    """A question to a member whose name a joining server wants, to find out whether the member is still alive."""

    sequence: int
    asked: float
    answered: float = -inf


class NameConflict(Struct):
    """One count of the judges' votes between this server and its rival, whose id is `rival` (see `NameConflicts`)."""

    rival: str
    next_at: float
    """When the judges are asked next, or after the last round when their answers are counted."""
    rounds: int = 0
    """How often the judges have been asked for this count."""
    sequence: int = 0
    answers: dict[str, str | None] = field(default_factory=dict)
    """By the id of each judge, the id of the server that it knows under the name. None until the judge has answered."""
    counted: tuple[object, ...] = ()
    """The previous count: the members that were asked, the votes for each rival, and how many were silent."""


class NameConflicts:
    """Makes sure that a name belongs to one live server.

    A server that wants to join under a taken name is refused (join.py). The holder of the name first has to show that
    it is alive (`confirms_life`), because it may have died a moment ago, and the new server may be its replacement.

    Two servers can still end up with one name. They may have joined at the same time through different members, or
    during a partition, or an old process may resume after its name was given away. Each of these rivals then asks the
    other members which server they know under that name, as Serf does. The rival with fewer votes stops, and in a tie
    the one with the higher id stops. It keeps its id, its data and its vote in Raft, so it can be restarted under
    another name.

    Nothing is decided until two counts in a row have had the same judges and the same outcome, because the members need
    a moment to agree after a partition has healed.
    """

    def __init__(self, shared: GossipState) -> None:
        self._shared = shared
        self._config = shared.config
        self._members = shared.members
        self._conflict: NameConflict | None = None
        self._checks: dict[str, Check] = {}
        """The latest check of each holder of a name, by its id."""

    # --- letting others in ---

    def confirms_life(self, now: float, member: MemberState) -> bool:
        """Whether a member has lately shown that it is alive. If not, ask it, to know when the joiner tries again."""
        check = self._checks.get(member.id)
        lives = check is not None and now - check.answered < self._config.join_retry_max_s
        if lives or member.id == self._members.own_id:
            return True
        if check is None or now - check.asked >= self._config.join_timeout_s:
            if len(self._checks) >= CHECKS_MAX:
                self._checks.clear()
            self._checks[member.id] = check = Check(self._shared.sequence(), now)
            self._shared.send(member.address, NameAsk(check.sequence, member.name))
        return False

    # --- two servers with one name ---

    def on_change(self, now: float, member: MemberState) -> None:
        """Begin a conflict if a changed member has this server's name, and warn of other namesakes."""
        if self._is_rival(member):
            if self._conflict is None:
                self._conflict = NameConflict(member.id, now + self._config.join_timeout_s)
            return
        other = self._members.namesake(member)
        if other is not None and member.is_live:
            self._shared.note_once(
                WARNING,
                f"two live servers are named {member.name}: {_label(other)} and {_label(member)}; one of them will "
                "have to stop",
            )

    def on_ask(self, now: float, source: Source, ask: NameAsk) -> None:
        holder = self._members.holder_of_name(ask.name)
        self._shared.send(source.address, NameAnswer(ask.sequence, holder.id if holder is not None else ""))

    def on_answer(self, now: float, source: Source, answer: NameAnswer) -> None:
        """Take an answer to `NameAsk`, which is either a sign of life for `confirms_life` or a judge's vote."""
        check = self._checks.get(source.id)
        if check is not None and check.sequence == answer.sequence:
            check.answered = now
        conflict = self._conflict
        if conflict is None or conflict.sequence != answer.sequence or source.id not in conflict.answers:
            return
        conflict.answers[source.id] = answer.holder
        if all(answer is not None for answer in conflict.answers.values()):
            self._count(now, conflict)

    # --- time ---

    def next_deadline(self) -> float:
        return self._conflict.next_at if self._conflict is not None else inf

    def tick(self, now: float) -> None:
        conflict = self._conflict
        if conflict is None or now < conflict.next_at:
            return
        if not conflict.rounds:
            self._begin(now, conflict)
        elif conflict.rounds < ROUNDS_PER_TIMEOUT:
            self._ask(now, conflict)
        else:
            self._count(now, conflict)

    # --- the count ---

    def _is_rival(self, member: MemberState | None) -> bool:
        own = self._members.own
        if member is None or member.status is not MemberStatus.ALIVE or own.intent is not Intent.JOIN:
            return False
        return member.name == own.name and member.id != own.id and member.address != own.address

    def _rival(self, conflict: NameConflict) -> MemberState | None:
        """The other server with this name.  None if there is none any more, which ends the conflict."""
        rival = self._members.get(conflict.rival)
        if self._is_rival(rival):
            return rival
        self._conflict = None
        return None

    def _begin(self, now: float, conflict: NameConflict) -> None:
        rival = self._rival(conflict)
        if rival is None:
            return
        own = self._members.own
        self._shared.note_once(
            WARNING,
            f"{_label(rival)} is also named {own.name}; asking the other members which server owns the name",
        )
        judges = [member.id for member in self._members.others() if member.is_live and member.id != rival.id]
        conflict.sequence = self._shared.sequence()
        # The lowest ids are chosen, so that both rivals ask the same members.
        conflict.answers = dict.fromkeys(nsmallest(ASKED_MAX, judges))
        self._ask(now, conflict)
        if not judges:
            self._count(now, conflict)

    def _ask(self, now: float, conflict: NameConflict) -> None:
        conflict.rounds += 1
        conflict.next_at = now + self._config.join_timeout_s / ROUNDS_PER_TIMEOUT
        for member_id, answer in conflict.answers.items():
            member = self._members.get(member_id)
            if answer is None and member is not None:
                self._shared.send(member.address, NameAsk(conflict.sequence, self._members.own.name))

    def _count(self, now: float, conflict: NameConflict) -> None:
        """Count the judges' answers, and stop this server if it has lost."""
        rival = self._rival(conflict)
        if rival is None:
            return
        answers = list(conflict.answers.values())
        mine, theirs, silent = answers.count(self._members.own_id), answers.count(rival.id), answers.count(None)
        counted = (frozenset(conflict.answers), mine, theirs, silent)
        if counted != conflict.counted:  # Only two equal counts in a row decide, so count again later.
            self._conflict = NameConflict(rival.id, now + self._config.join_timeout_s, counted=counted)
            return
        is_tie = mine == theirs and not silent
        # This server yields only if it would lose even with the votes of all silent judges.
        loses = theirs > mine + silent or (is_tie and self._members.own_id > rival.id)
        count = (
            f"{mine} of {len(answers)} members know this server by that name, and {theirs} know the other server by it"
        )
        name = self._members.own.name
        if not loses:
            self._shared.note_once(
                WARNING, f"this server keeps the name {name}, and {_label(rival)} should stop: {count}"
            )
            # The conflict stays open, so the votes are counted again later if the rival is still alive then.
            self._conflict = NameConflict(rival.id, now + self._config.join_retry_max_s)
            return
        self._conflict = None
        self._shared.out.append(
            EndProcess(
                f"this server is stopping, because the name {name} belongs to {_label(rival)}: {count}. Restart it "
                "with a different --name; it will keep its id and its data"
            )
        )


def _label(member: MemberState) -> str:
    return f"{member.id} at {member.address}"


class IdConflicts:
    """Makes sure that an id belongs to one live server, if a second process runs on a copy of its data directory.

    Otherwise the two would refute each other's states forever, and the member's address would flip back and forth.
    Raft would be unsafe too, because one vote would have two disks behind it. So as soon as one of them has proof of
    the other, they tell each other how long they have been running. The younger process ends, because the older one is
    the server that the others know. Only durations are compared, so the clocks need not agree.

    The proof is a `Join` with this server's id, or a state about this server with another address and a higher
    incarnation than its own. An earlier run at another address cannot have made such a state, because each run begins
    above all incarnations of earlier runs. If the proof is outdated, or comes from a directory that was put back from a
    backup, then either nobody answers at that address or the server there is younger, so this server continues.
    """

    def __init__(self, shared: GossipState) -> None:
        self._shared = shared
        self._members = shared.members
        self._began = 0.0

    def begin(self, now: float) -> None:
        self._began = now

    def _ran_s(self, now: float) -> float:
        """How long this process has been running, including the pauses that the core's clock leaves out."""
        return now + self._shared.stood_still_s - self._began

    def challenge(self, now: float, address: str) -> None:
        """Challenge the server at this address, which has or had this server's id, to decide which one exits."""
        self._note(now, address)
        self._shared.send(address, SameId(self._ran_s(now)))

    def on_same_id(self, now: float, source: Source, other: SameId) -> None:
        """A live process says that it has this server's id, and for how long it has been running."""
        own = self._members.own
        if source.id != own.id or source.address == own.address:
            return
        ran_s = self._ran_s(now)
        if not other.is_answer:
            self._shared.send(source.address, SameId(ran_s, is_answer=True))
        if other.ran_s <= ran_s:
            self._note(now, source.address)
            return
        self._shared.out.append(
            EndProcess(
                f"the server {own.id} has already been running at {source.address} for {other.ran_s:.0f} s, and the "
                f"data directory of {own.name} at {own.address} is a copy of that server's directory. Start the copy "
                "with an empty --data-dir"
            )
        )

    def _note(self, now: float, address: str) -> None:
        own = self._members.own
        reason = (
            f"{address} has the same id {own.id} as {own.name} at {own.address}, so one data directory is a copy of "
            "the other. The server that was started later will stop. Start the copy with an empty --data-dir"
        )
        self._shared.note_once(WARNING, reason)
        self._shared.turned_away.add(now, address, own.name, reason)
