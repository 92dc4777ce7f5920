"""The guests' mail server."""

import re
from collections import Counter
from contextlib import contextmanager

from aiosmtpd.controller import Controller

from tests.operating.hosts import NETWORK
from tests.support.waiting import DEADLINE_S


class Mailbox:
    """A handler for aiosmtpd."""

    def __init__(self):
        self.received = Counter()

    async def handle_DATA(self, server, session, envelope):  # noqa: N802 - aiosmtpd's name
        self.received[re.search(r"Message-ID: <(.+)@", envelope.content.decode())[1]] += 1
        return "250 OK"


@contextmanager
def mails_of(fleet):
    """Gives the number of mails by their booking's id.  This process must be in the fleet's network."""
    mailbox = Mailbox()
    smtp = Controller(mailbox, f"{NETWORK}.1", 2525, server_hostname="mail", ready_timeout=DEADLINE_S)
    smtp.start()
    fleet.variables["SMTP_SERVER"] = f"{smtp.hostname}:{smtp.port}"
    try:
        yield mailbox.received
    finally:
        smtp.stop()
