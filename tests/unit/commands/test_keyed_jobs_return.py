"""After an import or a restore in batches, each key has one waiting job, which `cancel` finds."""

from contextlib import closing
from io import BytesIO
from unittest.mock import AsyncMock, MagicMock

import pytest

from commands.exports.checked_file import CheckedFile
from commands.exports.command import _BackupRows
from commands.exports.import_client import ImportClient
from commands.exports.importer import Importer, ImportOptions
from commands.exports.lines import FileRow
from commands.exports.rows import ExportRow, Shapes
from commands.restore import batches as restore_batches
from quorate.memory import memory_of
from quorate.testing import MemoryClient
from storage.backup.file_format import BackupReader, BackupWriter, Head
from storage.backup.upload import BackupSummary
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.protocol import encode
from tests.support.keyed_jobs import Pages, job_keys


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


def rows_of(client):
    keys = memory_of(client).store.keyspace
    return [
        ExportRow(key, client.kv.get(key).value, keys.wall_deadline(keys.stored(key.encode())))
        for key in job_keys(client)
    ]


def import_jobs(client, rows):
    options = ImportOptions(overwrite=False, jobs=True, unreadable=False, not_unique=(), dry_run=False)
    with closing(CheckedFile()) as file:
        file.add(FileRow(number, row, False) for number, row in enumerate(rows))
        importer = Importer(ImportClient(client, None), file, Shapes(), options)
        importer.run()
    return importer.counts


def block_a_job(client):
    """Leaves "a 1" claimed, "a 2" blocked by that claim, and "b" ready."""
    pages = Pages.on(client)
    for number in 1, 2:
        pages.add(f"a {number}")
        client.propose(encode(Claim(pages.jobs.prefix, 5_000, [f"token{number}"])))
    pages.add("b")
    assert pages.ready() == ["b"]
    return pages


def backup_of(rows):
    writer = BackupWriter(file := BytesIO(), Head(1, "cluster", 0, ""))
    writer.add([row[:2] for row in rows], deadlines={row.key: row.deadline for row in rows if row.deadline})
    writer.end()
    file.seek(0)
    return file


@pytest.mark.parametrize("delay_s", [0, 60])
def test_an_import_brings_back_a_job_that_was_deleted_by_hand(client, delay_s):
    (pages := Pages.on(client)).add("a", delay_s=delay_s)
    job = rows_of(client)[0]
    client.kv.delete(job.key)
    import_jobs(client, [job])
    client.advance(600)
    assert pages.ready() == ["a"]


def test_a_blocked_job_is_ready_at_its_place_after_an_import(client):
    pages, rows = block_a_job(client), rows_of(client)
    client.clear()
    import_jobs(client, rows)
    assert pages.ready() == ["a 2", "b"]
    assert ([*map(pages.cancel, "ab")], job_keys(client)) == ([True, True], [])


def test_an_imported_job_still_waits_for_a_running_job_with_its_key(client):
    pages = block_a_job(client)
    (blocked,) = [row for row in rows_of(client) if "/blocked/" in row.key]
    assert import_jobs(client, [blocked]).unchanged == 1
    client.kv.delete(blocked.key)
    assert import_jobs(client, [blocked]).added == 1
    client.propose(encode(Claim(pages.jobs.prefix, 5_000, ["token3"])))
    assert blocked.key in job_keys(client)


@pytest.mark.parametrize("later", [[], ["a 3"]])
def test_an_export_leaves_out_a_running_job_that_was_cancelled(client, later):
    pages = block_a_job(client)
    client.propose(encode(Claim(pages.jobs.prefix, 5_000, ["token3"])))
    assert [*map(pages.cancel, "ab")] == [True, False]
    pages.add(*later)
    rows = [*_BackupRows(backup_of(rows_of(client)), "the backup", ("",), Shapes()).rows("written")]
    client.clear()
    import_jobs(client, rows)
    assert pages.ready() == ["b", *later]


def test_an_import_of_two_joined_exports_leaves_one_job(client):
    pages, jobs = Pages.on(client), []
    for job in "a 1", "a 2":
        pages.add(job, delay_s=60)
        jobs.append(rows_of(client)[0])
    client.clear()
    import_jobs(client, jobs)
    assert (pages.cancel("a"), job_keys(client)) == (True, [])


@pytest.mark.parametrize("mode", ["empty", "force", "replace"])
async def test_jobs_that_fall_due_during_a_restore_in_batches_keep_their_keys(client, monkeypatch, mode):
    (pages := Pages.on(client)).add("a 1")
    client.propose(encode(Claim(pages.jobs.prefix, 1_000, ["token"])))
    pages.add("a 2", "b", delay_s=1)
    backup = backup_of(rows_of(client))
    client.clear()

    async def send_slowly(_verb, rows, send):
        for row in rows:
            await send([row])
            client.advance(2)

    monkeypatch.setattr(restore_batches, "_send", send_slowly)
    monkeypatch.setattr(restore_batches, "_raise_revision", AsyncMock())
    remote, survey = MagicMock(cluster_client=client.async_client), BackupSummary(BackupReader(backup, "the backup"))
    present = backup_of([]) if mode == "replace" else None
    await restore_batches._restore(remote, backup, survey, present, force=mode == "force")
    assert sorted(pages.ready()) == ["a 2", "b"]
    assert ([*map(pages.cancel, "ab")], job_keys(client)) == ([True, True], [])
