"""serf.db holds the identity of this server, and the members that it knew. It is named after HashiCorp's Serf.

The file has one row about this server, and one for each member. Each row has a checksum. Failed members are kept too,
because a server that was alone when it stopped must still find the others.

Gossip sends the messages below to the persistence actor, which calls `SerfDb`. A write has two halves, so that a thread
can do the slow one: `prepare_write` runs the SQL statements, and returns a `Commit`, a function that ends the
transaction and waits for the disk.
"""

import sqlite3
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from storage.disk.sqlite_file import Commit, FreeSpace, SqliteFile, errors_of, row_checksum
from storage.errors import CorruptFile
from transport.util.decoding import decoder
from transport.wire import message

FILE_NAME = "serf.db"

_SCHEMA = (
    (
        "CREATE TABLE self (one INTEGER PRIMARY KEY CHECK (one = 1), id TEXT NOT NULL, name TEXT NOT NULL,"
        " boot INTEGER NOT NULL, incarnation INTEGER NOT NULL, clock INTEGER NOT NULL, cluster_id TEXT NOT NULL,"
        " has_left INTEGER NOT NULL, tags BLOB NOT NULL, given_tags BLOB NOT NULL, event_clock INTEGER NOT NULL,"
        " query_clock INTEGER NOT NULL, app TEXT NOT NULL, crc INTEGER NOT NULL)"
    ),
    (
        "CREATE TABLE members (id TEXT PRIMARY KEY, name TEXT NOT NULL, address TEXT NOT NULL, status TEXT NOT NULL,"
        " incarnation INTEGER NOT NULL, tags BLOB NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID"
    ),
)

_encode = msgspec.msgpack.Encoder(order="deterministic").encode
_decode_tags = decoder(dict[str, str])


class KnownMember(Struct, frozen=True):
    """A member as it was last seen."""

    id: str
    name: str
    address: str
    status: str
    incarnation: int
    tags: dict[str, str] = field(default_factory=dict)


class SerfState(Struct, frozen=True):
    """Everything serf.db holds: the row about this server, with its fields in the columns' order, and the members."""

    id: str
    """The server's id. It is random, and stays the same if the server's name or address changes."""
    name: str = ""
    boot: int = 0
    """How often the server has started."""
    incarnation: int = 0
    """The number by which gossip orders the news about this server. The server raises it to refute a suspicion. It must
    never decrease, so it is written before it is used."""
    clock: int = 0
    """An upper bound of the Lamport times that gossip has used, so that a restarted server uses none of them again."""
    cluster_id: str = ""
    left: bool = False
    """The server has left its cluster on purpose."""
    tags: dict[str, str] = field(default_factory=dict)
    """This server's tags, as others know them."""
    given_tags: dict[str, str] = field(default_factory=dict)
    """The --tag options of the last start. The next start compares its own with them, so that a tag which was changed
    while the server ran stays, unless its option has changed too."""
    event_clock: int = 0
    """The highest Lamport time of a user event that was heard."""
    query_clock: int = 0
    """The highest Lamport time of a query that was heard."""
    app: str = ""
    """The name of the state machine whose commands are in raft.db, "" before the first start."""
    members: list[KnownMember] = field(default_factory=list)


@message("serf.write", retry=False)
class SerfWrite(Struct, frozen=True):
    """What to change in serf.db. The fields are those of `SerfState`, and None leaves a field as it is.

    A sender that waits for an answer gets `SerfWritten` once the write is on the disk.
    """

    incarnation: int | None = None
    clock: int | None = None
    event_clock: int | None = None
    query_clock: int | None = None
    cluster_id: str | None = None
    left: bool | None = None
    name: str | None = None
    tags: dict[str, str] | None = None
    given_tags: dict[str, str] | None = None
    upsert: list[KnownMember] = field(default_factory=list)
    """The members to add or replace, by id. That happens before the members in `remove` are deleted."""
    remove: list[str] = field(default_factory=list)


_MONOTONIC_FIELDS = ("incarnation", "clock", "event_clock", "query_clock")
"""The fields that never decrease. A write with a lower value leaves them as they are."""
_REPLACED = ("cluster_id", "left", "name", "tags", "given_tags")
"""The fields in which the last write wins."""


def merged(*writes: SerfWrite) -> SerfWrite:
    """Merge a sequence of writes into one with the same effect."""
    members: dict[str, KnownMember | None] = {}  # None stands for a removed member.
    for write in writes:
        members |= {member.id: member for member in write.upsert}
        members |= dict.fromkeys(write.remove)
    return SerfWrite(
        **_outcome(*writes),
        upsert=[member for member in members.values() if member is not None],
        remove=[member_id for member_id, member in members.items() if member is None],
    )


def _outcome(*writes: SerfState | SerfWrite) -> dict[str, Any]:
    """The values that these writes leave in this server's row, by field. The present row may be given first."""
    outcome: dict[str, Any] = {}
    for write in writes:
        for name in (*_MONOTONIC_FIELDS, *_REPLACED):
            value = getattr(write, name)
            if value is not None:
                outcome[name] = max(value, outcome.get(name, value)) if name in _MONOTONIC_FIELDS else value
    return outcome


@message("serf.written")
class SerfWritten(Struct, frozen=True):
    """The write is on the disk, unless there is an `error`. The persistence actor then keeps it, and tries it again."""

    error: str = ""


