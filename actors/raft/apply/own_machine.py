"""Precautions for a state machine that a program supplies in place of the built-in store.

- A command may hang or end the process, and does so again after each restart, because the server applies it again.
  `ApplyingHint` records which entry is being applied, so that the server can name that entry to the operator.
- The server sometimes needs an empty state machine, for example to replay its log. But a factory such as `lambda: book`
  returns the same object each time. `OwnMachines` then empties that object by restoring a snapshot that `_InitialState`
  took before the first command.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any, Final
from weakref import finalize

from storage.backup.restorable_machine import RestorableMachine
from storage.backup.restorable_store import RestorableStore
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from storage.state_machine import StateMachine, Timed
from transport.errors import QuorateError
from transport.telemetry.logs import logger
from transport.util.program_name import MANUAL
from transport.util.text import text_of

HINT_FILE: Final = "applying"
WAY_OUT: Final = (
    "Every server applies that entry, even after a restart. Change the class so that it returns a result for the "
    "command, and restart each server with the new code "
    f"({MANUAL}/reference/troubleshooting.md#a-command-hangs-or-ends-the-process)"
)
_HINT: Final = b"%20d\n"
"""The width is fixed, so that each write replaces the whole content of the file."""

_log = logger("quorate.raft")


class ApplyingHint:
    """The index of the entry that is being applied, kept in a file so that the next start can name it after a crash.

    The file is only a hint. It is never synced, and the server works without it.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / HINT_FILE
        self._descriptor = -1
        """-1 while the file is not open. Using that value raises OSError, which the methods ignore."""
        self._index = 0

    def open(self) -> None:
        """Open the file, and log an error if the previous run ended in the middle of an entry."""
        # A new file is empty, so `int` raises ValueError.
        with suppress(OSError, ValueError):
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
            if index := int(os.pread(self._descriptor, len(_HINT % 0), 0)):
                _log.error(
                    "the previous run stopped while the state machine was applying entry %d, so one of that entry's "
                    "commands may hang, exit or crash. %s",
                    index,
                    WAY_OUT,
                )
        self.set(0)

    def set(self, index: int) -> None:
        """Note that this entry is applied next; 0 stands for none."""
        self._index = index
        with suppress(OSError):
            os.pwrite(self._descriptor, _HINT % index, 0)

    def explain(self) -> str:
        """Say which entry blocks the event loop, or return "" if none is being applied. Another thread calls this."""
        index = self._index
        return f"the state machine has not finished entry {index}, and may be hanging. {WAY_OUT}" if index else ""

    def close(self) -> None:
        """Close the file, and leave its content."""
        descriptor, self._descriptor, self._index = self._descriptor, -1, 0
        with suppress(OSError):
            os.close(descriptor)


class ReusedMachineError(QuorateError):
    """A factory returns an object that has applied commands, and the object cannot be emptied."""

    is_final = True
    """The supervisor does not restart the actor after this error."""


class _InitialState:
    """The state of a reused object before its first command."""

    def __init__(self, machine: StateMachine) -> None:
        self.may_have_changed = False
        self.chunks: list[bytes] | None = None
        """The object's first snapshot, or None if that has failed."""
        self._containers: dict[str, Any] = {}
        """Copies of the object's lists, dicts and sets, by attribute. `go_back` corrects a bad `restore` with them."""
        # A machine whose `snapshot` fails still works until it has to be emptied.
        with suppress(Exception):
            self.chunks = list(machine.snapshot())
        for name, value in getattr(machine, "__dict__", {}).items():
            if isinstance(value, list | dict | set):
                with suppress(Exception):
                    self._containers[name] = deepcopy(value)

    def note_use(self) -> None:
        """Note that the object is about to change."""
        self.may_have_changed = True

    def go_back(self, machine: StateMachine) -> None:
        """Empty the object. Raises an exception if its methods cannot do that."""
        if self.chunks is None:
            raise ValueError("its first snapshot has failed")
        attributes = getattr(machine, "__dict__", {})
        before = dict(attributes)
        machine.restore(iter(self.chunks))
        # A program's `restore` often gets the empty state wrong, for example because b"".split(b",") has one item. So a
        # container that `restore` has replaced is set back to its first value. If the attribute still holds the same
        # object, it may not be part of the state at all, so we leave it as it is.
        for name, first in self._containers.items():
            if attributes.get(name) is not before.get(name) and attributes.get(name) != first:
                attributes[name] = deepcopy(first)
        if isinstance(machine, Timed):
            machine.time_ms = 0
        # A snapshot that is longer than the first one shows that some state is left over. Only the lengths are
        # compared, because equal states may list their parts in different orders.
        if sum(map(len, machine.snapshot())) > sum(map(len, self.chunks)):
            raise ValueError("its restore method does not replace the whole state")
        self.may_have_changed = False


_initial_states: Final[dict[int, _InitialState]] = {}
"""By the `id` of each reused object. This is global, because a program may stop its node and give the used object to a
new node, which still has to empty it."""
_pinned: Final[list[StateMachine]] = []
"""Objects that take no weak reference. They are kept so that no other object gets their id."""


class OwnMachines:
    """Makes empty state machines with a program's factory, also if that is `lambda: book`."""

    def __init__(self, factory: Callable[[], StateMachine]) -> None:
        self._factory = factory
        self._first = first = factory()
        """The factory's first object. Unless the factory reuses it, it applies no command and so stays empty."""
        self.is_reused = factory() is first
        if self.is_reused and id(first) not in _initial_states:
            _initial_states[id(first)] = _InitialState(first)
            # Python may give the id of a freed object to a new one, so the initial state must go with its object.
            try:
                finalize(first, _initial_states.pop, id(first))
            except TypeError:
                _pinned.append(first)

    def __call__(self) -> SessionMachine:
        """An empty state machine, in a wrapper that adds sessions and restores. Raises ReusedMachineError."""
        # A factory may return the built-in store, which must then behave as on servers that were given no factory.
        store = self.empty() if type(self._first) is KeyValueStore else None
        # `RestorableMachine` gets its object by calling `self.empty`, now and whenever it restores a backup.
        machine = RestorableStore(store) if isinstance(store, KeyValueStore) else RestorableMachine(self)
        # `inner` is the program's object. The wrapper calls `on_use` before it first changes that object.
        if initial := _initial_states.get(id(machine.inner)):
            machine.on_use = initial.note_use
        return machine

    def empty(self) -> StateMachine:
        """An empty state machine without sessions."""
        inner = self._factory()
        initial = _initial_states.get(id(inner))
        if initial is not None and initial.may_have_changed:
            try:
                initial.go_back(inner)
            except Exception as error:
                raise ReusedMachineError(
                    f"the factory returned the same {type(inner).__name__} again, and that object cannot be emptied "
                    f"({text_of(error)}). Change the factory to create a new object each time, and restart the program"
                ) from error
        return inner

    def empty_snapshot(self) -> Iterable[bytes]:
        """The snapshot of an empty state machine."""
        if self.is_reused:
            return _initial_states[id(self._first)].chunks or ()
        return self._first.snapshot()
