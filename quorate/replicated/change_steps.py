"""`ChangeSteps`: the two transactions of which a `change_rows` (many_rows.py) consists.

A large table does not fit into one commit, and no row may be changed twice, whichever process dies or joins. So each
commit also moves a checkpoint (change_progress.py). For a table with the keys "a" to "z", and batches of ten rows, the
steps are:

1. `read_checkpoint`, a query, finds no stored checkpoint. It makes up the first one: 0 rows done, "a" to "z" left.
2. `change_batch`, a command, checks that the store still has none. It calls the program's function for "a" to "j", and
   stores the next checkpoint in the same commit: 10 rows done, and all after "j" left.
3. Each further `change_batch` goes on only if the store has the checkpoint that it was given. Otherwise another process
   has done this batch, or a commit with an unknown outcome has, and the step just returns what it has found.

A change without a name stores no checkpoint. If the function inserts rows that the change has yet to reach, those get
exclusions, so that they are skipped. Storing and deleting the exclusions takes some `change_batch` steps of its own.

Like any method, a step may run several times. So it does not keep the new checkpoint, but returns it.
"""

import secrets
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from hashlib import sha256
from time import perf_counter
from typing import Any, Final, NamedTuple

from msgspec import DecodeError, json
from msgspec.structs import replace

from quorate.replicated.calls.captured import run_checked, shared_function
from quorate.replicated.change_progress import (
    ONLY_EXCLUSIONS,
    ChangePhase,
    Checkpoint,
    OwnInserts,
    delete_unused_exclusions,
    store_exclusions,
)
from quorate.replicated.encoding.layout import path_segment
from quorate.replicated.tables.containers import Table, stored_items, stored_range
from quorate.replicated.tables.counters import Counters
from quorate.replicated.tables.rows import Rows
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages.layout import CHANGES

_BATCH_BYTES: Final = 768 << 10
_BATCH_S: Final = 0.05
"""A batch ends once it has read so much or run so long, because other calls may wait for its rows or its event loop."""


class CheckpointOrigin(Enum):
    """Where the checkpoint in a step's answer comes from."""

    FOUND = auto()
    """It was in the store, and the step has changed nothing."""
    MADE_UP = auto()
    """The store had none, so the step has made up the first one, without storing it."""
    MOVED = auto()
    """The step has done some work, and this is the checkpoint after that."""


class StepResult(NamedTuple):
    """The answer of a step."""

    origin: CheckpointOrigin
    checkpoint: Checkpoint | None
    """It is None if a batch has expected a stored one, and has found that somebody has deleted it."""
    rows: int = 0
    """How many rows the batch has come to, including the skipped ones."""


class KeyRange(NamedTuple):
    """The arguments of `change_rows` that restrict it to some keys."""

    start: Any
    stop: Any
    prefix: Any


