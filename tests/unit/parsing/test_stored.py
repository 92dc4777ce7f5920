"""What is kept in files: snapshots, backups, write-ahead logs, members, local clusters.  No damage is taken for data,
or ends in anything but the error that says so."""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from io import BytesIO
from pathlib import Path
from random import Random
from zlib import crc32

import msgspec
import pytest

from commands.local_cluster import LocalCluster, LocalClusterError, LocalServer, Settings
from storage.backup.file_format import BackupError, BackupReader, BackupWriter, Head, Pairs, Trailer
from storage.disk import data_dir as dir_lock
from storage.disk.serf_db import KnownMember, SerfDb, SerfWrite
from storage.disk.sqlite_file import row_checksum
from storage.disk.wal import check_wal, generation_of
from storage.errors import BadSnapshotError, CorruptFile, DataDirError
from storage.kv.messages.protocol import delete, encode, grant, put
from storage.kv.store import KeyValueStore
from storage.sessions import SavedSession, read_sessions, write_sessions
from tests.unit.parsing.anything import damaged, value_of
from transport.protocol import SESSION_ID_BYTES


def store_of(rng: Random) -> KeyValueStore:
    """A store with keys, a past and leases."""
    store = KeyValueStore()
    for number in range(rng.randint(0, 30)):
        key = rng.choice("abcüé") * rng.randint(1, 3)
        store.apply(rng.choice([put(key, rng.randbytes(9)), delete(key), grant(1_000 + number)]))
    return store


def in_pieces(data: bytes, rng: Random) -> list[bytes]:
    """Cut anywhere."""
    at = rng.randint(0, len(data))
    return [data[:at], data[at:]]


def restored(chunks: Iterable[bytes]) -> bytes:
    """The snapshot of a store that was set to one."""
    store = KeyValueStore()
    store.restore(chunks)
    return b"".join(store.snapshot())


def test_a_store_is_what_its_snapshot_says(seed: int) -> None:
    """However the snapshot was cut into chunks."""
    rng = Random(seed)
    for _ in range(100):
        snapshot = b"".join(store_of(rng).snapshot())
        assert restored(in_pieces(snapshot, rng)) == snapshot


def sessions_of(rng: Random) -> list[SavedSession]:
    """Some sessions with their outcomes."""
    made = value_of(list[SavedSession], rng)
    return [(rng.randbytes(SESSION_ID_BYTES), first, outcomes) for _, first, outcomes in made]


def test_sessions_are_what_their_snapshot_says(seed: int) -> None:
    """And the application's own chunks follow untouched."""
    rng = Random(seed)
    for _ in range(100):
        records, number, time_ms = sessions_of(rng), rng.getrandbits(64), rng.getrandbits(64)
        *read, rest = read_sessions([*write_sessions(number, time_ms, records), b"its", b"own"], list)
        assert (read, list(rest)) == ([number, time_ms, records], [b"its", b"own"])


@pytest.mark.parametrize(
    ("make", "read"),
    [
        (lambda rng: b"".join(store_of(rng).snapshot()), restored),
        (lambda rng: b"".join(write_sessions(7, 9, sessions_of(rng))), lambda chunks: read_sessions(chunks, list)),
    ],
    ids=["store", "sessions"],
)
def test_no_damage_to_a_snapshot_is_taken_for_data(
    seed: int, make: Callable[[Random], bytes], read: Callable[[Iterable[bytes]], object]
) -> None:
    """Also where its checksum is right: that of a writer who was wrong, then."""
    rng = Random(seed)
    for _ in range(300):
        snapshot = make(rng)
        broken = damaged(snapshot, rng)
        if broken != snapshot:
            with pytest.raises(BadSnapshotError):
                read([broken])
        content = damaged(snapshot[:-4], rng)
        try:
            read([content + crc32(content).to_bytes(4, "big")])
        except BadSnapshotError:
            continue


def test_a_backup_is_read_as_it_was_written(seed: int) -> None:
    """Its head and every pair; of a damaged one nobody is told that it was whole."""
    rng = Random(seed)
    for _ in range(150):
        pages = value_of(list[list[tuple[str, bytes]]], rng)
        head = value_of(Head, rng)
        file = BytesIO()
        writer = BackupWriter(file, head)
        for page in pages:
            writer.add(page)
        writer.end()
        reader = BackupReader(BytesIO(file.getvalue()), "a file")
        assert (reader.head, list(reader.pairs())) == (head, pages)

        broken = damaged(file.getvalue(), rng)
        if broken != file.getvalue():
            with pytest.raises(BackupError, match="a file"):
                list(BackupReader(BytesIO(broken), "a file").pairs())


class UncheckedPairs(Pairs, tag="pairs", frozen=True):
    """A block whose heads need not fit its keys."""

    def __post_init__(self) -> None:
        pass


def test_any_block_of_a_backup(seed: int) -> None:
    """With a checksum that is right."""
    rng = Random(seed)
    for _ in range(300):
        file = BytesIO(b"QUORATE BACKUP 1\n")
        file.seek(0, 2)
        crc = 0
        for kind in (Head, UncheckedPairs, Trailer):
            block = damaged(encode(value_of(kind, rng)), rng) if rng.random() < 0.5 else encode(value_of(kind, rng))
            crc = crc32(block, crc)
            file.write(struct.pack(">II", len(block), crc) + block)
        file.seek(0)
        try:
            list(BackupReader(file, "a file").pairs())
        except BackupError:
            continue


