"""`Call`: one call of a method, from its caller to its outcome."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final, Generic, NamedTuple, TypeVar

from quorate.errors import LeaseLost
from quorate.replicated.snapshot import Snapshot
from quorate.replicated.transaction import Pending, Restart, Transaction

T = TypeVar("T")

is_in_method: Final = ContextVar("is_in_method", default=False)


class Guard(NamedTuple):
    """A lock's key and token. A call raises LeaseLost unless the key still has this revision."""

    key: str
    revision: int


@dataclass(slots=True)
class Invocation(Generic[T]):
    """A method with its arguments, as a function of a transaction. label: as in `Desk.book`."""

    run: Callable[[Transaction], T]
    label: str
    is_query: bool

    def __call__(self, transaction: Transaction) -> T:
        """Run the method once."""
        return self.run(transaction)


class Outcome(NamedTuple, Generic[T]):
    """A method's result, the revision at which it holds, and the run that made it."""

    value: T
    revision: int
    transaction: Transaction


class Call:
    """One call of a method, and what its latest run came to. wake: tells the caller that it is over."""

    transaction: Transaction
    value: Any = None
    error: BaseException | None = None
    revision = 0
    is_over = False
    """Whether no batch may run it any more: it is answered, long, or its caller has gone."""
    is_long = False
    """Whether its caller has to run it alone, in a thread that can wait for each row."""
    is_sent = False
    """Whether it is in a commit that may have been applied."""
    label = "a transaction"
    is_query = False
    runs = fetches = losses = 0
    """How often its method began, how many fetches it waited for, and how often its commit lost."""
    contested = ""
    """A key over which it lost, if that is known."""

    def __init__(
        self, method: Callable[[Transaction], Any], guard: Guard | None, timeout_s: float, wake: Callable[[], object]
    ) -> None:
        self.method, self.guard, self.wake = method, guard, wake
        if isinstance(method, Invocation):
            self.label, self.is_query = method.label, method.is_query
        self.deadline = monotonic() + timeout_s
        self._context = copy_context()
        self._context.run(is_in_method.set, True)

    def run(self, snapshot: Snapshot, pending: Pending) -> bool:
        """Run the method once; False if it has missed a row, even if it caught the Restart."""
        misses = len(snapshot.missed)
        self.transaction = transaction = Transaction(snapshot, pending)
        self.error = None
        self.runs += 1
        try:
            if self.guard:
                transaction.get(self.guard.key)
                if not 0 < self.guard.revision == snapshot.row(self.guard.key)[1]:
                    raise LeaseLost("the lock of this call is not held any more; nothing was written")
            self.value = self._context.copy().run(self.method, transaction)
        except Restart:
            return False
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:
            self.error = error
            transaction.writes.clear()
        return len(snapshot.missed) == misses

    def end(self, revision: int = 0, error: BaseException | None = None) -> None:
        """Hand the latest run, or this error instead, to the caller."""
        if not self.is_over:
            self.revision, self.error = revision, error or self.error
            self.is_over = True
            self.wake()

    def end_as_long(self) -> None:
        """Hand the call back to its caller, to be run alone."""
        self.is_long = True
        self.end()
