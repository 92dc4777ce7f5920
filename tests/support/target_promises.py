"""What every kind of target promises.  A test file inherits these, and gives the fixtures `place` and `target`."""

import asyncio
import random
import sys
from io import BytesIO

import pytest

from storage.backup.target import LostRaceError, TargetError
from tests.support.command import ROOT

COUNTER = """
import asyncio, sys
from storage.backup.target import LostRaceError, open_target

async def count(target, done=0):
    while done < 15:
        found = await target.read("counter")
        try:
            await target.put("counter", b"%d" % (int(found.data) + 1 if found else 1), replaces=found and found.version)
            done += 1
        except LostRaceError:
            pass

target = open_target(sys.argv[1])
print(flush=True)
sys.stdin.read()
asyncio.run(count(target))
"""


class TargetPromises:
    """For a target that is new."""

    async def test_a_new_target_is_empty(self, target):
        assert (await target.read("mark"), await target.entries()) == (None, [])
        await target.delete("mark")
        with pytest.raises(TargetError, match="cannot download gone"):
            await target.download("gone", BytesIO())

    async def test_a_put_needs_the_present_version(self, target):
        first = await target.put("mark", b"1", replaces=None)
        assert (await target.read("mark")).version == first
        second = await target.put("mark", b"2", replaces=first)
        for name, version in ("mark", None), ("mark", first), ("absent", second):
            with pytest.raises(LostRaceError):
                await target.put(name, b"3", replaces=version)
        assert (await target.read("mark")).data == b"2"
        assert [entry.name for entry in await target.entries()] == ["mark"]

    async def test_a_folder_below_is_apart_and_is_listed_after_a_name(self, target):
        log = target.below("log")
        assert (await log.read("1"), await log.entries()) == (None, [])
        await target.put("logbook", b"", replaces=None)
        for name in "1234":
            await log.put(name, name.encode(), replaces=None)
        assert [entry.name for entry in await target.entries()] == ["logbook"]
        assert [entry.name for entry in await log.entries(after="2")] == ["3", "4"]
        await log.delete("1", "absent", "3")
        assert [entry.name for entry in await target.below("log").entries()] == ["2", "4"]

    async def test_a_listing_goes_on_past_a_folder_of_several_pages(self, target, monkeypatch):
        monkeypatch.setattr("storage.backup.bucket_target.PAGE_NAMES", 3)
        log, names = target.below("log"), ["a", "log0", "quorate-1", "quorate-2", "quorate.mark"]
        for place, name in [*((log, name) for name in "1234567"), *((target, name) for name in names)]:
            await place.put(name, b"x", replaces=None)
        assert [entry.name for entry in await target.entries()] == names
        assert [entry.name for entry in await target.entries("quorate-")] == names[2:]
        assert [entry.name for entry in await log.entries("1", limit=4)] == [*"2345"]

    async def test_a_large_object_is_created_once_and_read_on_request(self, target):
        data = bytes(6 << 20)
        await target.put("large", data, replaces=None)
        with pytest.raises(LostRaceError):
            await target.put("large", data, replaces=None)
        with pytest.raises(TargetError, match="too large"):
            await target.read("large")
        assert (await target.read("large", len(data))).data == data

    @pytest.mark.parametrize("size", [0, 5, 17 << 20])
    async def test_a_file_comes_back_whole(self, target, size):
        data, back = random.Random(size).randbytes(size), BytesIO()
        await target.upload("file", BytesIO(data))
        await target.download("file", back)
        assert back.read() == data
        assert [(entry.name, entry.size) for entry in await target.entries()] == [("file", size)]
        await target.delete("file")
        assert await target.entries() == []

    @pytest.mark.slow
    async def test_competing_processes_lose_no_put(self, target, place):
        pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
        rivals = [
            await asyncio.create_subprocess_exec(sys.executable, "-c", COUNTER, place, cwd=ROOT, **pipes)
            for _ in range(3)
        ]
        for rival in rivals:
            await rival.stdout.readline()
        await asyncio.gather(*(rival.communicate(b"go") for rival in rivals))
        assert [rival.returncode for rival in rivals] == [0] * 3
        assert (await target.read("counter")).data == b"45"
