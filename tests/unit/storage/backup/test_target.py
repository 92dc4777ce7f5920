"""Targets of backups: how they are named, a folder, and one that hangs.  tests/buckets has a real bucket."""

import asyncio
import os
import shutil
from io import BytesIO
from pathlib import Path

import pytest

from actors.config import ConfigError, NodeConfig
from storage.backup import location
from storage.backup.location import Bucket, parse_location
from storage.backup.target import THREADS_MAX, LostRaceError, TargetCall, TargetError, open_target
from tests.support.command import typed
from tests.support.memory_target import MemoryTarget
from tests.support.target_promises import TargetPromises


@pytest.fixture
def place(tmp_path):
    """An empty folder."""
    (tmp_path / "backups").mkdir()
    return str(tmp_path / "backups")


@pytest.fixture
def target(place):
    """Its target."""
    return open_target(place)


class TestFolder(TargetPromises):
    """A folder keeps the promises of every target."""


async def test_a_folder_that_may_be_unmounted_never_counts_as_empty(target, place, tmp_path):
    """One that has gone, one without its parent, a dangling link, and a file."""
    await target.put("mark", b"1", replaces=None)
    shutil.rmtree(place)
    (tmp_path / "link").symlink_to("nowhere")
    (tmp_path / "file").touch()
    for lost in (
        target,
        target.below("log"),
        *(open_target(str(tmp_path / name)) for name in ("share/app", "link", "file")),
    ):
        for call in lost.read("mark"), lost.entries(), lost.put("a", b"", replaces=None), lost.upload("a", BytesIO()):
            with pytest.raises(TargetError):
                await call
    assert sorted(os.listdir(tmp_path)) == ["file", "link"]


async def test_a_file_that_appears_during_a_read_is_read(target, place, monkeypatch):
    """Founders read the ownership lease while the first of them writes it."""
    listdir = os.listdir

    def write_and_list(folder):
        Path(place, "mark").write_bytes(b"1")
        return listdir(folder)

    monkeypatch.setattr(os, "listdir", write_and_list)

    assert (await target.read("mark")).data == b"1"


async def test_a_dangling_link_is_no_missing_file(target, tmp_path):
    """Its volume may be unmounted."""
    (tmp_path / "backups/mark").symlink_to("nowhere")

    with pytest.raises(TargetError, match="cannot read mark"):
        await target.read("mark")


async def test_a_failed_upload_leaves_nothing_and_a_killed_one_is_cleared_away(target, place):
    """Only once it is old: another server may be writing it."""

    class Breaks(BytesIO):
        def read(self, size):
            return super().read(size) or os.read(-1, 1)

    with pytest.raises(TargetError):
        await target.upload("half", Breaks(b"data"))
    assert os.listdir(place) == []
    for name in ".quorate-target.old.part", ".quorate-target.new.part":
        Path(place, name).touch()  # noqa: ASYNC240
    os.utime(Path(place, ".quorate-target.old.part"), (0, 0))
    await target.upload("whole", BytesIO(b"data"))
    assert sorted(os.listdir(place)) == [".quorate-target.new.part", "whole"]


async def test_a_hanging_target_fails_and_takes_few_threads():
    """It works again when the calls come back."""
    target = MemoryTarget()
    target.patience_s = 0.01
    target.answers.clear()
    for _ in range(THREADS_MAX):
        with pytest.raises(TargetError, match="has not answered"):
            await target.read("mark")
    with pytest.raises(TargetError, match="still hang"):
        await target.read("mark")
    target.patience_s = 60
    target.answers.set()
    while isinstance((await asyncio.gather(target.read("mark"), return_exceptions=True))[0], TargetError):  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("backups", Path("backups")),
        ("file:///my%20backups", Path("/my backups")),
        ("s3://bucket", Bucket("bucket")),
        ("S3://bucket/a//b/", Bucket("bucket", "a/b")),
        ("s3://b/a?endpoint=http://127.0.0.1:1/&region=auto", Bucket("b", "a", "http://127.0.0.1:1", "auto")),
    ],
)
def test_a_place_is_a_folder_or_a_bucket(text, meant):
    """As people write them."""
    assert parse_location(text) == meant


@pytest.mark.parametrize(
    "text",
    [
        "s3://id:hush/hush@bucket/app",
        "s3://bucket/app?secret_access_key=hush",
        "s3://bucket?endpoint=http://id:hush@127.0.0.1:1",
        "s3://bucket?endpoint=http://id:hush%40127.0.0.1:1",
        "https://id:hush@127.0.0.1:1/bucket",
        "'s3://id:hush@bucket'",
        "s3://id:hush@bucket\r",
        "s3:/id:hush@bucket",
        "s3://",
        "s3://bucket/../hush",
    ],
)
def test_a_wrong_url_is_refused_and_not_repeated(text):
    """By a server's settings and by the commands."""
    with pytest.raises(ConfigError, match="--backup-to") as refused:
        NodeConfig("data", backup_to=text).check()
    assert "hush" not in str(refused.value)
    for command in (
        ("start", "--backup-to"),
        ("backup", "--address", "127.0.0.1:1"),
        ("restore", "--address", "127.0.0.1:1"),
    ):
        outcome = typed(*command, text)
        assert outcome.code == 2
        assert "hush" not in outcome.out + outcome.err


def test_a_missing_extra_is_named_at_the_start(monkeypatch):
    """A folder needs none."""
    monkeypatch.setattr(location, "find_spec", lambda _: None)
    NodeConfig("data", backup_to=Path("backups")).check()
    with pytest.raises(ConfigError, match="needs the extra s3"):
        NodeConfig("data", backup_to="s3://bucket").check()


class Frozen(TargetCall):
    """A put that stops after it has compared the version, until `meanwhile` has run."""

    def __init__(self, meanwhile):
        super().__init__()
        self._pending = [meanwhile]

    def check(self):
        while self._pending:
            self._pending.pop()()


@pytest.mark.parametrize("exists", [True, False])
def test_a_frozen_writer_holds_nobody_up_and_loses_when_it_goes_on(place, exists):
    frozen, sound = (open_target(place) for _ in range(2))
    version = asyncio.run(sound.put("mark", b"0", replaces=None)) if exists else None
    with pytest.raises(LostRaceError):
        frozen._put(Frozen(lambda: asyncio.run(sound.put("mark", b"2", replaces=version))), "mark", b"1", version)
    assert Path(place, "mark").read_bytes() == b"2"
    assert sorted(os.listdir(place)) == ["mark"]


def test_a_put_whose_draft_a_rival_has_removed_begins_again(target, place):
    def remove_the_draft():
        (draft,) = Path(place).glob(".*.part")
        draft.unlink()

    target._put(Frozen(remove_the_draft), "mark", b"1", None)
    assert Path(place, "mark").read_bytes() == b"1"
