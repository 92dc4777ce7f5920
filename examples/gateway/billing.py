"""The monthly invoices. Every worker runs the schedule and the consumer, and one of them gets each month's job."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial

from quorate import Client, consume, list_instances, schedule

from .accounts import Account, start_of_month
from .directory import Directory


@asynccontextmanager
async def invoicing(client: Client) -> AsyncIterator[None]:
    """Invoice all customers whenever a month has ended."""
    month_ends = Directory.on(client).month_ends
    async with (
        schedule(month_ends, start_of_month, name="invoices", cron="@monthly"),
        consume(month_ends, partial(invoice_all, client)),
    ):
        yield


async def invoice_all(client: Client, until: datetime) -> None:
    """Invoice every open month before `until`, because after an outage one job stands for all that were missed.

    Each month is a command of its own, so a job that is repeated goes on where it has stopped.
    """
    for customer in await list_instances.aio(Account, client):
        account = Account.on(client, customer)
        while await account.invoice_next_month.aio(until):
            pass
