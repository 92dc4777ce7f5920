"""Merging and pruning keep every retained moment, whatever the clocks say and wherever a leader stops."""

from random import Random

import pytest

from storage.backup.catalog import Backup, surplus
from storage.backup.retention import (
    DAY_S,
    LEVELS,
    SMALL_BYTES,
    Content,
    Log,
    RetentionClocks,
    RetentionPolicy,
    merges,
    prune,
)
from storage.backup.segments import Part, cover, part_name
from storage.backup.target import Entry

WEEK_S, YEAR_S = 7 * DAY_S, 365 * DAY_S
PLAIN, GAP = Content(is_plain=True), Content(is_plain=False)


class Shelf:
    """The names at a target, and what its clusters have really written."""

    def __init__(self, keep=2, retain_s=WEEK_S):
        self.policy = RetentionPolicy(keep, retain_s, 300)
        self.now, self.cluster = 50 * YEAR_S, "a"
        self.leader_off_s = self.target_off_s = 0
        self.bases, self.parts, self.made = [], set(), 0
        self.shipped_at, self.turns = {}, {}

    def ship(self, count=1, content=PLAIN, size=100):
        for _ in range(count):
            number = len(self.shipped_at) + 1
            self.shipped_at[number] = self.now
            self.parts.add(Part(Entry(part_name(number), size, 0), number, number))
            self.turns |= {} if content is PLAIN else {number: content}

    def back_up(self, *, doubt=False):
        self.made += 1
        entry = Entry(f"base {self.made}", 1, self.now + self.target_off_s)
        log_from = len(self.shipped_at) + 1 if self.shipped_at else 0
        base = Backup(entry, self.made, self.now + self.leader_off_s, self.cluster, "", False, False, doubt, log_from)
        self.bases.append(base)
        return base

    def live(self, days, bases_a_day=4):
        for _ in range(days * bases_a_day):
            self.ship(3)
            self.back_up()
            self.tidy()
            self.now += DAY_S // bases_a_day

    def tidy(self, succeeds=lambda: True):
        """A round of a new leader, which has read nothing yet."""
        contents = {}

        def read(parts):
            contents.update({one.name: self.turns.get(one.first, PLAIN) for one in parts})
            return all(contents[one.name].is_plain for one in parts)

        while (runs := merges(Log(list(self.parts), contents))) and succeeds():
            for run in filter(read, runs):
                first, last = run[0].first, run[-1].last
                assert numbers(run) == set(range(first, last + 1))
                self.parts.add(Part(Entry(part_name(first, last), sum(one.entry.size for one in run), 0), first, last))
        log = Log(list(self.parts), contents)
        clocks = RetentionClocks(self.now + self.leader_off_s, self.now + self.target_off_s)
        while (plan := prune(self.bases, log, self.cluster, self.policy, clocks)).to_read:
            read(plan.to_read)
        assert set(plan.bases) <= set(surplus(self.bases, self.policy.keep, self.cluster))
        self.bases = [one for one in self.bases if not (one in plan.bases and succeeds())]
        self.parts -= {one for one in plan.parts if succeeds()}

    def restorable(self):
        """The numbers of the segments after which the state can be had."""
        there, found = numbers(self.parts), set()
        for base in (one for one in self.bases if one.is_good):
            number = base.log_from
            while number in there and (number not in self.turns or self.turns[number].restored == base.name):
                number += 1
            found.update(range(base.log_from - 1, number))
        return found


def numbers(parts):
    return {number for one in parts for number in range(one.first, one.last + 1)}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(24))
