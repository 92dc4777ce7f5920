"""What all customers share: the API keys, which lead to their accounts, and the queue of the months to invoice."""

from datetime import datetime
from hashlib import sha256

from quorate import Queue, Replicated, Table, command, query

from .accounts import Account, Event, Outcome


def id_of(api_key: str) -> str:
    """What is stored in place of an API key, so that a backup or an export reveals none."""
    return sha256(api_key.encode()).hexdigest()[:32]


class Directory(Replicated, name="directory"):
    """Requests only read this instance, so they do not conflict here."""

    customers: Table[str, str]
    """The customer of each API key, by the key's id."""
    month_ends: Queue[datetime]

    @command
    def add_key(self, key_id: str, customer: str) -> None:
        """Let a key charge a customer."""
        self.customers[key_id] = customer

    @command
    def revoke_key(self, key_id: str) -> None:
        """Once this has returned, no replica accepts the key."""
        self.customers.pop(key_id, None)

    @query
    def customer_of(self, key_id: str) -> str | None:
        """Whose key this is."""
        return self.customers.get(key_id)

    @command
    def charge(self, key_id: str, request_id: str, event: Event) -> Outcome:
        """Check the key and charge its customer, in one transaction."""
        customer = self.customers.get(key_id)
        if customer is None:
            return Outcome.UNKNOWN_KEY
        return Account.on(self, customer).charge(key_id, request_id, event)
