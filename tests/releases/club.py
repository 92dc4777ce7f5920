"""A replicated class with what level 4 brings. An earlier release fills it (make.py), and this one goes on with it."""

from dataclasses import dataclass

from quorate import Queue, Replicated, Table, command, query


@dataclass
class Member:
    """A record with two indexed attributes."""

    email: str
    team: str


class Club(Replicated, name="club"):
    """Has indexes, rows that expire, and items that are delayed or have failed."""

    members: Table[int, Member] = Table(unique=["email"], index=["team"])
    logins: Table[int, str] = Table(expiring=True)
    mails: Queue[str]

    @command
    def join(self, number: int, email: str, team: str, wait_s: float) -> None:
        """The login ends after `wait_s`, and the mail is due then."""
        self.members[number] = Member(email, team)
        self.logins.set(number, email, ttl_s=wait_s)
        self.mails.append(email, delay_s=wait_s)

    @query
    def team(self, name: str) -> list[int]:
        """Found by the index."""
        return [number for number, _ in self.members.by("team").find(name)]

    @query
    def content(self) -> dict[str, object]:
        """What changes with time, as JSON would have it."""
        failed = [[one.item, one.attempts] for one in self.mails.failed()]
        return {"logins": list(self.logins.values()), "due": list(self.mails), "failed": failed}
