"""`backup` and `restore` where no cluster is needed: what is said, and how keys are put into batches."""

from __future__ import annotations

from io import BytesIO
from itertools import starmap
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import to_builtins

from actors.raft.apply import backups
from commands.backups import backup_source
from commands.backups.backup_source import ProgressLine
from commands.common.remote import Remote
from commands.restore import batches as restore_batches
from commands.restore.batches import BATCH_BYTES_MAX
from storage.backup.file_format import MAGIC, BackupError, Pair
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import (
    KEY_BYTES_MAX,
    TXN_OPS_MAX,
    VALUE_BYTES_MAX,
    Compare,
    Failed,
    Put,
    encode,
    put_if,
    put_many,
    txn,
)
from storage.kv.store import KeyValueStore
from tests.unit.commands.fakes import Play
from transport.client.errors import Unreachable
from transport.limits import COMMAND_BYTES_MAX


def test_a_revision_that_is_forgotten_is_one_line() -> None:
    """Without a view, more was written meanwhile than a server remembers: no gap, no mixture, but an end."""
    forgetful = SimpleNamespace(read=lambda _: encode(Failed("compacted", "", 70_000)))
    with pytest.raises(BackupError, match="no longer have revision 7, because too many changes"):
        backup_source.SourceCluster(Remote("server:1", None, 1, "table"))._page_of_list(forgetful, "k", 7)


@pytest.mark.parametrize("is_deleting", [False, True])
def test_a_backup_that_loses_its_view_holds_no_half_of_a_large_delete(
    is_deleting: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The view leaves out the keys that the delete has yet to remove. A list of the same revision shows them."""
    monkeypatch.setattr(etcd, "VISITS_MAX", 5 if is_deleting else 10)
    monkeypatch.setattr(backups, "PAGE_KEYS", 2)
    store = KeyValueStore()
    store.at_cluster_level(4)
    store.apply(put_many({f"{prefix}{number}": b"" for prefix in "ab" for number in range(10)}))
    store.apply(encode(etcd.DeleteRangeRequest(b"b", b"c")))

    def call(op: str, asked: Any = None) -> object:
        if op != "backup":
            return {"members": [], "status": {"cluster_id": "c", "doubt": "", "level": 10}}[op]
        if asked["start"]:
            raise Unreachable("the server has died")
        return to_builtins(backups.BackupView(store.keyspace).page(""), builtin_types=[bytes])

    client: Any = SimpleNamespace(call=call, read=store.read)
    source, pipe = backup_source.SourceCluster(Remote("server:1", None, 1, "table")), BytesIO()
    with pytest.raises(Unreachable):
        source._copy(client, pipe, ProgressLine("read"))
    store.advance(1)
    store.restore(store.snapshot())  # the next server does not know of the delete's steps

    if is_deleting:
        with pytest.raises(BackupError, match="large delete"):
            source._copy(client, pipe, ProgressLine("read"))
    else:
        assert source._copy(client, pipe, ProgressLine("read")).keys == 10


@pytest.mark.parametrize("force", [False, True])
def test_batches_are_commands_that_the_store_takes(force: bool) -> None:
    """Many small keys, long ones, and the largest value under the longest key."""
    pairs: list[Pair] = [(f"k{number:04}", b"v") for number in range(300)]
    pairs += [(f"{number:03}" + "ä" * 1_000, bytes(100_000)) for number in range(10)]
    pairs += [("z" * KEY_BYTES_MAX, bytes(VALUE_BYTES_MAX))]
    batches = [
        [row[:2] for row in rows] for rows in restore_batches._batches(starmap(restore_batches._RestoredRow, pairs))
    ]

    assert [pair for batch in batches for pair in batch] == pairs
    assert max(map(len, batches)) == TXN_OPS_MAX
    for batch in batches:
        puts = [Put(key, value) for key, value in batch]
        absent = [] if force else [Compare(key, "revision", "==", 0) for key, _ in batch]
        command = txn(absent, puts) if len(batch) > 1 else put_if(*batch[0], 0)
        assert len(command) <= (COMMAND_BYTES_MAX if len(batch) == 1 else BATCH_BYTES_MAX + TXN_OPS_MAX * 64)


def test_progress_in_a_pipe_is_lines(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Now and then, on stderr, without control characters."""
    monkeypatch.setattr(backup_source, "PROGRESS_LINES_S", 0.0)
    progress = ProgressLine("restored")
    progress.show(5, 3 << 20)
    progress.close()
    told = capsys.readouterr()
    assert told.out == ""
    assert told.err.startswith("restored: 5 keys, 3.0 MiB, ")
    assert "\r" not in told.err


def test_a_torn_backup_from_a_pipe(play: Play) -> None:
    """What is named is what the bytes came from, and no server is asked."""
    result = play.run("restore", "-", stdin=MAGIC)

    assert result.exit_code == 1
    assert result.stderr.startswith("error: stdin is damaged (it ends in the middle")
    assert not play.addresses
