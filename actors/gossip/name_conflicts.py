"""Decides which server stays when two live servers have the same name or the same id."""

from __future__ import annotations

from heapq import nsmallest
from math import inf
from typing import TYPE_CHECKING

from msgspec import Struct, field

from actors.gossip.context import WARNING
from actors.gossip.member import Intent, MemberStatus
from actors.gossip.messages import EndProcess, NameAnswer, NameAsk, SameId

if TYPE_CHECKING:
    from actors.gossip.context import GossipState, Source
    from actors.gossip.member import MemberRecord

ASKED_MAX = 64
CHECKS_MAX = 64
ROUNDS_PER_TIMEOUT = 4
"""How often a member that has not answered is asked again."""


class Check(Struct):
    """A member whose name another server wants was asked whether it lives."""

    sequence: int
    asked: float
    answered: float = -inf


class NameConflict(Struct):
    """This server and another have one name. rival: the other's id."""

    rival: str
    next_at: float
    """When the others are asked (again), or what they have said is counted."""
    rounds: int = 0
    """How often they were asked."""
    sequence: int = 0
    answers: dict[str, str | None] = field(default_factory=dict)
    """The id that each member that was asked knows under the name; None as long as it has not said."""
    counted: tuple[object, ...] = ()
    """The count before: the members asked, and how many named which server."""


class NameConflicts:
    """A name belongs to one live server: what happens when two have the same one.

    A server that asks to be let in under a taken name is turned away (join.py), once the holder of the name has shown
    that it lives: it is asked, since it may have died without a word a moment ago, and be replaced already.

    Two can still come to have one name: both were let in at once through different members, the cluster was split when
    the second came, or an old process goes on that others had given up and whose name has been given to another since.
    Then each of the two asks the others which server they know under that name, and the one that fewer name yields
    (Serf's name resolution); where as many name either, the one with the higher id. Nothing is decided before two
    counts in a row had the same judges and the same outcome: the views of a partition that has just healed take a
    moment to become one. The one that yields keeps its id, its data and its vote, and comes back under another name.
    """

    def __init__(self, shared: GossipState) -> None:
        self._shared = shared
        self._config = shared.config
        self._members = shared.members
        self._conflict: NameConflict | None = None
        self._checks: dict[str, Check] = {}

    # --- letting others in ---

    def confirms_life(self, now: float, member: MemberRecord) -> bool:
        """Whether a member has shown of late that it lives. If not, it is asked, and will have by the next attempt."""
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

    def on_change(self, now: float, record: MemberRecord) -> None:
        if self._is_rival(record):
            if self._conflict is None:
                self._conflict = NameConflict(record.id, now + self._config.join_timeout_s)
            return
        other = self._members.namesake(record)
        if other is not None and record.is_live:
            self._shared.note_once(
                WARNING,
                f"two live servers are named {record.name}: {_place(other)} and {_place(record)}; one of them will "
                "have to stop",
            )

    def on_ask(self, now: float, source: Source, ask: NameAsk) -> None:
        holder = self._members.holder_of_name(ask.name)
        self._shared.send(source.address, NameAnswer(ask.sequence, holder.id if holder is not None else ""))

    def on_answer(self, now: float, source: Source, answer: NameAnswer) -> None:
        """A member says which server it knows under a name. The holder of the name shows by it that it lives."""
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

    def _is_rival(self, record: MemberRecord | None) -> bool:
        own = self._members.own
        if record is None or record.status is not MemberStatus.ALIVE or own.intent is not Intent.JOIN:
            return False
        return record.name == own.name and record.id != own.id and record.address != own.address

    def _rival(self, conflict: NameConflict) -> MemberRecord | None:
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
            WARNING, f"{_place(rival)} is also named {own.name}; asking the other members which server owns the name"
        )
        judges = [record.id for record in self._members.others() if record.is_live and record.id != rival.id]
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
        loses = theirs > mine + silent or (is_tie and self._members.own_id > rival.id)
        count = (
            f"{mine} of {len(answers)} members know this server by that name, and {theirs} know the other server by it"
        )
        name = self._members.own.name
        if not loses:
            self._shared.note_once(
                WARNING, f"this server keeps the name {name}, and {_place(rival)} should stop: {count}"
            )
            # A rival that should have yielded and still lives is told the same again later.
            self._conflict = NameConflict(rival.id, now + self._config.join_retry_max_s)
            return
        self._conflict = None
        self._shared.out.append(
            EndProcess(
                f"this server is stopping, because the name {name} belongs to {_place(rival)}: {count}. Restart it "
                "with a different --name; it will keep its id and its data"
            )
        )


def _place(record: MemberRecord) -> str:
    return f"{record.id} at {record.address}"


class IdConflicts:
    """An id belongs to one live server: what happens when a second process runs on a copy of its data directory.

    Each of the two would object to what the other says of them both, for ever, and the address of the member would go
    back and forth; and with one vote in two places and two disks behind it, no majority would be one. So as soon as one
    of them has proof of the other, they tell each other how long they have been running. The younger one ends, and the
    older one stays: that is the server which the others know, and the copy is the mistake. No clocks are compared, only
    durations.

    The proof is a record about this server from another address, of an incarnation that this run has not come to: it
    was made by a server that has had this id since this run began. From an earlier run at another address there is
    none, for a server that has moved begins above all that it ever said. A proof may also be old, or made by a
    directory that was put back from a backup; then nobody is at that address, or it is the younger one, and nothing
    happens here.
    """

    def __init__(self, shared: GossipState) -> None:
        self._shared = shared
        self._members = shared.members
        self._began = 0.0

    def begin(self, now: float) -> None:
        self._began = now

    def _ran_s(self, now: float) -> float:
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
