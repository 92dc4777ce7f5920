"""Real servers ship their changes into a folder, beside an earlier release and after operators' moves."""

import asyncio
import shutil
import tempfile
import time

import pytest

from storage.backup.file_format import BackupReader
from storage.backup.folder_target import FolderTarget
from storage.backup.replay import replayed
from tests.support.command import PROGRAM
from tests.support.releases import LEVEL_4, program_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def start(server):
    server.start()
    server.wait_ready()
    return server


def at_target(folder, at=None):
    async def read():
        async with replayed(FolderTarget(folder), tempfile.TemporaryFile, at=at) as found:
            blocks = BackupReader(found.file, "it").pairs() if found.file else ()
            return {key: value.decode() for pairs in blocks for key, value in pairs}

    return asyncio.run(read())


def wait_shipped(folder, **keys):
    wait_until(f"the target has just {keys}", lambda: at_target(folder) == keys)


def test_a_target_of_0_4_0_carries_on(cluster, folder, tmp_path):
    cluster.program = program_of(tmp_path / "old", LEVEL_4)
    server = start(cluster.add("--backup-to", str(folder)))
    server.put("ann", "1")
    assert server.stop() == 0
    server.program = PROGRAM
    start(server).put("bob", "2")
    wait_until("the log has begun", lambda: server.status()["backups"]["shipped_revision"])
    server.put("eve", "3")
    wait_shipped(folder, ann="1", bob="2", eve="3")
    assert server.stop() == 0


def test_the_states_before_and_after_a_restore_both_reach_the_target(cluster, folder, tmp_path):
    server = start(cluster.add("--backup-to", str(folder)))
    server.put("price", "100")
    assert server.cli("backup", str(tmp_path / "good")).code == 0
    server.put("price", "0")
    wait_shipped(folder, price="0")
    before = time.time()
    assert server.cli("restore", str(tmp_path / "good"), "--replace").code == 0
    server.put("later", "x")
    wait_shipped(folder, price="100", later="x")
    assert at_target(folder, before) == {"price": "0"}


def test_a_disk_that_was_put_back_ships_although_the_log_has_higher_revisions(cluster, folder, tmp_path):
    server = start(cluster.add("--backup-to", str(folder)))
    server.put("ann", "1")
    server.kill()
    shutil.copytree(server.data_dir, tmp_path / "earlier")
    start(server)
    for number in range(5):
        server.put("undone", str(number))
    wait_shipped(folder, ann="1", undone="4")
    server.kill()
    shutil.rmtree(server.data_dir)
    (tmp_path / "earlier").rename(server.data_dir)
    start(server).put("bob", "2")
    wait_shipped(folder, ann="1", bob="2")
