"""The rows that were deleted in a span of time, as a temporary backup, for `export --deleted-since`.

The backup target's log of changes says only that a key is gone, and not what it held. So we read the state at the start
of the span and all changes after it, and keep each key's last value in a temporary database. It has three tables:

- `live` has the keys that exist at the point that was reached.
- `deleted` gets a key from `live` when the log deletes it, unless the key had expired. These rows are the result. A key
  stays here even if it is created again.
- `unseen` has the keys that the log deletes without ever having shown a value, for a warning.

A `Timeline` reads the target, and calls two methods of `_LastDeletions`. `load` gets a whole state, at the start and
after each gap in the log. `apply` gets each change set. That holds only net changes, so a key that was created and
deleted within it never shows a value.
"""

import asyncio
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import BinaryIO, Final

from commands.backups.backup_source import ProgressLine
from commands.backups.locations import backups_at, lease_at, scratch_file, why_latest_is_gone
from commands.common.instance_names import SeenInstances
from commands.common.printing import say
from commands.exports.rows import Shapes, is_schema, is_transient_key
from storage.backup.chain import moment_text
from storage.backup.file_format import BackupError, BackupReader, BackupWriter, Head
from storage.backup.overlay import Overlaid
from storage.backup.replay import BrokenLogError
from storage.backup.segments import ChangeSet
from storage.backup.target import Target
from storage.backup.timeline import Gap, Timeline, TooEarlyError
from storage.kv.messages.keys import Span, key_bytes, key_text
from storage.kv.messages.layout import key_path_of
from storage.kv.state.stored_values import deadline_of, key_value, revision_of
from transport.util.text import counted, escaped