@message("serf.load")
class SerfLoad(Struct, frozen=True):
    """Asks for everything serf.db holds (answer: `SerfLoaded`)."""


@message("serf.loaded")
class SerfLoaded(Struct, frozen=True):
    """Everything serf.db holds, each row checked."""

    state: SerfState


class SerfDb:
    """An open serf.db. Its methods wait for the disk, except that `prepare_…` leave the waiting to a `Commit`."""

    def __init__(self, path: Path) -> None:
        """Open an existing file. Raises CorruptFile or StorageError."""
        self._path = path
        self._file = SqliteFile(path, _SCHEMA)
        self._space = FreeSpace(self._file)
        self.fold_log = self._file.fold_log
        try:
            with errors_of(path):
                self.me = self._read_self()
                """What is known of this server itself, without the members."""
        except BaseException:
            self._file.abandon()
            raise

    @staticmethod
    def create(path: Path, server_id: str) -> None:
        """Create a serf.db without members."""
        SqliteFile.create(path, _SCHEMA, lambda connection: _put_self(connection, SerfState(server_id)))

    def begin(self, name: str, app: str) -> None:
        """Count a start of the server, under this name and with this state machine."""
        self._prepare(replace(self.me, boot=self.me.boot + 1, name=name, app=app), [], [])()  # This also commits.

    def load(self) -> SerfState:
        """Everything in the file. Raises CorruptFile when a row is damaged."""
        with errors_of(self._path):
            return replace(self.me, members=self._read_members())

    def write(self, write: SerfWrite) -> None:
        """One transaction, on the disk when this returns.

        After WriteError, nothing was stored. After SyncError, nobody knows what was, so close and reopen the file.
        """
        self.prepare_write(write)()

    def prepare_write(self, write: SerfWrite) -> Commit:
        """The first half of `write`, which returns the commit."""
        return self._prepare(replace(self.me, **_outcome(self.me, write)), write.upsert, write.remove)

    def check_intact(self) -> None:
        """Check that the file was not removed or replaced, and count its free pages. Raises FileGone, or as `write`."""
        self._file.check_intact()
        self._space.count_free_pages()

    @property
    def fold_error(self) -> str:
        """Why the last `fold_log` has failed, or "". Writes are refused until one succeeds."""
        return self._file.fold_error

    @property
    def can_shrink(self) -> bool:
        """Whether there are free pages to give back to the disk."""
        return self._space.has_surplus

    def prepare_shrink(self) -> Commit:
        """Give some free pages back to the disk. Returns the commit, and raises as `write`."""
        with self._file.preparation():
            self._space.give_back()

        def commit() -> None:
            self._file.commit()
            self._space.given_back()

        return commit

    def close(self) -> None:
        """Fold the WAL into the file and close. Raises StorageError when that fails, with the file closed."""
        self._file.close()

    def _prepare(self, me: SerfState, upsert: list[KnownMember], remove: list[str]) -> Commit:
        """Run the statements of a write. `self.me` changes only once the returned commit has reached the disk."""
        with self._file.preparation():
            if me != self.me:
                _put_self(self._file.connection, me)
            self._file.connection.executemany(
                "INSERT OR REPLACE INTO members VALUES (?, ?, ?, ?, ?, ?, ?)", map(_member_row, upsert)
            )
            self._file.connection.executemany("DELETE FROM members WHERE id = ?", [(gone,) for gone in remove])

        def commit() -> None:
            self._file.commit()
            self.me = me
            self._file.fold_long_log()

        return commit

    def _read_self(self) -> SerfState:
        rows = self._file.connection.execute("SELECT * FROM self").fetchall()
        if len(rows) != 1:
            raise CorruptFile(self._path, "the row with the identity of the server is missing")
        _, *fields, crc = rows[0]
        if row_checksum(*fields) != crc:
            raise CorruptFile(self._path, "the row with the identity of the server does not match its checksum")
        # These are `left`, `tags` and `given_tags`, which SQLite holds as a number and two blobs.
        fields[6:9] = bool(fields[6]), self._tags(fields[7]), self._tags(fields[8])
        return SerfState(*fields)

    def _read_members(self) -> list[KnownMember]:
        members = []
        for *fields, crc in self._file.connection.execute("SELECT * FROM members ORDER BY id").fetchall():
            if row_checksum(*fields) != crc:
                raise CorruptFile(self._path, f"the row of member {fields[1]!r} does not match its checksum")
            fields[-1] = self._tags(fields[-1])
            members.append(KnownMember(*fields))
        return members

    def _tags(self, encoded: bytes) -> dict[str, str]:
        try:
            return _decode_tags(encoded)
        except ValueError as error:
            raise CorruptFile(self._path, f"the tags of a member do not decode: {error}") from None


def _put_self(connection: sqlite3.Connection, me: SerfState) -> None:
    first = (me.id, me.name, me.boot, me.incarnation, me.clock, me.cluster_id, int(me.left))
    fields = (*first, _encode(me.tags), _encode(me.given_tags), me.event_clock, me.query_clock, me.app)
    connection.execute(
        "INSERT OR REPLACE INTO self VALUES (1, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (*fields, row_checksum(*fields)),
    )


def _member_row(member: KnownMember) -> tuple[str | int | bytes, ...]:
    fields = (member.id, member.name, member.address, member.status, member.incarnation, _encode(member.tags))
    return (*fields, row_checksum(*fields))
