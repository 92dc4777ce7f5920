"""A leader merges and prunes in a bucket that counts, refuses and loses requests. The time is simulated."""

import asyncio
import time
from collections import Counter
from functools import wraps
from random import Random

import pytest

from actors.config import NodeConfig
from actors.edge.backups.compaction import ROUND_S, Compaction, policy_of
from actors.edge.backups.lease import NAME, OwnershipLease
from quorate.settings.server_options import SERVER, config_of
from storage.backup.catalog import name_of
from storage.backup.file_format import Head
from storage.backup.retention import DAY_S, RetentionPolicy
from storage.backup.segments import ChangeSet, Segment, cover, part_name, parts_in, segments_in
from storage.backup.target import PAGE_NAMES, TargetError
from tests.simulation.life.bucket import Bucket
from tests.simulation.life.loops import Time


def simulated(story):
    @wraps(story)
    def run(**arguments):
        with Time(0) as clock:
            clock.run(story(**arguments))

    return run


class Leader:
    """Writes segments and bases straight into a bucket, so that all requests are those of its compaction."""

    def __init__(self, seed=0, retain_s=DAY_S):
        self.bucket, self.policy = Bucket(Random(seed)), RetentionPolicy(1, retain_s, 300)
        self.segments, self.bases, self.requests = [], [], Counter()
        self.owner, self.doubt, self.refused, self.warning, self.task = "ours", "", "", "", None
        self.elect()

    def elect(self):
        if self.task:
            self.task.cancel()
        target = self._counted(self.bucket.target())
        folder = self._counted(target.below("log"))
        target.below = lambda _: folder
        self.compaction = Compaction(self, target, "ours", self.policy, time.monotonic)
        self.task = asyncio.create_task(self.compaction.run())

    def _counted(self, target):
        run = target._run

        async def count(what, *more):
            verb = what.split()[0]
            self.requests[verb] += 1
            self._write(NAME, OwnershipLease(self.owner, 1, (), (), "", latest_number=len(self.bases)).encode())
            if verb == self.refused:
                raise TargetError("403 Forbidden")
            result = await run(what, *more)
            self.requests[verb] += len(result) // PAGE_NAMES if verb == "list" else 0
            return result

        target._run = count
        return target

    def _write(self, name, data):
        self.bucket.objects[name], self.bucket.written_at[name] = data, time.time()

    def warn(self, warning, unrestorable):
        self.warning = warning

    async def rehearse(self):
        return ""

    def need_base(self, above):
        self.back_up()

    async def is_in_doubt(self):
        return bool(self.doubt)

    def shipped_revision(self):
        return len(self.segments)

    def back_up(self):
        head = Head(len(self.segments), "ours", time.time(), "", doubt=self.doubt)
        self.bases.append(name_of(head, len(self.bases) + 1, "d1", len(self.segments) + 1))
        self._write(self.bases[-1], b"")
        self.compaction.note_base(self.bases[-1])

    async def ship(self, count, kind="changes", pause_s=1):
        for _ in range(count):
            number = len(self.segments) + 1
            self.segments.append(Segment(number, "ours", 1, [ChangeSet(time.time(), number - 1, number, kind=kind)]))
            self._write(f"log/{part_name(number)}", self.segments[-1].encode())
            await asyncio.sleep(pause_s)

    def parts(self):
        return parts_in(self.bucket.content.below("log")._entries(""))

    def stored_segments(self):
        objects = self.bucket.objects
        return [one for part in cover(self.parts()) for one in segments_in(part.name, objects[f"log/{part.name}"])]

    def stored_bases(self):
        return [number for number, name in enumerate(self.bases, 1) if name in self.bucket.objects]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(4))
@simulated
async def test_merging_keeps_every_frame_through_failures_and_elections(seed):
    leader, rng = Leader(seed), Random(seed)
    leader.bucket.failing_share = 0.03
    await leader.ship(9)
    await leader.ship(1, "break")
    while len(leader.segments) < 640:
        await leader.ship(30, pause_s=rng.choice([0.2, 1, 5]))
        assert leader.stored_segments() == leader.segments
        if rng.random() < 0.3:
            leader.elect()
    leader.bucket.failing_share = 0
    await asyncio.sleep(7200)
    assert leader.stored_segments() == leader.segments
    assert [one.first for one in leader.parts()] == [1, 10, 11, *range(64, 641, 64)]
    assert not leader.warning


@simulated
async def test_a_segment_is_read_once_and_an_idle_cluster_only_tests_its_target():
    leader = Leader()
    await leader.ship(640)
    await asyncio.sleep(600)
    assert leader.requests["write"] == 10
    assert leader.requests["read"] < 640 * 1.05
    leader.requests.clear()
    await asyncio.sleep(3600)
    assert leader.requests <= Counter(list=12, read=6)