_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
CREATE TABLE live (key BLOB PRIMARY KEY, value BLOB, deadline INTEGER, revision INTEGER, load INTEGER);
CREATE TABLE deleted (key BLOB PRIMARY KEY, value BLOB, deadline INTEGER);
CREATE TABLE unseen (key TEXT PRIMARY KEY) WITHOUT ROWID;
"""
_PUT: Final = "REPLACE INTO live VALUES (?, ?, ?, ?, ?)"
_LEASED: Final = 1
"""The deadline that we give a key with a lease. It is long past, so the deletion of that key counts as an expiry."""


@contextmanager
def deleted_rows(
    target: Target,
    since: float,
    until: float | None,
    prefixes: tuple[str, ...],
    shapes: Shapes,
    instances: tuple[str, ...] = (),
) -> Iterator[BinaryIO]:
    """Yield a backup of the rows with these prefixes that were deleted between `since` and `until`.

    It also warns of gaps in the log, and fills `shapes` with the stored descriptions of the classes. The export needs
    those, and the backup lacks them unless they were deleted too.

    instances: the prefixes that came from --instance. Each must have had data in that time, or this raises.
    """
    lease = lease_at(target)
    if why := why_latest_is_gone(lease, backups_at(target)):
        say(f"warning: {why}", err=True)
    with scratch_file() as file:
        try:
            with closing(sqlite3.connect("")) as database:
                with closing(ProgressLine("read")) as progress:
                    deletions = _LastDeletions(database, prefixes, shapes, progress)
                    timeline = Timeline(target, scratch_file, deletions, until, lease.shipped if lease else 0)
                    head = asyncio.run(timeline.run(since))
                deletions.seen.check(instances, "that span of the backups")
                deletions.write(file, head)
                say(f"read the changes up to {moment_text(head.made_at)} at {escaped(str(target))}", err=True)
                for warning in (*map(_gap_text, timeline.gaps), *deletions.warnings()):
                    say(f"warning: {warning}", err=True)
        except sqlite3.OperationalError as error:
            # `scratch_file` reports an OSError as a failure of the temporary folder, where SQLite has its file too.
            raise OSError(str(error)) from None
        except TooEarlyError as error:
            hint = f"try --deleted-since {moment_text(error.moment)}" if error.moment else "check the name"
            raise BackupError(f"{error}: {hint}") from None
        except BrokenLogError as error:
            hint = f"replace the file with a good copy, or stop before it with --at {moment_text(error.moment)}"
            raise BackupError(f"{error}: {hint}") from None
        yield file


def _gap_text(gap: Gap) -> str:
    changes = f"the changes after {moment_text(gap.start)} are unknown"
    if gap.end is None:
        return (
            f"{changes} ({gap.why}, and there is no later backup), so rows that were deleted after that time are "
            "missing"
        )
    return (
        f"{changes} until {moment_text(gap.end)} ({gap.why}). Rows that were deleted during that gap are exported "
        "with their values from before the gap, and rows that existed only during the gap are missing"
    )


class _LastDeletions:
    """Observes a timeline, and keeps the last deletion of each key with one of the prefixes."""

    def __init__(
        self, database: sqlite3.Connection, prefixes: tuple[str, ...], shapes: Shapes, progress: ProgressLine
    ) -> None:
        database.executescript(_SCHEMA)
        self._database, self._prefixes, self._shapes, self._progress = database, prefixes, shapes, progress
        self._execute = database.execute
        self.seen = SeenInstances(prefixes)
        self._loads = 0
        """How many whole states were loaded. A live key has in its column `load` the value at which it was last
        written, so a lower number after a load shows that the new state lacks the key."""
        self._bytes = 0

    async def load(self, state: BackupReader | Overlaid) -> None:
        """Take a whole state. The keys that it lacks were deleted."""
        head = state.head
        if head.app:
            raise BackupError(
                f"the backups contain the state of {head.app}, which has no rows to export. Use `restore` instead"
            )
        self._loads += 1
        for pairs in state.pairs():
            # `heads`, `ttls_ms` and `deadlines` describe the keys of this section. A backup without heads does not know
            # when each key was changed, so its own revision stands in.
            revisions = [*map(revision_of, state.heads)] or [head.revision] * len(pairs)
            for (key, value), revision in zip(pairs, revisions, strict=True):
                self._note(key, value)
                if key.startswith(self._prefixes):
                    deadline = _LEASED if key in state.ttls_ms else state.deadlines.get(key, 0)
                    self._execute(_PUT, (key_bytes(key), value, deadline, revision, self._loads))
            self._progress.show(0, self._bytes)
            # Ctrl-C cancels the task, which takes effect only at an `await`.
            await asyncio.sleep(0)
        self._delete(head.made_at, "load < ?", self._loads)

    def apply(self, change_set: ChangeSet, repeated: list[Span]) -> None:
        """Apply one change set. repeated: the ranges of keys whose deletions an earlier change set may already have
        reported."""
        for key, stored in change_set.changes.items():
            text = key_text(key)
            is_wanted = text.startswith(self._prefixes)
            if stored:
                kv = key_value(key, stored)
                self._note(text, kv.value)
                if is_wanted:
                    # The key was created after `change_set.after`, the revision at which the change set begins. So an
                    # older live row with this key was deleted within the change set.
                    if kv.create_revision > change_set.after:
                        self._delete(change_set.at, "key = ? AND revision < ?", key, kv.create_revision)
                    deadline = _LEASED if kv.lease else deadline_of(stored)
                    self._execute(_PUT, (key, kv.value, deadline, kv.mod_revision, self._loads))
            elif is_wanted and not self._delete(change_set.at, "key = ?", key):
                # The key was deleted, but was not live. Unless that deletion was seen before, we have missed its value.
                is_news = not any(start <= key < end for start, end in repeated)
                # We do not warn of a key outside of classes, because it may just have been a lock.
                if is_news and key_path_of(text) and self._is_exported(text):
                    self._execute("REPLACE INTO unseen VALUES (?)", (text,))
        # A sweep is a large delete, given as (start, end, revision). It removes all keys in that range that were last
        # changed up to that revision.
        for sweep in change_set.sweeps:
            self._delete(change_set.at, "key >= ? AND key < ? AND revision <= ?", *sweep)
        self._progress.show(0, self._bytes)

    def _note(self, key: str, value: bytes) -> None:
        """Note the shapes, the instance and the size of any key, even one that is not wanted."""
        self._shapes.add(key, value)
        self.seen.note(key)
        self._bytes += len(key) + len(value)

    def _delete(self, at: float, where: str, *arguments: object) -> int:
        """Delete the live keys that match the SQL condition `where`, and return their number.

        They move to `deleted`, unless they had expired by the time `at`. A deadline is in milliseconds, and 0 means
        none.
        """
        unexpired = f"SELECT key, value, deadline FROM live WHERE {where} AND deadline NOT BETWEEN 1 AND ?"
        self._execute(f"REPLACE INTO deleted {unexpired}", (*arguments, round(at * 1000)))
        return self._execute(f"DELETE FROM live WHERE {where}", arguments).rowcount

    def _is_exported(self, key: str) -> bool:
        """Whether a deleted key belongs in the export.

        Jobs do not, because a deleted job looks like a finished one. Of the schema, the shapes do, but the definitions
        of indexes do not, because a dropped index must stay away, and programs define their own. Transient keys, such
        as reservations, are never exported.
        """
        if key_path := key_path_of(key):
            return not self._shapes.is_job(key_path)
        return not is_transient_key(key) and (not is_schema(key) or "/~shape" in key)

    def write(self, file: BinaryIO, head: Head) -> None:
        """Write the deleted rows as a backup."""
        writer = BackupWriter(file, head)
        for key, value, deadline in self._execute("SELECT * FROM deleted ORDER BY key"):
            if self._is_exported(text := key_text(key)):
                writer.add([(text, value)], deadlines={text: deadline} if deadline else None)
        writer.end()
        file.flush()

    def warnings(self) -> Iterator[str]:
        """The line about rows of which the log has only the end, if there are any."""
        count, first = self._execute("SELECT count(*), min(key) FROM unseen").fetchone()
        if count:
            rows = counted(count, "row")
            yield (
                f"the log has no value for {rows} that existed only between two shipments of changes, such as "
                f"{escaped(first)}"
            )
