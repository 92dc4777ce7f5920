"""The checked program: transfers, bookings and a queue, written once for a replicated class and for plain Python.

Each command appends its id to a journal. An append reads nothing, so it causes no conflict that could hide a violation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Final, TypeAlias

from quorate import Counter, Queue, Replicated, Table, command, query

CHOICES: Final = 4
"""Both arguments of an operation are below this, so that calls often meet."""
BALANCE: Final = 10

report_torn: Final[ContextVar[Callable[[str], None]]] = ContextVar("report_torn")
"""Takes what a run has seen of an impossible state. An exception would be dropped when the run is retried."""


class DeclinedError(Exception):
    """An operation refuses, and must write nothing."""


class Venue(Replicated, name="venue"):
    """The state in the store."""

    accounts: Table[str, int]
    off_duty: Table[str, int]
    seats: Table[str, int]
    benches: Table[str, int]
    guests: Table[str, int]
    sold: Counter
    jobs: Queue[int]
    journal: Queue[str]

    @command
    def change(self, call_id: str, name: str, one: int, other: int) -> str:
        """Run an operation as a command."""
        self.journal.append(call_id)
        return repr(OPERATIONS[name](self, one, other))

    @query
    def look(self, name: str, one: int, other: int) -> str:
        """Run an operation as a query."""
        return repr(OPERATIONS[name](self, one, other))

    @query
    def ending(self) -> tuple[list[str], str]:
        """The journal, and everything else."""
        return list(self.journal), contents(self)


class _PlainTable(dict[str, int]):
    def range(self, *, prefix: str = "", reverse: bool = False) -> Iterator[tuple[str, int]]:
        return (row for row in sorted(self.items(), reverse=reverse) if row[0].startswith(prefix))


class _PlainCounter:
    value = 0

    def add(self, amount: int) -> None:
        self.value += amount


class Model:
    """The same state without Quorate."""

    def __init__(self) -> None:
        self.accounts, self.off_duty, self.seats, self.benches, self.guests = (_PlainTable() for _ in range(5))
        self.sold = _PlainCounter()
        self.jobs = deque[int]()


State: TypeAlias = Venue | Model


def contents(state: State) -> str:
    """Everything except the journal."""
    tables = state.accounts, state.off_duty, state.seats, state.benches, state.guests
    return repr(([list(table.range()) for table in tables], state.sold.value, list(state.jobs)))


def transfer(state: State, source: int, target: int) -> object:
    """Move money. A lost update would change its sum."""
    balance = state.accounts.get(str(source), BALANCE)
    if not balance:
        raise DeclinedError
    state.accounts[str(source)] = balance - 1
    state.accounts[str(target)] = state.accounts.get(str(target), BALANCE) + 1
    return balance, state.accounts[str(target)]


def switch_duty(state: State, doctor: int, _: int) -> object:
    """Leave or return. Write skew would let both doctors of a pair leave."""
    if state.off_duty.get(str(doctor ^ 1)):
        raise DeclinedError
    state.off_duty[str(doctor)] = 1 - state.off_duty.get(str(doctor), 0)
    return state.off_duty[str(doctor)]


def book(state: State, seat: int, who: int) -> None:
    """Take a seat whose key is absent."""
    if str(seat) in state.seats:
        raise DeclinedError
    state.seats[str(seat)] = who
    state.sold.add(1)


def cancel(state: State, seat: int, _: int) -> object:
    """Free a seat."""
    if str(seat) not in state.seats:
        raise DeclinedError
    state.sold.add(-1)
    return state.seats.pop(str(seat))


def sit(state: State, bench: int, who: int) -> object:
    """Sit down, or send one away from a full bench. A phantom would make three sit there."""
    seated = list(state.benches.range(prefix=str(bench % 2), reverse=bench > 1))
    if len(seated) < 2:
        state.benches[f"{bench % 2}/{who}"] = bench
    else:
        del state.benches[seated[0][0]]
    return seated


def admit(state: State, guest: int, ticket: int) -> object:
    """Let a guest in or out, depending on `len`."""
    if len(state.guests) < 2:
        state.guests[str(guest)] = ticket
    else:
        state.guests.pop(str(guest), None)
    return len(state.guests)


def invite(state: State, guest: int, ticket: int) -> None:
    """Write a row without reading it."""
    state.guests[str(guest)] = ticket


def push(state: State, one: int, other: int) -> None:
    """Add a job."""
    state.jobs.append(one * CHOICES + other)


def pop(state: State, *_: int) -> object:
    """Take the oldest job."""
    if not state.jobs:
        raise DeclinedError
    return state.jobs.popleft()


def balance(state: State, account: int, _: int) -> object:
    """Read one row, which is often cached."""
    return state.accounts.get(str(account))


def audit_money(state: State, first: int, _: int) -> object:
    """Read the accounts one by one."""
    balances = [state.accounts.get(str((first + step) % CHOICES), BALANCE) for step in range(CHOICES)]
    if sum(balances) != CHOICES * BALANCE:
        report_torn.get()(f"the balances {balances}")
    return balances


def audit_seats(state: State, *_: int) -> object:
    """Read a counter, a `len` and a range that must agree."""
    sold, count, seats = state.sold.value, len(state.seats), list(state.seats.range())
    if not sold == count == len(seats):
        report_torn.get()(f"{sold} sold, a len of {count}, and the seats {seats}")
    return seats


READERS: Final[list[Callable[..., object]]] = [balance, audit_money, audit_seats]
WRITERS: Final[list[Callable[..., object]]] = [transfer, switch_duty, book, cancel, sit, admit, invite, push, pop]
OPERATIONS: Final = {operation.__name__: operation for operation in READERS + WRITERS}
