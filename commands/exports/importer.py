"""Writes the rows of a file in batches, beside the application's traffic.

Each batch is an optimistic transaction, like a command of a replicated class. So indexes, counts and watches follow,
and a running call that has read one of the rows runs again.
"""

from __future__ import annotations

import re
import secrets
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import islice
from typing import Final

from msgspec import Struct

from commands.backups.backup_source import Progress
from commands.exports.checked_file import CheckedFile
from commands.exports.lines import Line, LineError
from commands.exports.row_check import Misfit, RowCheck, path_in
from commands.exports.rows import Place, Row, Shapes, counts_as_row, is_passing, is_schema, place_of, shape_keys
from commands.exports.store import Store
from commands.exports.unique import UniqueValues
from storage.kv.messages.commit_protocol import TimedCommit, WideTicket
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.protocol import encode, put_error, shown
from storage.kv.state.claims import Name, state_prefix
from storage.kv.state.timers import EXPIRY_MAX_MS, moves
from storage.kv.tables.reservations import RESERVATIONS_KEY
from transport.client.errors import Refused
from transport.limits import COMMAND_BYTES_MAX
from transport.util.text import counted

_BATCH_ROWS: Final = 500
_BATCH_BYTES: Final = 256 << 10
_IS_INTEGER: Final = re.compile(rb"-?[0-9]{1,20}").fullmatch
_HOLD_MS: Final = 500
_SAME_DEADLINE_MS: Final = 2_000
"""A commit says how long a row has left, so the deadline moves by the time that the commit takes."""


class Options(Struct, frozen=True):
    """Those of the command."""

    overwrite: bool
    jobs: bool
    not_unique: tuple[str, ...]
    dry_run: bool


class Counts(Struct):
    """What became of the rows. kept: the store has another value, which stays. jobs: those that were left out."""

    added: int = 0
    overwritten: int = 0
    unchanged: int = 0
    kept: int = 0
    expired: int = 0
    jobs: int = 0
    taken: int = 0


