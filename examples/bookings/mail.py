"""Confirmation mails, sent from the outbox through SMTP_SERVER=host:port.  Without that variable they are printed."""

import asyncio
import os
import smtplib
from email.message import EmailMessage

from .desk import Booking, Desk


async def send_mail(desk: Desk, booking: Booking) -> None:
    """Send one mail.  After an error or a crash, the booking comes here again."""
    await asyncio.to_thread(_send, _confirmation(booking))
    await desk.mark_sent.aio(booking.show, booking.seat)


def _confirmation(booking: Booking) -> EmailMessage:
    mail = EmailMessage()
    mail["From"] = "desk@example.org"
    mail["To"] = booking.email
    mail["Subject"] = f"Seat {booking.seat} in show {booking.show} is yours"
    # A repeated mail has the same id, so that its receiver can drop it.
    mail["Message-ID"] = f"<{booking.id}@example.org>"
    mail.set_content(f"Your booking number is {booking.id}.")
    return mail


def _send(mail: EmailMessage) -> None:
    server = os.environ.get("SMTP_SERVER")
    if not server:
        print(mail, flush=True)
        return
    with smtplib.SMTP(server, timeout=10) as smtp:
        smtp.send_message(mail)
