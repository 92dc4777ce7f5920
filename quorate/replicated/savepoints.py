"""`savepoint`: undoes a part of a command.

A savepoint makes no request, because a command's changes stay in this process until its commit. They are in the run's
`Rows`, which has the decoded objects and the writes. `Rows.save` records their state when the `with` block begins, and
`Rows.roll_back` returns to that state if its body raises. method_runs.py puts the same `Savepoint` around a command
that another command calls, if the caller could catch its exception.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from quorate.replicated.transactions.transaction import Restart
from quorate.unstarted import NeedsStart, expect_start, note_start

if TYPE_CHECKING:
    from quorate.replicated.classes import Replicated
    from quorate.replicated.tables.rows import Rows, SavedState


# The quotes keep `inspect.signature` from looking for a class that this module cannot import.
def savepoint(state: "Replicated", /) -> AbstractContextManager[None, None]:  # noqa: UP037
    """Undo the changes of a `with` block if it raises an exception.

        class Stock(Replicated, name="stock"):
            units: Table[str, int]

            @command
            def take(self, items: list[str]) -> bool:
                try:
                    with savepoint(self):
                        for item in items:
                            self.units[item] -= 1
                except KeyError:
                    return False
                return True

        Stock.on(client).take(["tea"])  # False

    The exception is passed on, and your command can catch it and continue. Savepoints can be nested, and they cover
    other instances too. What the `with` block has read still counts for conflicts. A call of another command needs no
    savepoint, because it is undone by itself.
    """
    rows: Rows | None = getattr(state, "_quorate_rows", None)
    if rows is None:
        raise TypeError(
            "savepoint needs the `self` of a running method. Write `with savepoint(self):` inside a @command"
        )
    # A query changes nothing, so it has nothing to undo.
    return _WrittenSavepoint(rows) if rows.is_command else nullcontext()


class Savepoint:
    """Undoes the changes of its body if that raises.

    The body can change a row in place if the method already holds its object, so a savepoint has to copy such rows.

    arguments: For a nested command, all objects through which it can reach the rows that its caller holds. That can
        save copies. None means that the body may reach any of those rows, as a `with` block can through its variables.
    """

    def __init__(self, rows: Rows, arguments: tuple[Any, ...] | None = None) -> None:
        self._rows, self._arguments = rows, arguments
        self._saved: list[SavedState] = []
        """This is a stack, because a program may enter the same object again inside its `with` block."""

    def __enter__(self) -> None:
        self._saved.append(self._rows.save(self._arguments))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        saved = self._saved.pop()
        self._rows.release(saved)  # This only stops the copying for this savepoint, so we can still roll back.
        # Restart stops a run that lacks a row, and the whole run is then discarded. GeneratorExit only means that a
        # loop over a generator with this savepoint has ended early. And once the run is over (not `is_open`), it is too
        # late to undo anything.
        if kind not in (None, Restart, GeneratorExit) and self._rows.is_open:
            self._rows.roll_back(saved)


class _WrittenSavepoint(Savepoint, NeedsStart):
    """A savepoint from `savepoint(self)`. It warns if the program drops it without having entered it with `with`."""

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows)
        expect_start(self, "savepoint", "`with savepoint(self):`")

    def __enter__(self) -> None:
        note_start(self)
        super().__enter__()
