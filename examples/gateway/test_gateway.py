"""Run with pytest before each release, and commit the files of the shapes."""

from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from quorate.testing import MemoryClient, check_shape

from .accounts import EVENT_TTL_S, Account, Event, Outcome, start_of_month
from .billing import invoice_all, invoicing
from .directory import Directory

NOON = datetime(2030, 1, 31, 12, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.fixture
def client() -> Iterator[MemoryClient]:
    """A store in which acme has two keys and 100 cents."""
    with MemoryClient() as client:
        for key_id in ("first", "second"):
            Directory.on(client).add_key(key_id, "acme")
        Account.on(client, "acme").top_up(100)
        yield client


def charge(client: MemoryClient, cents: int, at: datetime = NOON, route: str = "search", key: str = "first") -> Outcome:
    """Charge a new request."""
    return Directory.on(client).charge(key, uuid4().hex, Event(at, route, cents))


def test_a_budget_is_spent_to_the_last_cent(client: MemoryClient) -> None:
    """A refused request leaves no trace."""
    outcomes = [charge(client, cents) for cents in (60, 41, 40, 1)]
    assert outcomes == [Outcome.CHARGED, Outcome.NO_BUDGET] * 2
    assert Account.on(client, "acme").budget() == 0
    assert Account.on(client, "acme").usage(NOON) == [(NOON, "search", 100)]


def test_a_revoked_key_is_refused(client: MemoryClient) -> None:
    """The customer's other key still works."""
    Directory.on(client).revoke_key("first")
    assert (charge(client, 1), charge(client, 1, key="second")) == (Outcome.UNKNOWN_KEY, Outcome.CHARGED)


def test_each_key_has_its_own_minute(client: MemoryClient) -> None:
    """The minute begins with the key's first request."""
    Account.on(client, "acme").set_limit(2)
    assert charge(client, 1) == Outcome.CHARGED
    client.advance(59)
    assert [charge(client, 1), charge(client, 1)] == [Outcome.CHARGED, Outcome.TOO_MANY]
    assert charge(client, 1, key="second") == Outcome.CHARGED
    client.advance(1)
    assert [charge(client, 1) for _ in range(3)] == [Outcome.CHARGED, Outcome.CHARGED, Outcome.TOO_MANY]
    assert Account.on(client, "acme").budget() == 95


def test_a_repeated_request_is_charged_once(client: MemoryClient) -> None:
    """It gets the same answer although it has used up the budget, until its event expires."""
    account, event = Account.on(client, "acme"), Event(NOON, "search", 100)
    assert [account.charge("first", "1", event) for _ in range(2)] == [Outcome.CHARGED] * 2
    assert (account.budget(), account.event("1")) == (0, event)
    client.advance(EVENT_TTL_S)
    assert account.event("1") is None


async def test_one_job_invoices_every_open_month(client: MemoryClient) -> None:
    """It leaves the present month open, and a repeated job changes nothing."""
    account, may = Account.on(client, "acme"), datetime(2030, 5, 1, tzinfo=UTC)
    for cents, at, route in [(1, NOON - DAY, "search"), (2, NOON, "search"), (4, NOON, "translate")]:
        charge(client, cents, at, route)
    charge(client, 8, may - timedelta(seconds=1))
    charge(client, 16, may)
    expected = {date(2030, 1, 1): {"search": 3, "translate": 4}, date(2030, 4, 1): {"search": 8}}
    async with client.async_client() as async_client:
        for _ in range(2):
            await invoice_all(async_client, may)
            assert account.all_invoices() == expected


def test_a_late_request_goes_into_the_next_invoice(client: MemoryClient) -> None:
    """Its host's clock is still in the month that has been invoiced."""
    account = Account.on(client, "acme")
    charge(client, 1)
    assert account.invoice_next_month(datetime(2030, 2, 1, tzinfo=UTC))
    charge(client, 2)
    assert account.invoice_next_month(datetime(2030, 3, 1, tzinfo=UTC))
    assert account.all_invoices() == {date(2030, 1, 1): {"search": 1}, date(2030, 2, 1): {"search": 2}}


async def test_the_schedule_catches_up_after_an_outage(client: MemoryClient) -> None:
    """No worker runs while two months end."""
    first = start_of_month(datetime.now(UTC) + DAY)
    second = start_of_month(first + 31 * DAY)
    async with client.async_client() as async_client:
        async with invoicing(async_client):
            await client.drain_aio()
        charge(client, 1, first)
        charge(client, 2, second)
        client.advance((64 * DAY).total_seconds())
        async with invoicing(async_client):
            await client.drain_aio()
    assert Account.on(client, "acme").all_invoices() == {first.date(): {"search": 1}, second.date(): {"search": 2}}


def test_stored_rows_stay_readable() -> None:
    """No change of the classes hides them, or breaks a rollback."""
    check_shape(Account, Path(__file__).with_name("accounts.shape.json"))
    check_shape(Directory, Path(__file__).with_name("directory.shape.json"))
