"""The checked program: transfers, bookings, budgets, logins and jobs, for a replicated class and for plain Python.

Each command appends its id and result to a journal.
An append reads nothing, so it causes no conflict that could hide a violation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass
from functools import total_ordering
from typing import Any, Final, TypeAlias
from uuid import uuid4

from quorate import Counter, Counters, Duplicate, Queue, Replicated, Table, command, query, savepoint
from quorate.replicated.tables.indexes import IndexedTable

CHOICES: Final = 4
"""Both arguments of an operation are below this, so that calls often meet."""
BALANCE: Final = 10
STEP_S: Final = 0.1
"""Delays are small multiples of this."""
_TTLS_S: Final = None, 0.005, 0.1, 0.03

Journal: TypeAlias = list[tuple[str, str]]

report_torn: Final[ContextVar[Callable[[str], None]]] = ContextVar("report_torn")
"""Takes what a run has seen of an impossible state. An exception would be dropped when the run is retried."""


class DeclinedError(Exception):
    """An operation refuses, and must write nothing."""


@dataclass
class User:
    """A row with indexes."""

    email: int
    plan: int


class Venue(Replicated, name="venue"):
    """The state in the store."""

    accounts: Table[str, int]
    off_duty: Table[str, int]
    seats: Table[str, int]
    benches: Table[str, int]
    guests: Table[str, int]
    sold: Counter
    credit: Counter
    visits: Counters[int] = Counters(ttl_s=86_400)
    """No row expires during a test, because a comparison would not show the checker whether it has."""
    jobs: Queue[int]
    codes: Table[str, int]
    logins: Table[int, User] = Table(index=["plan"], expiring=True)
    users: Table[int, User] = Table(unique=["email"], index=["plan"])
    tasks: Queue[int]
    mails: Queue[int]
    journal: Queue[tuple[str, str]]

    @property
    def annex(self) -> Annex:
        """Another instance."""
        return Annex.on(self)

    @command
    def change(self, call_id: str, name: str, one: int, other: int) -> str:
        """Run an operation as a command."""
        result = repr(OPERATIONS[name](self, one, other))
        self.journal.append((call_id, result))
        return result

    @command
    def peek(self, name: str, one: int, other: int) -> str:
        """Run an operation that only reads, in a batch with commands."""
        return repr(OPERATIONS[name](self, one, other))

    @command
    def handle(self, task: int) -> None:
        """The handler of `tasks`."""
        self.change(f"task {task}", "work", 0, task)

    @query
    def is_drained(self) -> bool:
        """Whether every item that the journal knows of has been handled."""
        handled = {call_id.split()[1] for call_id, _ in self.journal if " " in call_id}
        return all(result.split()[1][:-1] in handled for _, result in self.journal if result.startswith("('item'"))

    @query
    def look(self, name: str, one: int, other: int) -> str:
        """Run an operation as a query."""
        return repr(OPERATIONS[name](self, one, other))

    @query
    def ending(self) -> tuple[Journal, str]:
        """The journal, and everything else."""
        return list(self.journal), contents(self)


class _Safe:
    """The methods of the annex, for the store and for plain Python."""

    gold: Any

    def pay_in(self, account: int, amount: int) -> int:
        total = self.gold[account] = self.gold.get(account, 0) + amount
        return int(total)

    def total(self) -> int:
        return int(sum(self.gold.values()))


class Annex(Replicated, name="annex"):
    """A second instance, through which calls may also enter."""

    gold: Table[int, int]

    pay_in = command(_Safe.pay_in)
    total = query(_Safe.total)

    @command
    def change(self, call_id: str, name: str, one: int, other: int) -> str:
        """Call the venue, which may call back."""
        return Venue.on(self).change(call_id, name, one, other)

    @command
    def peek(self, name: str, one: int, other: int) -> str:
        """The same without a write."""
        return Venue.on(self).peek(name, one, other)

    @query
    def look(self, name: str, one: int, other: int) -> str:
        """The same as a query."""
        return Venue.on(self).look(name, one, other)


class _PlainSafe(_Safe):
    def __init__(self) -> None:
        self.gold = {}


class _PlainTable(dict[Any, Any]):
    def range(self, *, prefix: str = "", reverse: bool = False) -> Iterator[tuple[Any, Any]]:
        return ((key, self[key]) for key in sorted(self, reverse=reverse) if str(key).startswith(prefix))

    def count(self, *, prefix: str) -> int:
        return len([*self.range(prefix=prefix)])

    def by(self, attribute: str) -> _PlainIndex:
        return _PlainIndex(self, attribute)


@dataclass
class _PlainIndex:
    table: _PlainTable
    attribute: str

    def find(self, value: int) -> Iterator[tuple[int, User]]:
        return self.range(value, value + 1)

    def count(self, value: int) -> int:
        return len([*self.find(value)])

    def range(self, start: int = 0, stop: int = 2 * CHOICES) -> Iterator[tuple[int, User]]:
        rows = sorted((getattr(user, self.attribute), key) for key, user in self.table.items())
        return ((key, self.table[key]) for value, key in rows if start <= value < stop)


class _PlainUsers(_PlainTable):
    def __setitem__(self, key: int, user: User) -> None:
        if any(other != key and one.email == user.email for other, one in self.items()):
            raise KeyError(key)
        super().__setitem__(key, user)


class _PlainLogins(_PlainTable):
    def __init__(self) -> None:
        self.now = 0.0, 0.0, ""
        """The earliest and the latest time of the present command in ns, and its id."""
        self.ends: dict[int, tuple[float, float, str]] = {}
        """The same for the expiry of each row that has one."""

    def set(self, key: int, user: User, *, ttl_s: float | None) -> None:
        self.pop(key, None)
        self[key] = user
        if ttl_s:
            self.ends[key] = self.now[0] + ttl_s * 1e9, self.now[1] + ttl_s * 1e9, self.now[2]

    def pop(self, key: int, default: Any = None) -> Any:
        self.ends.pop(key, None)
        return super().pop(key, default)


class _Unseen:
    """A queue that only consumers take from. The checker follows its items in the journal."""

    def append(self, item: int, *, delay_s: float) -> None:
        pass


@total_ordering
@dataclass(eq=False)
class _PlainCounter:  # noqa: PLW1641
    rows: dict[int, int]
    key: int

    @property
    def value(self) -> int:
        return self.rows.get(self.key, 0)

    def add(self, amount: int = 1) -> None:
        self.reset(self.value + amount)

    def reset(self, value: int = 0) -> None:
        self.rows[self.key] = value

    def __bool__(self) -> bool:
        return self.value != 0

    def __eq__(self, other: object) -> bool:
        return self.value == other

    def __lt__(self, other: float) -> bool:
        return self.value < other


class _PlainCounters:
    def __init__(self) -> None:
        self.rows: dict[int, int] = {}

    def __getitem__(self, key: int) -> _PlainCounter:
        return _PlainCounter(self.rows, key)

    def __delitem__(self, key: int) -> None:
        self.rows.pop(key, None)

    def __contains__(self, key: int) -> bool:
        return key in self.rows

    def __len__(self) -> int:
        return len(self.rows)

    def range(self) -> Iterator[tuple[int, int]]:
        return iter(sorted(self.rows.items()))

    def clear(self) -> None:
        self.rows.clear()


class Model:
    """The same state without Quorate."""

    def __init__(self) -> None:
        self.accounts, self.off_duty, self.seats, self.benches, self.guests = (_PlainTable() for _ in range(5))
        self.sold, self.credit, self.visits = _PlainCounters()[0], _PlainCounters()[0], _PlainCounters()
        self.jobs = deque[int]()
        self.codes, self.users, self.logins = _PlainTable(), _PlainUsers(), _PlainLogins()
        self.tasks = self.mails = _Unseen()
        self.annex = _PlainSafe()

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """Go back to a copy of everything but the logins, which no savepoint changes."""
        saved = deepcopy({name: one for name, one in vars(self).items() if name != "logins"})
        try:
            yield
        except DeclinedError:
            vars(self).update(saved)
            raise


State: TypeAlias = Venue | Model


def contents(state: State) -> str:
    """Everything except the journal, and what changes with time."""
    tables = state.accounts, state.off_duty, state.seats, state.benches, state.guests, state.users, state.visits
    counts = state.sold.value, state.credit.value
    return repr(([list(table.range()) for table in tables], counts, list(state.jobs), state.annex.total()))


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


# --- keys that are made up --------------------------------------------------------------------------------------------


def try_code(state: State, *_: int) -> object:
    """Test a key that is taken to be absent. The run is held until a fetch has confirmed that."""
    return uuid4().hex in state.codes


def issue_code(state: State, *_: int) -> object:
    """Insert such a key, or begin anew."""
    state.codes.setdefault(uuid4().hex, 0)
    if (count := len(state.codes)) > 3:
        state.codes.clear()
    return count


def transfer_slowly(state: State, source: int, target: int) -> object:
    """No fetch satisfies a second run, so the call is long: it waits for a row between its reads and its writes."""
    state.accounts.get(str(source))
    with suppress(KeyError):
        state.codes[uuid4().hex]
    return transfer(state, source, target)


# --- expiry -----------------------------------------------------------------------------------------------------------


def log_in(state: State, token: int, steps: int) -> None:
    """Set rows without reading them, and replace their expiry. Of two that are due together, one is left over."""
    for key in {token, token ^ steps % 2}:
        state.logins.set(key, User(key, steps), ttl_s=_TTLS_S[steps])


def use_login(state: State, token: int, plan: int) -> object:
    """Change a row in place or by assignment, which keeps its expiry."""
    if (login := state.logins.get(token)) is None:
        raise DeclinedError
    before, login.plan = login.plan, plan
    if plan % 2:
        state.logins[token] = User(token, plan)
    return before


def log_in_again(state: State, token: int, plan: int) -> object:
    """Delete a row and store a new one, which has no expiry."""
    before = state.logins.pop(token, None)
    # A class without `expiring=True` assigns like this. `set` would clear the expiry by itself.
    kind = IndexedTable if isinstance(state.logins, IndexedTable) else type(state.logins)
    kind.__setitem__(state.logins, token, User(token, plan))
    return before


def audit_logins(state: State, *_: int) -> object:
    """Read a `len`, a range and an index that must agree."""
    count, rows, found = len(state.logins), list(state.logins.range()), dict(state.logins.by("plan").range())
    counted = sum(map(state.logins.by("plan").count, range(CHOICES)))
    if not count == counted == len(rows) or found != dict(rows):
        report_torn.get()(f"a len of {count}, {counted} counted, the logins {rows}, and {found} in their index")
    return rows


# --- indexes ----------------------------------------------------------------------------------------------------------


def register(state: State, user: int, email: int) -> None:
    """Write a row without reading it. A missed rival would have the same email."""
    try:
        state.users[user] = User(email, user % 2)
    except Duplicate, KeyError:
        raise DeclinedError from None


def change_plan(state: State, plan: int, other: int) -> object:
    """Move the first user of a plan to another in place, or drop one. Only lookups tell who that is."""
    found = list(state.users.by("plan").find(plan % 2))
    if not found:
        raise DeclinedError
    if other:
        found[0][1].plan = other % 2
    else:
        del state.users[found[0][0]]
    return [key for key, _ in found], list(state.users.by("plan").range())


def find_user(state: State, email: int, _: int) -> object:
    """Look one row up."""
    return list(state.users.by("email").find(email))


def audit_users(state: State, *_: int) -> object:
    """Read a range and two indexes that must agree."""
    rows, by_email, by_plan = state.users.range(), state.users.by("email").range(), state.users.by("plan").range()
    seen = dict(rows), dict(by_email), dict(by_plan)
    if not seen[0] == seen[1] == seen[2] or len({user.email for user in seen[0].values()}) < len(seen[0]):
        report_torn.get()(f"the users, by key, email and plan {seen}")
    return seen


def join_plan(state: State, user: int, plan: int) -> object:
    """Join a plan that has room, or else leave. Only counts tell which, and a phantom would overfill it."""
    plans = state.users.by("plan")
    if plans.count(plan % 2) < 2:
        state.users[CHOICES + user] = User(CHOICES + user, plan % 2)
    else:
        state.users.pop(CHOICES + user, None)
    return [plans.count(one) for one in range(2)]


def audit_counts(state: State, *_: int) -> object:
    """Count in loops, which fetch ahead. The counts of an index must add up to a `len`."""
    counts = [state.users.by("plan").count(plan) for plan in range(CHOICES)]
    if sum(counts) != len(state.users):
        report_torn.get()(f"the plans {counts} of {len(state.users)} users")
    return counts, [state.benches.count(prefix=bench) for bench in "01"]


# --- consumers --------------------------------------------------------------------------------------------------------


def add_task(state: State, steps: int, item: int) -> object:
    """Add an item for a command, which must take effect once."""
    state.tasks.append(item, delay_s=steps * STEP_S)
    return "item", item


def add_mail(state: State, steps: int, item: int) -> object:
    """Add an item for a coroutine, of which one at a time may commit."""
    state.mails.append(item, delay_s=steps * STEP_S)
    return "item", item


def work(state: State, _: int, item: int) -> object:
    """What handlers do. It conflicts with transfers."""
    with suppress(DeclinedError):
        return transfer(state, item % CHOICES, item // CHOICES % CHOICES)
    return None


# --- two instances ----------------------------------------------------------------------------------------------------


def deposit(state: State, account: int, direction: int) -> object:
    """Move gold between the venue and the annex. Half of a commit would change its sum."""
    amount = direction % 2 * 2 - 1
    state.off_duty[f"gold {account}"] = state.off_duty.get(f"gold {account}", 0) - amount
    return state.annex.pay_in(direction // 2, amount)


def audit_gold(state: State, *_: int) -> object:
    """Read both instances."""
    here, there = sum(gold for _, gold in state.off_duty.range(prefix="gold")), state.annex.total()
    if here + there:
        report_torn.get()(f"{here} of gold here, and {there} in the annex")
    return here


# --- savepoints -------------------------------------------------------------------------------------------------------


def _savepoint(state: State) -> AbstractContextManager[None]:
    return state.savepoint() if isinstance(state, Model) else savepoint(state)


def buy_seat(state: State, seat: int, account: int) -> object:
    """Pay, try to register, and book. Only reads in undone blocks tell which parts have failed."""
    done = []
    with suppress(DeclinedError), _savepoint(state):
        done += transfer(state, account, seat), push(state, seat, account)
        with suppress(DeclinedError), _savepoint(state):
            done += deposit(state, account, seat), register(state, account, seat), pop(state)
        book(state, seat, account)
        done.append("booked")
    return done


# --- counters that are compared ---------------------------------------------------------------------------------------


def spend(state: State, cost: int, _: int) -> None:
    """Take from a budget. A bound that is too low would overdraw it."""
    if state.credit <= cost:
        raise DeclinedError
    state.credit.add(-1 - cost)


def refill(state: State, ceiling: int, _: int) -> None:
    """Add to the budget while it is low. This needs an upper bound."""
    if state.credit > ceiling:
        raise DeclinedError
    state.credit.add(3)


def donate(state: State, amount: int, other: int) -> object:
    """Add without looking, and compare afterwards. The bounds must leave out what the call itself has added."""
    state.credit.add(amount % 2 + 1)
    return state.credit >= other + 2


def spend_and_tell(state: State, cost: int, _: int) -> object:
    """Read the counter exactly after comparing it."""
    spend(state, cost, 0)
    return state.credit.value


def gauge(state: State, one: int, other: int) -> object:
    """Compare in the other ways. As a command, it commits nothing but these outcomes."""
    comparisons = [
        lambda: state.credit == other,
        lambda: state.credit != other,
        lambda: other - 0.5 < state.credit < other + 2.5,
        lambda: (bool(state.credit), bool(state.visits[other % 2])),
    ]
    outcome = comparisons[one]()
    if state.credit < 0:  # This comes last, so that its wide bounds must not replace the narrow ones.
        report_torn.get()("an overdrawn budget")
    return outcome


def visit(state: State, room: int, _: int) -> None:
    """Enter a room with two places, whose counter may have no row."""
    if state.visits[room % 2] >= 2:
        raise DeclinedError
    state.visits[room % 2].add()


def leave(state: State, room: int, _: int) -> object:
    """Leave a room, and remove its row if nobody else is in it."""
    counter = state.visits[room % 2]
    if counter <= 1:
        del state.visits[room % 2]
    else:
        counter.add(-1)
    return room % 2 in state.visits


def clear_rooms(state: State, room: int, how: int) -> object:
    """Replace or remove counters without reading them."""
    if how:
        state.visits[room % 2].reset(how - 1)
    else:
        state.visits.clear()
    return len(state.visits)


def pay_for_visit(state: State, room: int, cost: int) -> object:
    """Pay, and undo that if the room is full. Only the comparisons in the undone block tell how far it has come."""
    done = []
    with suppress(DeclinedError), _savepoint(state):
        spend(state, cost, 0)
        done.append("paid")
        visit(state, room, 0)
        done.append("entered")
    return done


def audit_visits(state: State, *_: int) -> object:
    """Read the keys, a `len` and a range that must agree."""
    single = [(room, state.visits[room].value) for room in range(2) if room in state.visits]
    count, rows = len(state.visits), list(state.visits.range())
    if single != rows or count != len(rows) or any(not 0 <= visits <= 2 for _, visits in rows):
        report_torn.get()(f"the visits {single}, a len of {count}, and the range {rows}")
    return rows


Operation: TypeAlias = Callable[[Any, int, int], object]

ROWS: Final[list[Operation]] = [
    *(balance, audit_money, audit_seats, transfer, switch_duty, book, cancel, sit, admit, invite, push, pop)
]
MADE_UP_KEYS: Final[list[Operation]] = [try_code, issue_code, transfer_slowly]
EXPIRY: Final[list[Operation]] = [log_in, use_login, log_in_again, audit_logins]
INDEXES: Final[list[Operation]] = [register, change_plan, find_user, audit_users, join_plan, audit_counts]
CONSUMERS: Final[list[Operation]] = [add_task, add_mail]
"""Their second argument is unique."""
INSTANCES: Final[list[Operation]] = [deposit, audit_gold]
BUDGETS: Final[list[Operation]] = [spend, refill, donate, spend_and_tell, gauge]
LIMITS: Final[list[Operation]] = [visit, leave, clear_rooms, pay_for_visit, audit_visits]
EVERYTHING: Final = ROWS + MADE_UP_KEYS + EXPIRY + INDEXES + CONSUMERS + INSTANCES + BUDGETS + LIMITS + [buy_seat]
WITHOUT_GOLD: Final = [operation for operation in EVERYTHING if operation not in (deposit, buy_seat)]
"""These leave the annex as it is, so the venue can go back in time without it."""
READERS: Final = {
    balance,
    audit_money,
    audit_seats,
    try_code,
    audit_logins,
    find_user,
    audit_users,
    audit_counts,
    audit_gold,
    gauge,
    audit_visits,
}
OPERATIONS: Final = {operation.__name__: operation for operation in [*EVERYTHING, work]}
