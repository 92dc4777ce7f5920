"""Which rows a `change_rows` (many_rows.py) has yet to change: its *checkpoint*, and the *exclusions* beside that.

The checkpoint has the range of keys that remains. But that is not enough, because the program's function may put rows
into that range. Suppose that a table has the rows "a", "b" and "z", and that each batch takes one row:

1. The function moves "a" to "m". The remaining range now begins after "a", so the walk would meet the row again.
   `OwnInserts` finds that, and the new checkpoint lists an exclusion for "m", which is a digest of that key.
2. The next step gives the exclusion a key of its own.
3. The function changes "b".
4. The walk comes to "m", finds its exclusion, deletes that, and skips the row.
5. The function changes "z". A last step deletes any exclusions whose rows have vanished before the walk came to them.

A change without a name keeps all this in memory, and needs neither step 2 nor the last step. Any other has these keys:

    replicated/NAME/INSTANCE/~changes/TABLE/CHANGE    the checkpoint, as JSON
    .../CHANGE/DIGEST                                 an exclusion
"""

from enum import Enum, auto
from hashlib import sha256
from itertools import islice
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from quorate.replicated.encoding.json_trees import is_record
from quorate.replicated.tables.rows import ABSENT, Rows
from quorate.replicated.transactions.transaction import Transaction, prefix_end
from storage.kv.messages.protocol import LIST_LIMIT_MAX

ONLY_EXCLUSIONS: Final = ("", "")
"""The checkpoint's `left` when no rows remain, but the stored exclusions have yet to be deleted."""


class ChangePhase(Enum):
    """The kind of work that a change has to do next."""

    CHANGE_ROWS = auto()
    STORE_EXCLUSIONS = auto()
    DELETE_EXCLUSIONS = auto()
    COMPLETE = auto()


class Checkpoint(Struct, frozen=True, omit_defaults=True, rename={"exclusions": "marks"}):
    """How far a change has come.  This is a stored format."""

    bounds: str
    """A digest of the range that was asked for.  Keys may be personal data, so a finished change keeps none."""
    done: int
    """How many rows have been passed to the function."""
    total: int
    """An estimate of what `done` will be in the end, for `progress`."""
    left: tuple[str, str] | None
    """The range of keys that remains, without the table's prefix, or None once the change is complete.

    Its end is fixed at the start, because otherwise inserts could outrun the change.
    """
    salt: str = ""
    """A random text that goes into each exclusion, so that those of an abandoned change with this name match no row.

    It is empty until the change has its first exclusion.
    """
    exclusions: tuple[str, ...] = ()
    """The exclusions of the last batch that have no keys of their own yet.

    A batch lists them here first, because its commit may have no room for more writes. They cannot stay here, because
    the checkpoint has no room for those of all batches.
    """

    @property
    def phase(self) -> ChangePhase:
        """What comes after this checkpoint."""
        if self.exclusions:
            return ChangePhase.STORE_EXCLUSIONS
        if self.left == ONLY_EXCLUSIONS:
            return ChangePhase.DELETE_EXCLUSIONS
        return ChangePhase.COMPLETE if self.left is None else ChangePhase.CHANGE_ROWS

    @property
    def has_had_exclusions(self) -> bool:
        """Whether there may be any exclusions to look for."""
        return bool(self.salt)