@simulated
async def test_an_idle_cluster_prunes_what_has_grown_old():
    leader = Leader()
    for _ in range(2):
        leader.back_up()
        await leader.ship(3)
    assert leader.stored_bases() == [1, 2]
    await asyncio.sleep(2.1 * DAY_S)
    assert (leader.stored_bases(), leader.stored_segments()) == ([2], leader.segments[3:])


@simulated
async def test_refused_deletes_warn_and_multiply_no_request():
    allowed, refused = Leader(), Leader()
    refused.refused = "delete"
    await asyncio.gather(allowed.ship(1000), refused.ship(1000))
    assert refused.warning == "cannot prune old backups: 403 Forbidden"
    assert refused.requests.pop("delete") <= 1000 / ROUND_S
    assert refused.requests <= allowed.requests
    assert cover(refused.parts()) == cover(allowed.parts())
    refused.refused = ""
    await asyncio.sleep(7200)
    assert (refused.parts(), refused.warning) == (allowed.parts(), "")


@simulated
async def test_a_new_leader_clears_a_backlog_in_pieces_once_deletes_are_allowed(monkeypatch):
    monkeypatch.setattr("storage.backup.replay.WINDOW_NAMES", 300)
    monkeypatch.setattr("storage.backup.replay.LEVELS", (64,))
    leader = Leader()
    leader.refused = "delete"
    await leader.ship(1280, pause_s=0.2)
    await asyncio.sleep(300)
    leader.refused = ""
    leader.elect()
    await asyncio.sleep(ROUND_S)
    assert len(leader.parts()) < 320
    await asyncio.sleep(300)
    assert (len(leader.parts()), leader.stored_segments(), leader.warning) == (21, leader.segments, "")


@simulated
async def test_refused_deletes_do_not_hide_a_missing_segment():
    leader = Leader()
    leader.refused, leader.need_base = "delete", lambda _: None
    await leader.ship(300)
    await asyncio.sleep(ROUND_S)
    del leader.bucket.objects[f"log/{part_name(290)}"]
    await asyncio.sleep(700)
    assert leader.warning.endswith(f"until a new backup is stored: log/{part_name(290)} is missing")


@simulated
async def test_a_restore_has_two_minutes_to_read_what_it_has_listed():
    leader = Leader()
    await leader.ship(70, pause_s=0)
    listed = set(leader.parts())
    await asyncio.sleep(120)
    assert listed < set(leader.parts())


@pytest.mark.parametrize(("fault", "left"), [("owner", [1, 2, 3]), ("doubt", [1, 3])])
@simulated
async def test_a_replaced_or_doubtful_leader_leaves_the_good_chain_alone(fault, left):
    leader = Leader(retain_s=0)
    await leader.ship(70, pause_s=0)
    leader.back_up()
    setattr(leader, fault, "other")
    leader.back_up()
    leader.back_up()
    await asyncio.sleep(600)
    assert (leader.stored_bases(), len(leader.parts())) == (left, 70)


@pytest.mark.parametrize("name", [part_name(7), part_name(1, 63)])
@simulated
async def test_a_damaged_part_is_named_and_followed_by_one_base(name):
    """The segments within a damaged merge are the only whole copy, and stay."""
    leader = Leader()
    await leader.ship(70, pause_s=0)
    leader.bucket.objects[f"log/{name}"] = b"rot"
    await leader.ship(300)
    assert f"log/{name} is damaged" in leader.warning
    assert leader.stored_bases() == [1]
    assert f"log/{part_name(7)}" in leader.bucket.objects


@simulated
async def test_the_warning_ends_when_a_damaged_part_is_put_back():
    leader = Leader()
    await leader.ship(3, pause_s=0)
    leader.bucket.objects[f"log/{part_name(1)}"] = b"rot"
    await leader.ship(70)
    assert leader.warning
    leader.bucket.objects[f"log/{part_name(1)}"] = leader.segments[0].encode()
    await leader.ship(70)
    assert not leader.warning


@pytest.mark.parametrize(
    ("options", "days"),
    [("", 7), ("--backup-keep 25", 7), ("--backup-retain 0", 0), ("--backup-keep 3 --backup-retain 2d", 2)],
)
def test_the_number_of_backups_does_not_change_how_long_changes_are_retained(options, days):
    assert policy_of(config_of(**SERVER.make_context("start", options.split()).params)).retain_s == days * DAY_S
    assert policy_of(NodeConfig("data", backup_keep=3)).retain_s == 7 * DAY_S
