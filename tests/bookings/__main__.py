"""`make bookings`: the example takes bookings while leaders are killed, hosts replaced and its code upgraded."""

import json
import shutil
import tempfile
import time
from contextlib import ExitStack
from operator import itemgetter
from pathlib import Path
from signal import SIGTERM, default_int_handler, signal

import click
from aiosmtpd.controller import Controller

from quorate import SyncClient
from tests.bookings.guests import Guests, Mailbox
from tests.bookings.service import SMTP_PORT, Service
from tests.support.waiting import DEADLINE_S, wait_until

MAIL_TIMEOUT_S = 600
ROW = "{:<28}{:>9}{:>11}{:>11}{:>10}{:>12}"


def play(service, guests, bookings):
    """Do each step during its share of the bookings."""
    steps = [
        ("kill the leading server", service.kill_leader),
        ("crash the leader's host", service.crash_leader),
        *[("replace a host", service.replace_oldest)] * 3,
        *[("restart one with version 2", service.upgrade_oldest)] * 3,
        ("migrate", service.migrate),
    ]
    click.echo(ROW.format("step", "seconds", "bookings", "meanwhile", "repeated", "slowest, s"))
    for index, (name, step) in enumerate(steps):
        numbers = range(bookings * index // len(steps), bookings * (index + 1) // len(steps))
        began, answered, repeated = time.monotonic(), len(guests.times_s), len(guests.repeated)
        meanwhile = guests.book_during(step, numbers)
        took, slowest = f"{time.monotonic() - began:.0f}", f"{max(guests.times_s[answered:]):.2f}"
        click.echo(ROW.format(name, took, len(numbers), meanwhile, len(guests.repeated) - repeated, slowest))


def stored_bookings(service):
    """The rows, read as plain keys so that the check does not rest on the code that it checks."""
    prefix = start = "replicated/bookings/default/seats/"
    with SyncClient(*service.addresses(7946), key=service.key, timeout_s=DEADLINE_S) as client:
        while start:
            page = client.kv.list(prefix, start=start)
            yield from (json.loads(found.value) for found in page.items)
            start = page.next


def check(service, guests, mailbox, bookings):
    """Compare what the guests were told with the store's keys and with the mail."""
    seats = {(booking["show"], booking["seat"]) for booking in guests.confirmed}
    assert len(seats) == len(guests.confirmed), "a seat was confirmed twice"
    assert len(seats) == bookings, "a free seat was refused"

    wait_until("the outbox is empty", lambda: service.totals().get("unsent") == 0, MAIL_TIMEOUT_S)
    rows = list(stored_bookings(service))
    facts = itemgetter("id", "show", "seat", "email")
    assert sorted(map(facts, rows)) == sorted(map(facts, guests.confirmed)), "a booking was lost or changed"
    assert mailbox.received.keys() == {row["id"] for row in rows}, "the mails do not match the bookings"
    assert all(row["mailed"] and row["price"] for row in rows), "a change of a row was lost"
    # If version 1 had dropped a price when it marked a row, the migration would have counted that price again.
    totals = wait_until("the totals", service.totals)
    assert totals == {"booked": bookings, "unsent": 0, "revenue": sum(row["price"] for row in rows)}, totals


@click.command()
@click.option("--bookings", type=click.IntRange(min=100), default=10_000, show_default=True)
def main(bookings):
    """Run the booking service on three hosts through kills, replacements and an upgrade.  It needs root."""
    signal(SIGTERM, default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="quorate-bookings-"))
    click.echo(f"The logs are in {folder}, and stay there after a failure.")
    with ExitStack() as stack:
        service, mailbox = Service(folder, stack), Mailbox()
        smtp = Controller(mailbox, service.own_address, SMTP_PORT, server_hostname="mail", ready_timeout=DEADLINE_S)
        smtp.start()
        stack.callback(smtp.stop)
        service.found()
        guests = Guests(service.addresses)
        play(service, guests, bookings)
        check(service, guests, mailbox, bookings)
        service.stop()
    click.echo(f"{bookings:,} bookings: none lost, no seat twice; {len(guests.refused):,} rivals were refused.")
    click.echo(f"Each booking got its mail; {mailbox.received.total() - bookings} mails came again.")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