class ChangeSteps:
    """What one call of `change_rows` does within transactions.

    field: The name of the table's attribute.
    name: The name of the change, or None.
    scope: The prefix of the instance's keys.
    label: The name of the call in messages.
    """

    def __init__(
        self,
        field: str,
        change: Callable[..., object] | None,
        name: str | None,
        key_range: KeyRange,
        *,
        scope: str,
        label: str,
    ) -> None:
        self._field, self._change, self._name, self._key_range = field, change, name, key_range
        self._scope, self._label = scope, label
        self._is_named = name is not None
        self._escaped_name = None if name is None else path_segment(name, "a change")
        self._salt = secrets.token_hex(8)
        """The salt for the exclusions, unless the checkpoint has one already."""
        self._changed_captures: list[str] = []
        """The captured objects that the function has changed, for `run_checked`."""

        # The caller may change these between two steps.
        self.exclusions: set[str] = set()
        """The exclusions of a change without a name, which stores none."""
        self.saves_defaults = change is not None
        """Whether a row that lacks a stored field is saved again, although it looks unchanged.

        The function may have assigned that field's default in order to store it, which cannot be told from no change.
        If the store is full, a change without a name turns this off, because it may be meant to free space.
        """

        # These describe the latest run of a batch, so that the caller can tell how far a failed one has come.
        self.tried: list[Any] = []
        """The keys of the rows that the run has come to, including the skipped ones."""
        self.is_in_change = False
        """Whether the run has ended inside the program's function, so that an error belongs to the last tried key."""
        self.inserts: OwnInserts | None = None
        """The rows that the function has put into the table."""

    def forget_run(self) -> None:
        """Forget the latest run, so that it is not blamed for an error of the next step."""
        self.tried, self.is_in_change, self.inserts = [], False, None

    def read_checkpoint(self, state: Any) -> StepResult:
        """Read the stored checkpoint, or else make up the first one.

        This is a query, because a command that counted the rows would conflict with every insert.
        """
        run: Transaction = state._quorate_rows.reader()
        # `low` and `high` are the stored keys between which the change works, and `prefix` is the table's.
        prefix, low, high = stored_range(getattr(state, self._field), *self._key_range)
        # The digest leaves out the prefix, which has the instance's name. For a whole table, `high` is the prefix with
        # its final "/" raised to "0". So we cut one character less there, or that bound would be empty.
        bounds = sha256(json.encode([low[len(prefix) :], high[len(prefix) - 1 :]])).hexdigest()[:16]
        if stored := self._stored_checkpoint(run, prefix, bounds):
            return StepResult(CheckpointOrigin.FOUND, stored)
        last = next(run.scan(low, high, reverse=True), None)
        # The range ends just after the present last key. If there is none, the change has nothing to do.
        left = (low[len(prefix) :], last[0][len(prefix) :] + "\0") if last else None
        return StepResult(CheckpointOrigin.MADE_UP, Checkpoint(bounds, done=0, total=run.count(low, high), left=left))

    def change_batch(self, state: Any, checkpoint: Checkpoint | None, wanted: int) -> StepResult:
        """Do the work after a checkpoint, which usually is to change up to `wanted` rows, and store the next one."""
        table = getattr(state, self._field)
        assert checkpoint, "the checkpoint is read first"
        run: Transaction = state._quorate_rows.reader()
        prefix, _, _ = stored_range(table, None, None, None)
        stored = self._stored_checkpoint(run, prefix, checkpoint.bounds)
        # A checkpoint with no row done is the first one, which was only made up. So the store must have none.
        expected = checkpoint if checkpoint.done else None
        if self._is_named and stored != expected:
            # Another process has moved the checkpoint, or our last commit has taken effect despite an error.
            return StepResult(CheckpointOrigin.FOUND, stored)

        self.tried, self.is_in_change = [], False
        match checkpoint.phase:
            case ChangePhase.CHANGE_ROWS if self._change:
                # `run_checked` raises TypeError if the function changes what it captures, since a batch may run again.
                batch = partial(self._change_some, state, table, prefix, checkpoint, wanted)
                shared = [shared_function(self._change)]
                checkpoint = run_checked(self._label, self._change, shared, self._changed_captures, batch)
            case ChangePhase.CHANGE_ROWS:
                checkpoint = self._change_some(state, table, prefix, checkpoint, wanted)
            case ChangePhase.STORE_EXCLUSIONS:
                checkpoint = store_exclusions(run, self._folder(prefix), checkpoint)
            case ChangePhase.DELETE_EXCLUSIONS:
                checkpoint = delete_unused_exclusions(run, self._folder(prefix), checkpoint)
            case ChangePhase.COMPLETE:
                pass  # The range had no rows, so all that remains is to store the checkpoint.

        if self._is_named:
            run.put(self._checkpoint_key(prefix), json.encode(checkpoint))
        return StepResult(CheckpointOrigin.MOVED, checkpoint, rows=len(self.tried))

    def _change_some(
        self, state: Any, table: Table[Any, Any] | Counters[Any], prefix: str, checkpoint: Checkpoint, wanted: int
    ) -> Checkpoint:
        """Change rows until the batch reaches its size, bytes or time. Returns the checkpoint after them."""
        assert checkpoint.left
        start, end = (prefix + bound for bound in checkpoint.left)
        salt = checkpoint.salt or self._salt
        has_stored_exclusions = self._is_named and checkpoint.has_had_exclusions
        folder = self._folder(prefix) if has_stored_exclusions else None
        rows: Rows = state._quorate_rows
        inserts = self.inserts = OwnInserts(rows, prefix, salt, folder, self.exclusions)
        bytes_left, deadline = _BATCH_BYTES, 0.0
        done = checkpoint.done
        next_start = end  # The next batch begins here. It stays at `end` if the loop runs out of rows.

        for stored_key, size, key, row in stored_items(table, start, end, wanted):
            # A row that the function has put here itself is skipped.
            is_own = inserts.take_exclusion(stored_key) or inserts.is_replaced(stored_key)
            # The time counts only from when the first page has been fetched.
            deadline = deadline or perf_counter() + _BATCH_S
            self.tried.append(key)
            if not is_own:
                self._change_row(state, table, key, row)
                done += 1
                if rows.value(stored_key) is not row:  # The function has removed or replaced it.
                    inserts.note_gone(row)
                elif self.saves_defaults:
                    rows.save_if_incomplete(stored_key)
            bytes_left -= size
            if len(self.tried) >= wanted or bytes_left <= 0 or perf_counter() > deadline:
                next_start = stored_key + "\0"
                break

        exclusions = inserts.end_batch(start, next_start, end)
        if next_start == end:
            return replace(checkpoint, done=done, total=done, left=ONLY_EXCLUSIONS if has_stored_exclusions else None)
        return Checkpoint(
            bounds=checkpoint.bounds,
            done=done,
            total=max(checkpoint.total, done + 1),  # Rows may have been added, and the progress must not look complete.
            left=(next_start.removeprefix(prefix), end.removeprefix(prefix)),
            salt=salt if exclusions else checkpoint.salt,
            exclusions=exclusions,
        )

    def _change_row(self, state: Any, table: Table[Any, Any] | Counters[Any], key: Any, row: Any) -> None:
        """Call the function for one row, or else assign the row again. An exception leaves `is_in_change` set."""
        self.is_in_change = True
        if self._change is not None:
            result = self._change(state, key, row)
            # A lambda such as `lambda shop, key, row: shop.prices.pop(key)` returns the row, which is harmless. Any
            # other result was most likely meant to replace the row.
            if result is not None and result is not row and result != row:
                raise TypeError(
                    f"{self._label} does not store the value that your function returns. Assign the value to the table "
                    "instead"
                )
        elif isinstance(table, Counters):
            table[key].reset(row)
        else:
            table[key] = row
        self.is_in_change = False

    def _checkpoint_key(self, prefix: str) -> str:
        """The key of the checkpoint, given the table's prefix. It means nothing for a change without a name."""
        scope = self._scope
        return f"{scope}{CHANGES}{prefix.removeprefix(scope)}{self._escaped_name}"

    def _folder(self, prefix: str) -> str:
        """The prefix of the stored exclusions, given that of the table."""
        return self._checkpoint_key(prefix) + "/"

    def _stored_checkpoint(self, run: Transaction, prefix: str, bounds: str) -> Checkpoint | None:
        """The change's checkpoint in the store, or None if it has none. bounds: the digest that it must have."""
        if not self._is_named:
            return None
        key = self._checkpoint_key(prefix)
        raw = run.get(key)
        if raw is None:
            return None
        try:
            stored = json.decode(raw, type=Checkpoint)
        except DecodeError:
            raise ValueError(
                f"the key {key!r} should hold the progress of this change, but holds something else. Delete the key "
                "to start over"
            ) from None
        if stored.bounds != bounds:
            raise ValueError(
                f"the change {self._name!r} was started with a different start, stop or prefix. Pass the same "
                "arguments as before, or use another name"
            )
        return stored