@pytest.fixture
def database(tmp_path: Path) -> Path:
    """A database with a log of several transactions beside it, as a kill leaves them."""
    source, copy = tmp_path / "source", tmp_path / "db"
    connection = sqlite3.connect(source, isolation_level=None)
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute("CREATE TABLE t (a)")
    for number in range(4):
        connection.execute("INSERT INTO t VALUES (?)", [b"x" * 900 * number])
    copy.write_bytes(source.read_bytes())
    copy.with_name("db-wal").write_bytes(source.with_name("source-wal").read_bytes())
    connection.close()
    return copy


def test_any_write_ahead_log_is_sound_or_corrupt(database: Path, seed: int) -> None:
    """A damaged one, and one whose header says what no database has, with a checksum that is right."""
    rng, path = Random(seed), database.with_name("db-wal")
    sound = path.read_bytes()
    check_wal(database)
    for _ in range(100):
        size = rng.choice([0, 1, 7, 24, 512, 4096, 65_536, 2**32 - 1, rng.getrandbits(32)])
        head = struct.pack(">6I", 0x377F0683, 3007000, size, 0, 1, 2)
        first = second = 0
        for one, other in struct.iter_unpack(">2I", head):
            first = (first + one + second) % 2**32
            second = (second + other + first) % 2**32
        for wal in (damaged(sound, rng), head + struct.pack(">2I", first, second) + sound[32:]):
            path.write_bytes(wal)
            try:
                check_wal(database)
            except CorruptFile:
                continue


def test_any_first_page_has_a_generation_or_none(seed: int) -> None:
    """Of any length."""
    rng = Random(seed)
    for _ in range(200):
        generation = rng.getrandbits(32)
        page = b"SQLite format 3\0".ljust(40, b"\1") + generation.to_bytes(4, "big") + bytes(56)
        assert generation_of(page) == generation
        assert generation_of(rng.randbytes(rng.randint(0, 100))) is None


def test_members_are_read_as_they_were_written(tmp_path: Path, seed: int) -> None:
    """With any names and tags, at the next start."""
    rng, path = Random(seed), tmp_path / "serf.db"
    SerfDb.create(path, "id")
    members, tags = dict[str, KnownMember](), dict[str, str]()
    for _ in range(30):
        write = value_of(SerfWrite, rng)
        members |= {member.id: member for member in write.upsert}
        members = {key: member for key, member in members.items() if key not in write.remove}
        tags = tags if write.tags is None else write.tags
        with closing(SerfDb(path)) as db:
            db.write(write)
        with closing(SerfDb(path)) as db:
            state = db.load()
        assert (state.members, state.tags) == ([members[key] for key in sorted(members)], tags)


def test_any_tags_in_serf_db(tmp_path: Path, seed: int) -> None:
    """With a checksum that is right, of a member and of this server."""
    rng, path = Random(seed), tmp_path / "serf.db"
    SerfDb.create(path, "id")
    for _ in range(40):
        tags = damaged(encode(value_of(dict[str, str], rng)), rng)
        member = ("m", "name", "127.0.0.1:1", "alive", 1, tags)
        with closing(SerfDb(path)) as db:
            execute = db._file.connection.execute
            execute("INSERT OR REPLACE INTO members VALUES (?, ?, ?, ?, ?, ?, ?)", (*member, row_checksum(*member)))
            with suppress(CorruptFile):
                db.load()


def test_any_record_of_a_local_cluster(tmp_path: Path, seed: int) -> None:
    """It is read, or the line says what to do."""
    rng = Random(seed)
    (tmp_path / "cluster.json").write_text('{"of a later release": ' + "[" * 50_000)
    with pytest.raises(LocalClusterError, match="servers by hand"):
        LocalCluster(tmp_path).read()
    for _ in range(100):
        record = {"settings": value_of(Settings, rng), "servers": value_of(list[LocalServer], rng)}
        (tmp_path / "cluster.json").write_bytes(msgspec.json.encode(record))
        local = LocalCluster(tmp_path).read()
        assert (local.settings, local.servers) == (record["settings"], record["servers"])

        (tmp_path / "cluster.json").write_bytes(damaged(msgspec.json.encode(record), rng))
        try:
            LocalCluster(tmp_path).read().running()
        except LocalClusterError as error:
            assert "servers by hand" in str(error)  # noqa: PT017 - some are read


def test_any_owner_prefix_of_who_has_a_directory(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a server that cannot be seen, in another container say: it is in use, whatever stands in the lock."""
    monkeypatch.setattr(dir_lock, "lock_holders", lambda _: {})
    rng = Random(seed)
    lock = dir_lock.DirLock(tmp_path)
    for mark in (b"", b"\0" * 9, b"../self", *(damaged(b"12345\n", rng) for _ in range(100))):
        (tmp_path / dir_lock.LOCK_FILE).write_bytes(mark)
        with pytest.raises(DataDirError, match="is in use by"):
            dir_lock.DirLock(tmp_path)
    lock.give_back()
