"""The file of a backup: what was written is read, and no damage of any kind passes for a backup."""

from __future__ import annotations

import gzip
import random
import struct
from hashlib import sha256
from io import BytesIO
from zlib import crc32

import pytest
from zstandard import ZstdCompressor

from actors.raft.apply import backups
from actors.raft.apply.backups import UNREAD_S, VIEWS_MAX, Views
from storage.backup.file_format import SECTION_BYTES_MAX, BackupError, BackupReader, BackupWriter, Head, Pair
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import encode, put, put_many
from storage.kv.state.keyspace import Keyspace
from storage.kv.store import KeyValueStore

PAGES: list[list[Pair]] = [[("a", b"1"), ("ä/b", b"\xff\x00")], [("c", b"")], [("d", bytes(5_000))]]
HEAD = Head(17, "c1", 1.5, "1.0")


def written(*, with_digest: bool = False, compress: bool = False) -> bytes:
    """A backup of three pages."""
    file = BytesIO()
    writer = BackupWriter(file, HEAD, with_digest=with_digest, compress=compress)
    for page in PAGES:
        writer.add(page)
    writer.end()
    return file.getvalue()


def read(data: bytes) -> list[Pair]:
    """All of it."""
    return [pair for page in BackupReader(BytesIO(data), "file").pairs() for pair in page]


def test_what_was_written_is_read() -> None:
    """Keys in any script, values of any bytes."""
    assert read(written()) == [pair for page in PAGES for pair in page]
    assert BackupReader(BytesIO(written()), "file").head == HEAD


def test_a_backup_for_etcds_clients_ends_with_its_digest() -> None:
    """They know it by the size.  The padding and the digest are checked too."""
    whole = written(with_digest=True)

    assert read(whole) == read(written())
    assert (len(whole) % 512, whole[-32:]) == (32, sha256(whole[:-32]).digest())
    for at in (-33, -1):
        damaged = bytearray(whole)
        damaged[at] ^= 1
        with pytest.raises(BackupError, match="SHA-256"):
            read(bytes(damaged))


def test_a_backup_is_compressed_unless_it_is_for_etcds_clients():
    assert read(written(compress=True)) == read(written())
    assert len(written(compress=True)) < 300 < 5_000 < len(written())
    assert written().startswith(b"QUORATE BACKUP 1\n")
    assert written(compress=True, with_digest=True) == written(with_digest=True)


@pytest.mark.parametrize("states_size", [True, False])
def test_a_block_is_not_unpacked_unless_it_is_known_to_be_small(states_size):
    frame = ZstdCompressor(write_content_size=states_size).compress(bytes(SECTION_BYTES_MAX + 1))
    with pytest.raises(BackupError, match="a block that unpacks to"):
        read(b"QUORATE BACKUP 4\n" + struct.pack(">II", len(frame), crc32(frame)) + frame)


@pytest.mark.parametrize(("with_digest", "compress"), [(False, False), (True, False), (False, True)])
def test_a_backup_cut_off_anywhere_is_refused(with_digest: bool, compress: bool) -> None:
    """At every byte: the end alone says that nothing is missing."""
    whole = written(with_digest=with_digest, compress=compress)
    for length in range(len(whole)):
        with pytest.raises(BackupError, match="file is"):
            read(whole[:length])
    with pytest.raises(BackupError, match="something follows"):
        read(whole + b"\0")


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "it is empty"),
        (gzip.compress(written()), "it is compressed; unpack it with gunzip first"),
        (written().replace(b"\n", b"\r\n"), "a program that expects text has changed it"),
        (written().decode("latin-1").encode("utf-16"), "a program that expects text has changed it"),
        (b"QUORATE BACKUP 9\n" + written()[17:], "it is of a later release"),
        (b"hello", "it does not begin with 'QUORATE BACKUP'"),
    ],
)
def test_what_became_of_a_backup(data: bytes, why: str) -> None:
    """On its way over other machines."""
    with pytest.raises(BackupError, match=f"^file is not a backup that this release can read: {why}"):
        read(data)


@pytest.mark.parametrize("compress", [False, True])
def test_a_changed_byte_is_found(seed: int, compress: bool) -> None:
    """One bit of any byte, the first hundred and a thousand others."""
    rng = random.Random(seed)
    whole = written(compress=compress)
    for at in [*range(100), *rng.choices(range(len(whole)), k=1_000)]:
        damaged = bytearray(whole)
        damaged[at] ^= 1 << rng.randrange(8)
        with pytest.raises(BackupError):
            read(bytes(damaged))


def test_blocks_in_another_order_are_refused() -> None:
    """Each is sound by itself; their checksums hang together."""
    whole = written()
    blocks, at = [], len(b"QUORATE BACKUP 1\n")
    magic = whole[:at]
    while at < len(whole):
        end = at + 8 + int.from_bytes(whole[at : at + 4], "big")
        blocks.append(whole[at:end])
        at = end
    head, first, second, third, last = blocks
    for order in ([head, second, first, third, last], [head, first, third, last], [head, first, first, second, last]):
        with pytest.raises(BackupError, match="checksum"):
            read(magic + b"".join(order))


def test_views_of_abandoned_backups_are_dropped() -> None:
    """When more backups begin, and after a while."""
    keys, views = Keyspace(), Views()
    for key in (b"a", b"b", b"c", b"d"):
        keys.put(1, key, bytes(1 << 20))
    for number in range(VIEWS_MAX + 1):
        views.page(0.0, number, "", keys)
    assert views.page(1.0, 0, "b", keys) is None
    assert views.page(1.0, 1, "b", keys) is not None
    views.expire(UNREAD_S)
    assert [*views.open] == [1]


def test_a_backup_has_no_half_of_a_large_delete(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restore would not finish it. Keys that were written since stay, and a page passes a bounded number."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 1)
    monkeypatch.setattr(backups, "PAGE_KEYS", 2)
    store = KeyValueStore()
    store.at_cluster_level(4)
    store.apply(put_many(dict.fromkeys(["a", *(f"b/{number}" for number in range(7)), "c"], b"")))
    store.apply(encode(etcd.DeleteRangeRequest(b"b/", b"b0")))
    store.apply(put("b/5", b"later"))
    view, file = backups.BackupView(store.keyspace), BytesIO()
    store.advance(1)
    writer, pages = BackupWriter(file, HEAD), [view.page("")]
    while pages[-1].next:
        pages.append(view.page(pages[-1].next))
    for page in pages:
        writer.add(page.pairs, page.ttls_ms, page.heads)
    writer.end()

    assert (read(file.getvalue()), len(pages)) == ([("a", b""), ("b/5", b"later"), ("c", b"")], 4)