class Importer:
    """One import."""

    def __init__(self, store: Store, file: CheckedFile, shapes: Shapes, options: Options) -> None:
        """shapes: those of the file. The store's take their place."""
        self.counts = Counts()
        self._store, self._file, self._shapes, self._options = store, file, shapes, options
        self._unique = UniqueValues(store, file, shapes, options.not_unique, is_dry=options.dry_run)
        self._owner = secrets.randbits(53)

    def check(self) -> list[str]:
        """Returns a warning for each kind of row that its class may not read.

        Raises LineError for a row that it cannot read, and Refused unless the key file allows the whole import.
        """
        self._read_shapes()
        check, first, counts = RowCheck(self._shapes), dict[object, str](), Counter[object]()
        for line in self._file.lines():
            if self._store.is_limited and (row := self._as_written(line.row)):
                self._check_rights(row)
            if (place := place_of(line.row.key)) and (misfit := self._check_fit(check, line, place)):
                kind = place.name, place.field, path_in(misfit.why), misfit.doubt
                first.setdefault(kind, f"line {line.number}: {line.row.key}: {misfit.why:.300}; {misfit.doubt}")
                counts[kind] += 1
        return [f"{text} ({counted(counts[kind], 'such row')})" for kind, text in first.items()]

    def _read_shapes(self) -> None:
        instances = self._file.instances()
        while keys := {key for folder in islice(instances, _BATCH_ROWS) for key in shape_keys(folder)}:
            allowed = [key for key in sorted(keys) if not self._store.why_not("read", key)]
            for key, value in zip(allowed, self._store.values(allowed), strict=True):
                if value:
                    self._shapes.add(key, value)

    def _check_fit(self, check: RowCheck, line: Line, place: Place) -> Misfit | None:
        number, (key, value, _), is_verbatim = line
        if not (field := check.of(place)):
            return None
        if not is_verbatim and (value := field.with_exact_decimals(value)) != line.row.value:
            if refusal := put_error(key, value):
                raise LineError(number, refusal.message)
            self._file.set_value(key, value)
        if not (misfit := field.misfit(place.row or "", value)) or not self._as_written(line.row):
            return None
        if not (misfit.doubt or is_verbatim):
            raise LineError(number, f"the class cannot read {key:.120}: {misfit.why:.220}; correct or remove the line")
        return Misfit(misfit.why, misfit.doubt or "the class cannot read it, but the line gives it as it was stored")

    def _check_rights(self, row: Row) -> None:
        if why := self._store.why_not("read" if self._options.dry_run else "write", row.key):
            raise Refused(f"the key file {why}: use another one, or choose rows with --prefix")
        place = place_of(row.key)
        if not place or not place.is_row or place.field in self._options.not_unique or self._shapes.is_job(place):
            return
        if self._store.why_not("read", place.index_folder):
            raise Refused(
                f"the key file cannot see the indexes of {shown(place.table)}: use one for the whole instance, or add "
                f"--not-unique {place.field} if the table has no unique values"
            )

    def run(self) -> None:
        """Write the rows. Those that are skipped for a unique value are then `blocked` in the file."""
        counts, done, size = self.counts, 0, 0
        with closing(Progress("compared" if self._options.dry_run else "imported")) as progress:
            for rows in _batches([row] for row in self._wanted()):
                self._write(rows)
                done, size = done + sum(counts_as_row(row.key) for row in rows), size + _size_of(rows)
                progress.show(done, size)
        # A later batch may have freed a value, or rows may have to swap theirs.
        while before := counts.taken:
            counts.taken = 0
            for rows in _batches(self._file.unblock(_BATCH_ROWS)):
                self._write(rows)
            if counts.taken == before:
                break

    def _wanted(self) -> Iterator[Row]:
        for row in self._file.rows():
            if written := self._as_written(row):
                yield written
            elif (place := place_of(row.key)) and place.state != "errors":
                self.counts.jobs += 1

    def _as_written(self, row: Row) -> Row | None:
        """None for a row that is left out."""
        # The application stores its shapes and indexes again.
        if is_passing(row.key) or (is_schema(row.key) and self._store.why_not("write", row.key)):
            return None
        if (place := place_of(row.key)) and self._shapes.is_job(place):
            return _unclaimed(row, place) if self._options.jobs else None
        return row

    def _write(self, rows: list[Row]) -> None:
        losses = 0
        while not self._try(rows, losses):
            losses += 1
            if losses > 2 and len(rows) > 1:
                self._write(rows[: len(rows) // 2])
                self._write(rows[len(rows) // 2 :])
                return

    def _try(self, rows: list[Row], losses: int) -> bool:
        """Returns False if the batch has met a conflict, or is too large."""
        store, keys = self._store, [row.key for row in rows]
        if any(row.deadline for row in rows) and not self._options.dry_run:
            store.ask_time()
        stored = store.deadlines(keys)
        before = dict(zip(keys, store.values(keys), strict=True))
        fates = {row.key: self._fate(row, before[row.key], at) for row, at in zip(rows, stored.deadlines, strict=True)}
        writes = [row for row in rows if fates[row.key] in ("added", "overwritten")]
        verdict = self._unique.judge(writes, before)
        writes = [row for row in writes if row.key not in verdict.blocked]
        if self._options.dry_run:
            self._unique.pretend(writes)
        elif writes:
            now_ms = store.now_ms()
            timed = [row for row in writes if row.deadline or before[row.key] is not None]
            commit = TimedCommit(
                stored.header.revision,
                present=verdict.present,
                absent=[row.key for row in writes if before[row.key] is None],
                lookups=verdict.lookups,
                writes={row.key: row.value for row in writes},
                expiries={key: at and min(max(at - now_ms, 1), EXPIRY_MAX_MS) for key, _, at in timed},
                ticket=self._ticket(writes, _HOLD_MS if losses else 0),
            )
            if len(rows) > 1 and len(encode(commit)) > COMMAND_BYTES_MAX:
                return False
            if retry := store.commit(commit):
                time.sleep(retry.wait_ms / 1000)
                return False
        for key, why in verdict.blocked.items():
            self._file.block(key, *why)
            fates[key] = "taken"
        for row in rows:
            self._count(row, fates[row.key], before[row.key])
        return True

    def _count(self, row: Row, fate: str, stored: bytes | None) -> None:
        if counts_as_row(row.key):
            setattr(self.counts, fate, getattr(self.counts, fate) + 1)
        if stored is None or stored == row.value or not (place := place_of(row.key)) or place.row is not None:
            return
        # The larger number is right for an id and wrong for a balance, so the user has to choose.
        advice = "; if it counts ids, raise it to {}, or new rows overwrite others"
        if _IS_INTEGER(stored) and _IS_INTEGER(row.value):
            old, new = int(stored), int(row.value)
            if fate == "kept":
                self._file.warn(f"{row.key} stays {old}, and the file has {new}" + advice.format(new) * (old < new))
            elif fate == "overwritten" and new < old:
                self._file.warn(f"{row.key} goes back from {old} to {new}" + advice.format(old))
        elif fate == "kept":
            self._file.warn(f"{row.key} stays as it is, and the file has another value")

    def _fate(self, row: Row, value: bytes | None, deadline: int) -> str:
        """The field of `Counts` for a row, given what the store has."""
        # A delayed job whose time is over joins its queue.
        if row.deadline and row.deadline <= self._store.now_ms() and not moves(key_bytes(row.key)):
            return "expired"
        if value is None:
            return "added"
        if value == row.value and abs(deadline - row.deadline) <= _SAME_DEADLINE_MS:
            return "unchanged"
        return "overwritten" if self._options.overwrite and not is_schema(row.key) else "kept"

    def _ticket(self, rows: list[Row], hold_ms: int) -> WideTicket | None:
        """With reservations neither the application's calls nor the import can starve."""
        keys = [folder + RESERVATIONS_KEY for folder in sorted({_instance_of(row.key) for row in rows}) if folder]
        keys = [key for key in keys if not self._store.why_not("write", key)]
        return WideTicket(keys[0], self._owner, hold_ms, other_keys=keys[1:]) if keys else None


def _instance_of(key: str) -> str:
    return place.folder if (place := place_of(key)) else ""


def _unclaimed(row: Row, place: Place) -> Row:
    """A job without its claim: at its place in the queue, or else due at once."""
    if place.state == "claimed" and (name := Name.of_claim(place.row or "")).place:
        return Row(f"{place.table}{name}", row.value)
    if place.state == "claimed" or (place.state == "delayed" and not row.deadline):
        return Row(f"{state_prefix(place.table, 'delayed')}{place.row}", row.value, 1)
    return row


def _size_of(rows: list[Row]) -> int:
    return sum(len(row.key) + len(row.value) for row in rows)


def _batches(groups: Iterable[list[Row]]) -> Iterator[list[Row]]:
    """The rows of a group stay together."""
    batch, size = list[Row](), 0
    for group in groups:
        more = _size_of(group)
        if batch and (len(batch) + len(group) > _BATCH_ROWS or size + more > _BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch += group
        size += more
    if batch:
        yield batch
