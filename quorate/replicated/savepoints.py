"""`savepoint`: undoes a part of a command.

A savepoint makes no request. `Rows.save` (tables/rows.py) records the state of the run when the block begins, and
`Rows.roll_back` returns to it if the block raises. methods.py puts the same `Savepoint` around a nested command whose
caller could catch its exception.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from quorate.replicated.transactions.transaction import Restart
from quorate.unstarted import NeedsStart, expect_start, note_start

if TYPE_CHECKING:
    from quorate.replicated.classes import Replicated
    from quorate.replicated.tables.rows import Rows, SavedState


def savepoint(state: Replicated, /) -> AbstractContextManager[None, None]:
    """Undo the changes of a block if the block raises an exception.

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
    other instances too. What the block has read still counts for conflicts. A call of another command needs no
    savepoint, because it is undone by itself.
    """
    rows: Rows | None = getattr(state, "_quorate_rows", None)
    if rows is None:
        raise TypeError(
            "savepoint needs the `self` of a running method. Write `with savepoint(self):` inside a @command"
        )
    return _WrittenSavepoint(rows) if rows.is_command else nullcontext()


class Savepoint:
    """Undoes the changes of its block if that raises.

    arguments: For a nested command, all objects through which it can reach the rows that its caller holds. None means
        that the block may reach any of them.
    """

    def __init__(self, rows: Rows, arguments: tuple[Any, ...] | None = None) -> None:
        self._rows, self._arguments = rows, arguments
        self._saved: list[SavedState] = []

    def __enter__(self) -> None:
        self._saved.append(self._rows.save(self._arguments))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        saved = self._saved.pop()
        self._rows.release(saved)
        # After a Restart the whole run is discarded. GeneratorExit only means that a loop has ended early.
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
