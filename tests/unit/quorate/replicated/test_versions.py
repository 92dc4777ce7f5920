"""The classes of docs/versions.md on a real server: two versions, several instances, several clients."""

import asyncio
import re
from dataclasses import dataclass, field
from types import SimpleNamespace
from uuid import UUID, uuid4

import pytest

from quorate import Client, Replicated, SyncClient, Table, command, query
from quorate.testing import Servers
from tests.unit.project.sources import ROOT


@pytest.fixture(scope="module")
def address():
    """One server."""
    with Servers() as servers:
        yield servers.addresses[0]


@pytest.fixture
def page() -> SimpleNamespace:
    """What the page defines."""
    names = {"__name__": __name__}
    text = "".join((ROOT / "docs" / name).read_text() for name in ("replicated.md", "versions.md"))
    for program in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
        if 'name="desk"' in program:
            exec(program, names)
    return SimpleNamespace(**names)


async def test_the_migration_issues_tickets_for_old_bookings(address, page) -> None:
    """It takes more than one page, and leaves other instances alone."""
    seats = [f"{n:03}" for n in range(520)]
    async with Client(address, timeout_s=60) as client:
        old = page.Desk.on(client, "a/b")
        await asyncio.gather(*(old.book.aio(seat, "ann") for seat in seats))
        with pytest.raises(TypeError, match="aio"):
            old.count()

    def upgrade() -> None:
        with SyncClient(address, timeout_s=60) as client:
            new = page.TicketDesk.on(client, "a/b")
            new.book("Z", "ann")
            page.migrate(new)
            tickets = new.all_tickets()
            page.migrate(new)
            assert [*tickets] == [*seats, "Z"]
            assert new.all_tickets() == tickets
            assert page.Desk.on(client, "a").count() == 0
            assert client.kv.get("replicated/desk/a%2Fb/seats/Z").value == b'{"who":"ann"}'

    await asyncio.to_thread(upgrade)


def test_no_answer_or_exception_rests_on_a_deleted_row(address, page) -> None:
    """The client has seen the rows before another one deletes them."""
    with SyncClient(address, timeout_s=60) as client, SyncClient(address, timeout_s=60) as other:
        desk = page.TicketDesk.on(client)
        for seat in "ABC":
            desk.book(seat, "ann")
        assert [*desk.all_tickets()] == ["A", "B", "C"]
        other.kv.delete("replicated/desk/default/tickets/B")
        assert [*desk.all_tickets()] == ["A", "C"]
        with pytest.raises(ValueError, match="taken"):
            desk.book("B", "bob")
        other.kv.delete("replicated/desk/default/seats/B")
        assert desk.book("B", "bob").who == "bob"


@dataclass
class Login:
    """A record whose new field has no constant default."""

    who: str
    token: UUID = field(default_factory=uuid4)


class Site(Replicated, name="site"):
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
        site, key = Site.on(client), "replicated/site/default/logins/a"
        client.kv.put(key, f'{{"who":"ann"{more}}}')

        token = site.hand_out("a")

        assert site.token("a") == site.hand_out("a") == token
        assert client.kv.get(key).value.decode() == f'{{"who":"ann","token":"{token}"{more}}}'
