"""Confirmation mails, sent from the outbox through SMTP_SERVER=host:port.  Without that variable they are printed."""

import asyncio
import os
import smtplib
from email.message import EmailMessage

from .desk import Booking, Desk


async def send_outbox(desk: Desk) -> None:
    """Send mails as they come.  A crash between sending and marking sends that batch again, and loses none."""
    async for bookings in desk.unsent.watch():
        if bookings:
            await asyncio.to_thread(_send, [_confirmation(booking) for booking in bookings])
            await desk.mark_sent.aio(bookings)


def _confirmation(booking: Booking) -> EmailMessage:
    mail = EmailMessage()
    mail["From"] = "desk@example.org"
    mail["To"] = booking.email
    mail["Subject"] = f"Seat {booking.seat} in show {booking.show} is yours"
    # A repeated mail has the same id, so that its receiver can drop it.
    mail["Message-ID"] = f"<{booking.id}@example.org>"
    mail.set_content(f"Your booking number is {booking.id}.")
    return mail


def _send(mails: list[EmailMessage]) -> None:
    server = os.environ.get("SMTP_SERVER")
    if not server:
        print(*mails, sep="\n", flush=True)
        return
    with smtplib.SMTP(server, timeout=10) as smtp:
        for mail in mails:
            try:
                smtp.send_message(mail)
            except smtplib.SMTPRecipientsRefused as error:
                if any(code < 500 for code, _ in error.recipients.values()):
                    raise
                # An address that is refused for good must not hold up the mails behind it.
                print(f"undeliverable: {error}", flush=True)
