"""A target that has never allowed a delete costs as many requests after a year as after ten days."""

import asyncio
import io
import time
from collections import Counter
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from actors.edge.backups.compaction import ROUND_S, Compaction
from actors.edge.backups.lease import NAME, OwnershipLease
from storage.backup.catalog import SERIES, name_of, number_of
from storage.backup.file_format import BackupWriter, Head
from storage.backup.replay import fetched
from storage.backup.retention import DAY_S, LEVELS, RetentionPolicy
from storage.backup.segments import MAGIC, ChangeSet, Segment, part_name
from storage.backup.target import PAGE_NAMES, Entry, Stored
from storage.backup.timeline import Timeline
from tests.simulation.life.loops import Time
from tests.support.memory_target import MemoryTarget

START = 1_600_000_000
BASE_EVERY_S = 256


class OldTarget(MemoryTarget):
    """A segment for each second, all their merges, and all bases. Objects are made up when they are asked for."""

    def __init__(self, days, requests, is_log=False):
        super().__init__()
        self.days, self.requests, self.is_log = days, requests, is_log
        self.last = days * DAY_S // LEVELS[-1] * LEVELS[-1] + 100
        self.bases = self.last // BASE_EVERY_S

    def below(self, folder):
        return OldTarget(self.days, self.requests, is_log=True)

    def _head(self, number):
        return Head(number * BASE_EVERY_S, "ours", START + number * BASE_EVERY_S, "")

    def _names(self, after):
        if self.is_log:
            for last in range(max(int(after[:12] or 0), 1), self.last + 1):
                widths = (width for width in (1, *reversed(LEVELS)) if (last + 1) % width == 0)
                yield from (part_name(max(last + 1 - width, 1), last) for width in widths)
        else:
            for number in range(int(after.removeprefix(SERIES) or 1), self.bases + 1):
                yield name_of(self._head(number), number, "0", number * BASE_EVERY_S + 1)
            yield NAME

    def _entries(self, after):
        self.requests["list"] += 1
        for listed, name in enumerate(name for name in self._names(after) if name > after):
            self.requests["list"] += listed > 0 and listed % PAGE_NAMES == 0
            assert listed < 20 * PAGE_NAMES, "this listing grows with the target"
            yield Entry(name, 100, START)

    def _read(self, name, bytes_max):
        self.requests["get"] += 1
        if name == NAME:
            return Stored(OwnershipLease("ours", 1, (), (), "", latest_number=self.bases).encode(), "")
        numbers = range(int(name[-12:]), int(name[:12]) + 1)
        segments = (Segment(one, "ours", 1, [ChangeSet(START + one, one - 1, one)]) for one in numbers)
        return Stored(MAGIC + b"".join(one.encode().removeprefix(MAGIC) for one in segments), "")

    def _download(self, call, name):
        self.requests["get"] += 1
        BackupWriter(file := io.BytesIO(), self._head(number_of(name))).end()
        yield file.getvalue()

    def _delete(self, names):
        self.requests["delete"] += 1
        raise OSError("AccessDenied")


async def restore(target):
    async with fetched(target, io.BytesIO) as found:
        assert found.head.revision == target.last


async def export_of_two_days_ago(target):
    revision = target.last - 2 * DAY_S
    async with fetched(target, io.BytesIO, START + revision) as found:
        assert found.head.revision == revision


async def changes_of_three_hours(target):
    observer, first = (
        Mock(load=AsyncMock(), apply=lambda change_set, _: seen.append(change_set.revision)),
        target.last - 10_800,
    )
    seen = []
    await Timeline(target, io.BytesIO, observer, None, 0).run(START + first)
    assert seen == [*range(first + 1, target.last + 1)]


async def five_rounds_of_a_new_leader(target):
    leader = Mock(is_in_doubt=AsyncMock(return_value=False), shipped_revision=count().__next__)
    task = asyncio.create_task(
        Compaction(leader, target, "ours", RetentionPolicy(2, 7 * DAY_S, 300), time.monotonic).run()
    )
    await asyncio.sleep(5 * ROUND_S)
    task.cancel()
    assert [call.args[0].endswith("AccessDenied") for call in leader.warn.call_args_list] == [True] * 5
    leader.need_base.assert_not_called()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("work", [restore, export_of_two_days_ago, changes_of_three_hours, five_rounds_of_a_new_leader])
def test_a_year_adds_no_request(work):
    young, old = OldTarget(10, Counter()), OldTarget(365, Counter())
    for target in young, old:
        with Time(0) as clock:
            clock.run(work(target))
    print(work.__name__, dict(old.requests))
    assert old.requests == young.requests
