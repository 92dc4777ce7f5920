"""The classes of docs/applications/change-a-class.md on a real server, with several versions and clients."""

import ast
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from quorate import Replicated, SyncClient, Table, command, query
from quorate.testing import Servers
from tests.support.pages import blocks
from tests.unit.quorate.replicated.releases import release


@pytest.fixture(scope="module")
def address():
    """One server."""
    with Servers() as servers:
        yield servers.addresses[0]


class TicketDesk(Replicated, name="desk"):
    """Two tables that one command writes."""

    seats: Table[str, str]
    tickets: Table[str, UUID]

    @command
    def book(self, seat: str, who: str) -> str:
        """Take a free seat."""
        if seat in self.seats:
            raise ValueError(f"{seat} is taken")
        self.seats[seat], self.tickets[seat] = who, uuid4()
        return who

    @query
    def all_tickets(self) -> dict[str, UUID]:
        """The tickets by seat."""
        return dict(self.tickets.items())


def page_releases():
    """The program after each block of the page, which replaces the definitions of the same names.  Each is checked."""
    parts = {}
    for block in blocks("docs/applications/change-a-class.md"):
        parts |= {getattr(node, "name", node): ast.unparse(node) for node in ast.parse(block.text).body}
        module = release({"Site(Replicated": "Site(Base"}, source="\n".join(parts.values()))
        module.test_shape()
        yield module


def test_the_releases_of_the_page_follow_each_other(address, tmp_path, monkeypatch) -> None:
    """The first release reads the rows in between."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CI", raising=False)
    first, renamed, full_name, split, _, team, ended = page_releases()
    with SyncClient(address, timeout_s=60) as client:
        old = first.Site.on(client, "a/b")
        old.do(lambda site: site.users.update({number: first.User("Ann Lee") for number in range(520)}))
        assert renamed.Site.on(client, "a/b").ask(lambda site: len(site.members)) == 520
        assert full_name.Site.on(client, "a/b").ask(lambda site: site.members[7].full_name) == "Ann Lee"
        split.migrate(split.Site.on(client, "a/b"))

        team.Site.on(client, "a/b").do(lambda site: setattr(site.members[4], "plan", team.Plan.TEAM))
        with pytest.raises(TypeError, match="newer release"):
            old.ask(lambda site: [*site.users.values()])
        team.prepare_rollback(team.Site.on(client, "a/b"))
        assert old.ask(lambda site: [*site.users.values()]) == [first.User("Ann Lee")] * 520

        ended.erase(ended.Site.on(client, "a/b"))
        rows = client.kv.list("replicated/site/a%2Fb/users/").items
        assert [row.value for row in rows] == [b'{"plan":"free","first":"Ann","last":"Lee"}'] * 520


def test_no_answer_or_exception_rests_on_a_deleted_row(address) -> None:
    """The client has seen the rows before another one deletes them."""
    with SyncClient(address, timeout_s=60) as client, SyncClient(address, timeout_s=60) as other:
        desk = TicketDesk.on(client)
        for seat in "ABC":
            desk.book(seat, "ann")
        assert [*desk.all_tickets()] == ["A", "B", "C"]
        other.kv.delete("replicated/desk/default/tickets/B")
        assert [*desk.all_tickets()] == ["A", "C"]
        with pytest.raises(ValueError, match="taken"):
            desk.book("B", "bob")
        other.kv.delete("replicated/desk/default/seats/B")
        assert desk.book("B", "bob") == "bob"


@dataclass
class Login:
    """A record whose new field has no constant default."""

    who: str
    token: UUID = field(default_factory=uuid4)


class Site(Replicated, name="logins"):
    """Reads rows from before that field."""

    logins: Table[str, Login]

    @command
    def hand_out(self, key: str) -> UUID:
        return self.logins[key].token

    @query
    def token(self, key: str) -> UUID:
        return self.logins[key].token


@pytest.mark.parametrize("more", ["", ',"newer":1'])
def test_a_random_default_that_a_command_has_read_is_stored(address, more) -> None:
    """Otherwise each call would see another one.  A field of still newer code stays."""
    with SyncClient(address, timeout_s=60) as client:
        site, key = Site.on(client), "replicated/logins/default/logins/a"
        client.kv.put(key, f'{{"who":"ann"{more}}}')

        token = site.hand_out("a")

        assert site.token("a") == site.hand_out("a") == token
        assert client.kv.get(key).value.decode() == f'{{"who":"ann","token":"{token}"{more}}}'