def test_no_retained_moment_is_lost(seed):
    """With gaps, takeovers, late and doubtful bases, lost segments, idleness, a wrong clock and failing requests."""
    rng = Random(seed)
    shelf, wrong = Shelf(keep=rng.randint(1, 3)), rng.choice(["leader_off_s", "target_off_s"])
    shelf.ship()
    shelf.back_up()
    for step in range(60):
        shelf.now += rng.choices([1, 3600, DAY_S, 30 * DAY_S], [15, 10, 6, 1])[0]
        shelf.ship(rng.choice([0, 1, 3, 30]), size=rng.choice([100, 100, 9000, SMALL_BYTES]))
        match rng.randrange(10):
            case 0:
                shelf.ship(content=GAP, size=rng.choice([100, SMALL_BYTES]))
                shelf.back_up()
            case 1:
                restored = [one for one in shelf.bases if one.is_good][-1]
                for _ in range(rng.randrange(4)):
                    shelf.back_up()
                shelf.ship(content=Content(is_plain=False, restored=restored.name))
                shelf.cluster = f"c{step}"
            case 2:
                setattr(shelf, wrong, rng.choice([0, -YEAR_S, YEAR_S, 3 * DAY_S]))
            case 3:
                shelf.parts.remove(rng.choice(cover(shelf.parts)))
                shelf.ship()
            case 4 | 5 | 6 | 7:
                shelf.back_up(doubt=rng.random() < 0.2)
        ended = {number - 1 for number, at in shelf.shipped_at.items() if at < shelf.now - WEEK_S}
        promised = shelf.restorable() - ended
        shelf.tidy(lambda: rng.random() < 0.8)
        assert promised <= shelf.restorable()
        assert len(shelf.shipped_at) in numbers(shelf.parts), "the last number is free again"


def test_a_month_leaves_a_week_of_changes_and_a_base_of_each_day():
    shelf = Shelf()
    shelf.live(days=30)
    assert [(shelf.now - one.made_at) / DAY_S for one in shelf.bases] == [8, 7, 6, 5, 4, 3, 2, 1, 0.5, 0.25]
    assert cover(shelf.parts)[0].last >= shelf.bases[0].log_from


def test_a_count_alone_bounds_the_bases_and_the_log():
    shelf = Shelf(retain_s=0)
    shelf.live(days=3)
    assert [one.number for one in shelf.bases] == [11, 12]
    assert numbers(shelf.parts) == {34, 35, 36}


def test_the_state_of_an_idle_year_outlives_the_mistake_that_ends_it():
    shelf = Shelf(keep=1)
    shelf.live(days=2)
    shelf.ship()
    shelf.now += YEAR_S
    shelf.tidy()
    assert (len(shelf.bases), numbers(shelf.parts)) == (1, {25})
    shelf.live(days=6)
    assert 25 in shelf.restorable()


@pytest.mark.parametrize("off_s", [YEAR_S, -YEAR_S])
def test_two_wrong_clocks_keep_the_last_state_and_do_not_end_pruning(off_s):
    shelf = Shelf(keep=1)
    shelf.live(days=2)
    shelf.leader_off_s = shelf.target_off_s = off_s
    shelf.live(days=1)
    shelf.leader_off_s = shelf.target_off_s = 0
    assert set(range(24, 37)) <= shelf.restorable()
    shelf.live(days=10)
    assert len(shelf.bases) == 9


def test_a_crash_loop_without_a_log_leaves_the_scheduled_backups():
    shelf = Shelf(keep=24)
    for pause_s in [300] * 40 + [2] * 100:
        shelf.now += pause_s
        shelf.back_up()
        shelf.tidy()
    assert [one.number for one in shelf.bases] == [1, *range(17, 41), *range(117, 141)]


def test_segments_merge_in_levels_and_leave_a_takeover_its_number():
    shelf = Shelf()
    shelf.ship(99)
    shelf.ship(content=Content(is_plain=False, restored=""))
    shelf.ship(LEVELS[1] + LEVELS[0] - 100)
    shelf.tidy()
    ranges = sorted((one.first, one.last) for one in shelf.parts)
    assert ranges == [(1, 99), (100, 100), (101, 4095), (4096, 4159), (4160, 4160)]


def test_a_log_that_began_empty_stays_while_a_takeover_rests_on_it():
    shelf = Shelf(keep=1, retain_s=0)
    shelf.ship(3)
    shelf.back_up()
    shelf.ship(content=Content(is_plain=False, restored=""))
    shelf.tidy()
    assert numbers(shelf.parts) == {1, 2, 3, 4}
