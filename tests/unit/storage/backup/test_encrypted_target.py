"""An encrypted target gives back what a holder of the key has stored under that name, and nothing else."""

import os
from io import BytesIO
from unittest import mock

import pytest

from storage.backup.encrypted_target import BackupKeyring, EncryptedTarget
from storage.backup.encryption import MESSAGE_BYTES, BackupKey, load_backup_key
from storage.backup.file_format import FORGED, BackupKeyError
from storage.backup.folder_target import FolderTarget
from storage.backup.target import LostRaceError, TargetError
from tests.support.memory_target import MemoryTarget
from transport import keys
from transport.key_text import one_line

FIRST, SECOND, THIRD = (BackupKey(digit * 16, digit.encode() * 32) for digit in "123")


async def begun(inner, key, old=None):
    target = EncryptedTarget(inner, BackupKeyring(key, old))
    await target.begin(key)
    return target


async def content(target, name):
    await target.entries()
    await target.download(name, file := BytesIO())
    return file.read()


@pytest.mark.parametrize("size", [0, 1, MESSAGE_BYTES - 1, MESSAGE_BYTES, 33 * MESSAGE_BYTES + 1])
async def test_a_file_comes_back_whole_or_not_at_all(tmp_path, size):
    target, data = await begun(FolderTarget(tmp_path), FIRST), os.urandom(size)
    await target.upload("file", BytesIO(data))
    stored = (tmp_path / "file").read_bytes()
    assert len(stored) == target.stored_size(size)
    assert await content(target, "file") == data

    without_last_message = stored[: -(size % MESSAGE_BYTES + 17)]
    for changed in (without_last_message, stored[:-1], stored + b"\0"):
        (tmp_path / "file").write_bytes(changed)
        assert await content(target, "file") == FORGED


async def test_no_changed_shortened_or_moved_segment_is_trusted():
    inner = MemoryTarget()
    log = (await begun(inner, FIRST)).below("log")
    await log.put("1", b"a row", replaces=None)
    await log.put("2", b"a row", replaces=None)
    assert (await log.read("1")).is_trusted
    good = inner.objects["log/1"]
    flipped = [good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in range(len(good))]
    for changed in (*flipped, *(good[:at] for at in range(len(good))), inner.objects["log/2"]):
        inner.objects["log/1"] = changed
        found = await log.read("1")
        assert not found.is_trusted
        assert b"a row" not in found.data


async def test_a_record_whose_answer_was_lost_is_not_written_again():
    inner = MemoryTarget()
    target, put = EncryptedTarget(inner, BackupKeyring(FIRST)), inner.put

    async def lose_the_answer(*arguments, **options):
        await put(*arguments, **options)
        raise TargetError("it has not answered")

    with mock.patch.object(inner, "put", lose_the_answer), pytest.raises(TargetError):
        await target.begin(FIRST)
    await target.begin(FIRST)
    assert (target.keys.in_use, len(inner.objects)) == (FIRST.fingerprint, 1)


async def test_a_key_reads_the_files_of_all_earlier_keys_and_of_no_later_one():
    inner = MemoryTarget()
    for key, old in ((FIRST, None), (SECOND, FIRST), (THIRD, SECOND)):
        await (await begun(inner, key, old)).upload(key.fingerprint, BytesIO(b"a row"))
    assert await content(EncryptedTarget(inner, BackupKeyring(THIRD)), FIRST.fingerprint) == b"a row"

    replaced = EncryptedTarget(inner, BackupKeyring(SECOND))
    for refused in (content(replaced, THIRD.fingerprint), replaced.delete("x"), replaced.put("x", b"", replaces=None)):
        with pytest.raises(BackupKeyError, match=THIRD.fingerprint):
            await refused


def test_a_key_is_the_same_however_it_was_saved(tmp_path, monkeypatch):
    text, path = keys.generate(), tmp_path / "key"
    monkeypatch.setenv("THE_KEY", f' "{one_line(text)}"\n')
    key = load_backup_key(tmp_path / "env:THE_KEY")
    for form in (text, text.replace("\n", "\r\n"), one_line(text) + "\n"):
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            path.write_bytes(form.encode(encoding))
            assert load_backup_key(path) == key
    assert "secret" not in repr(key)

    for other in ("", "0f" * 32, keys.client_only(keys.load(path))):
        path.write_text(other, "utf-8")
        with pytest.raises(keys.KeyFileError, match="--backup-key"):
            load_backup_key(path)


async def test_a_key_is_not_used_before_its_record_exists():
    inner = MemoryTarget()
    await (await begun(inner, FIRST)).upload("file", BytesIO(b"rows"))
    target = EncryptedTarget(inner, BackupKeyring(SECOND, FIRST))
    with mock.patch.object(inner, "put", side_effect=LostRaceError("conflict")), pytest.raises(TargetError):
        await target.begin(SECOND)
    assert target.keys.in_use == FIRST.fingerprint

    await target.begin(SECOND)
    assert await content(EncryptedTarget(inner, BackupKeyring(SECOND, None)), "file") == b"rows"