class OwnInserts:
    """Finds the rows that the program's function has put into the table, so that the walk can skip them.

    There is one such object for each run of a batch. A row is the function's own in three cases:

    - Its key was free before the batch.
    - The function has deleted the key, and assigned it again.
    - The function has moved another row there, as in `table["z"] = table.pop("a")` when "z" exists.

    rows: The objects that the run has read or assigned, by their stored keys. `rows.reader()` is its transaction.
    prefix: The prefix of the table's keys.
    salt: The random text that goes into each digest.
    folder: The prefix of the stored exclusions. It is None if the change has no name, or has had no exclusion yet.
    in_memory: The exclusions of a change without a name.
    """

    def __init__(self, rows: Rows, prefix: str, salt: str, folder: str | None, in_memory: set[str]) -> None:
        self._rows, self._prefix, self._salt, self._folder, self._in_memory = rows, prefix, salt, folder, in_memory
        self._moved: dict[int, object] = {}
        """The rows that the function has taken from their keys, by `id`. Holding them keeps those ids from reuse."""
        self.passed: list[str] = []
        """The exclusions in memory whose rows this run has skipped. The walk forgets them after the commit."""
        self.added: list[str] = []
        """The exclusions of all rows that this run has inserted at free keys, even if the walk is past those.

        If the commit's outcome is unknown, a change without a name repeats the batch, and must not meet these rows.
        """

    def note_gone(self, row: object) -> None:
        """Note that the function has removed or replaced the row that it was given, and so may have moved it."""
        # Only records, lists and sets can be recognized by `id`, because equal numbers or texts may be one object.
        if is_record(row) or isinstance(row, list | set):
            self._moved[id(row)] = row

    def take_exclusion(self, key: str) -> bool:
        """Remove the exclusion that an earlier batch has given to this row, and return whether there was one.

        The exclusion is needed only once, because the walk meets each key only once.
        """
        if self._folder:
            return self._take_stored(self._folder, key)
        if self._in_memory and (exclusion := self._exclusion(key)) in self._in_memory:
            self.passed.append(exclusion)
            return True
        return False

    def end_batch(self, start: str, after: str, end: str) -> tuple[str, ...]:
        """Set `added`, and return the exclusions that later batches need.

        The batch has walked from `start` to just before `after`, and the change stops at `end`. All are stored keys.
        """
        rows = self._rows
        # These are all keys that the run has read or assigned, and still has. Only the transaction knows of counters.
        touched = [key for key in rows.keys_after(0) if rows.value(key) is not ABSENT]
        touched += [key for key, write in rows.reader().writes.items() if write is not None and not rows.keeps(key)]
        scanned = rows.reader().scanned  # These are the stored keys that its loops have come to.
        # A scanned key before `after` is an old row that the walk has passed. Any other row may be an own one.
        not_passed = (key for key in touched if key >= after or key not in scanned)
        candidates = [key for key in not_passed if start <= key < end]
        inserted = {key: self._exclusion(key) for key in rows.reader().absent_before(candidates)}
        self.added = [*inserted.values()]
        # Only the rows that the walk has yet to reach need an exclusion.
        ahead = (key for key in candidates if key >= after)
        own = (key for key in ahead if key in inserted or self.is_replaced(key))
        return tuple(inserted.get(key) or self._exclusion(key) for key in own)

    def is_replaced(self, key: str) -> bool:
        """Whether this batch has deleted the key and assigned it again, or has moved another row there."""
        if not self._rows.keeps(key):  # If it is a counter, only the expiry that a delete sets is left to show that.
            return key in self._rows.reader().expiries
        return self._rows.was_deleted(key) or (bool(self._moved) and id(self._rows.value(key)) in self._moved)

    def _take_stored(self, folder: str, key: str) -> bool:
        run, exclusion = self._rows.reader(), self._exclusion(key)
        if run.pages and run.lacks(folder + exclusion):
            # The exclusion would need a fetch. `run.pages` has the rows that the walk's scan has fetched, so we ask at
            # once for the exclusions of all that are still to come, instead of making a request for each row.
            page = (other for other in run.pages.rows if other >= key and other.startswith(self._prefix))
            run.require(folder + self._exclusion(other) for other in islice(page, LIST_LIMIT_MAX))
        is_excluded = run.has(folder + exclusion)
        if is_excluded:
            run.delete(folder + exclusion)
        return is_excluded

    def _exclusion(self, key: str) -> str:
        """The exclusion of a row. It is a digest, since a key may be personal data, or too long to fit into another."""
        return sha256((self._salt + key.removeprefix(self._prefix)).encode()).hexdigest()[:32]


def store_exclusions(run: Transaction, folder: str, checkpoint: Checkpoint) -> Checkpoint:
    """Give some of the checkpoint's exclusions keys of their own, and return the checkpoint without those."""
    for exclusion in checkpoint.exclusions[:LIST_LIMIT_MAX]:
        run.put(folder + exclusion, b"1")
    return replace(checkpoint, exclusions=checkpoint.exclusions[LIST_LIMIT_MAX:])


def delete_unused_exclusions(run: Transaction, folder: str, checkpoint: Checkpoint) -> Checkpoint:
    """Delete a page of the exclusions whose rows the walk has never met. The last page completes the checkpoint."""
    unused = [*islice(run.scan(folder, prefix_end(folder), wanted=LIST_LIMIT_MAX), LIST_LIMIT_MAX)]
    for key, _ in unused:
        run.delete(key)
    is_last_page = len(unused) < LIST_LIMIT_MAX
    return replace(checkpoint, left=None, salt="") if is_last_page else checkpoint
