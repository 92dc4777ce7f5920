"""A replicated class for the tests of watches, stale answers and singletons."""

from __future__ import annotations

from quorate import Queue, Replicated, Table, command, query


class Bank(Replicated, name="bank"):
    """Accounts, and an outbox."""

    accounts: Table[int, int]
    outbox: Queue[str]

    @command
    def set(self, balances: dict[int, int]) -> None:
        self.accounts.update(balances)

    @command
    def post(self, *mails: str) -> None:
        for mail in mails:
            self.outbox.append(mail)

    @command
    def mark_sent(self) -> None:
        self.outbox.popleft()

    @query
    def balances(self, *accounts: int) -> list[int]:
        return [self.accounts.get(account, 0) for account in accounts]

    @query
    def total(self) -> int:
        return sum(self.accounts.values())

    @query
    def count(self) -> int:
        return len(self.accounts)

    @query
    def next_mail(self) -> str | None:
        return self.outbox.peek()
