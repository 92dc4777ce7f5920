"""What a platform does to replicas, stage by stage.  No operator helps them meanwhile."""

from __future__ import annotations

import json
import random
import shutil
import signal
import time
from contextlib import contextmanager
from itertools import product

from actors.config import OWNERSHIP_S
from storage.levels import LEVEL
from tests.replicas.bucket import KEY_TEXT
from tests.replicas.fleet import READY_S, ZONES
from tests.replicas.ledger import LOST, SECOND_CLUSTER, SHIPPED_LOST, SOLD_TWICE, BrokenPromiseError, raise_for
from tests.replicas.neighbours import Clients, check_own_rows, check_own_servers
from tests.support.waiting import pass_time, wait_until

FAILS_AT_IMPORT = {"PYTHONPATH": "/nonexistent"}
LIGHT = {"WEB_CONCURRENCY": "1"}
"""For stages with many containers: most of a start is the imports of gunicorn's workers."""
LOSS_S = 2.0
REPLACEMENT_GAP_S = 2.0
CUT_OFF_S = 2 * OWNERSHIP_S["lan"] + 10


class Trial:
    """Each stage begins with any number of replicas, and ends with ready ones.  It may return a remark."""

    def __init__(self, fleet, ledger, bucket, mails, is_short, previous):
        """previous: the variables that run the last release."""
        self._mails, self._previous = mails, previous
        self._fleet, self._ledger, self._bucket, self._is_short = fleet, ledger, bucket, is_short

    @contextmanager
    def _under_bookings(self, replicas=3):
        with self._ledger.booking():
            if replicas:
                self._fleet.scale(replicas)
                self._ledger.wait_for_bookings()
            yield
            self._ledger.wait_for_bookings()
        self._ledger.check()

    def five(self):
        """Five start at once, although three are expected."""
        with self._under_bookings(0):
            self._fleet.scale(5)

    def surge(self):
        """A new replica starts, and an old one stops as soon as that is ready, until all are new."""
        with self._under_bookings():
            for old in self._fleet.running[: 1 if self._is_short else None]:
                self._fleet.scale(4)
                self._fleet.stop([old])

    def replace(self):
        """All are replaced one by one without a pause, in four ways. The host of a killed replica falls silent."""
        fleet = self._fleet

        def kill(replicas):
            fleet.unplug(replicas)  # First, or the kernel would tell the others that the process has ended.
            fleet.remove(replicas)

        with self._under_bookings():
            self._ledger.reset_gap()
            # In this order no kill follows a kill at once, because two of four servers are half of the votes.
            for end, starts_first in product((fleet.stop, kill), (False, True)):
                for old in fleet.running:
                    fleet.scale(4 if starts_first else 3, **LIGHT)
                    end([old])
                    fleet.scale(3, **LIGHT)
        gap_s = self._ledger.longest_gap_s
        assert gap_s <= REPLACEMENT_GAP_S, f"no booking was confirmed for {gap_s:.1f} s"

    def blue_green(self):
        """Three new replicas start, and the three old ones stop at once."""
        with self._under_bookings():
            self._fleet.scale(6)
            self._fleet.scale(3)

    def scale(self):
        """3, 7, 2, 3."""
        with self._under_bookings():
            for number in (7, 2, 3):
                self._fleet.scale(number)
                self._ledger.wait_for_bookings()

    def crash_loop(self):
        """A release whose application cannot start, then a replica that is killed whenever it has joined."""
        fleet, rounds = self._fleet, 1 if self._is_short else 3
        with self._under_bookings():
            for _ in range(rounds):
                (broken,) = fleet.start(1, **FAILS_AT_IMPORT)
                assert broken.wait_exit(READY_S) != 0, "the application's failure is not the container's"
                broken.start()
                assert broken.wait_exit(READY_S) != 0
                fleet.remove([broken])
            fleet.remove([self._leader()])
            for _ in range(rounds):
                (doomed,) = fleet.start(1)
                self._wait_joined(doomed)
                doomed.kill()
                doomed.start()
                self._wait_joined(doomed)
                fleet.remove([doomed])
                self._ledger.wait_for_bookings()
            fleet.scale(3)

    def zone(self):
        """The leader's zone goes silent.  The name lists its replicas until their replacements are ready."""
        fleet = self._fleet
        with self._under_bookings():
            if not self._is_short:
                fleet.scale(5)
            zone = self._leader().zone
            lost = [one for one in fleet.running if one.zone == zone]
            assert 2 * len(lost) < len(fleet.running), "the platform has not spread the replicas"
            fleet.unplug(lost)
            for one in lost:
                one.kill()
            self._ledger.wait_for_bookings()
            fleet.admit(fleet.start(len(lost), ZONES.replace(zone, "")))
            fleet.remove(lost)

    def cut_off(self):
        """Three new replicas reach the bucket and each other, and their name lists no others.  They have to wait."""
        fleet = self._fleet
        with self._under_bookings():
            old = fleet.running
            new = fleet.start_apart(3)
            pass_time(CUT_OFF_S)
            assert not any(one.is_ready() for one in new), "replicas that are cut off are ready"
            fleet.reunite(new)
            fleet.admit(new)
            fleet.stop(old)

    def staging(self, **variables):
        """Every replica is replaced under a worker and tasks, and staging starts at the addresses that become free."""
        fleet, ledger = self._fleet, self._ledger
        staging = fleet.beside("staging", SMTP_SERVER="", **LIGHT, **variables)
        with self._under_bookings():
            clients = Clients(fleet)
            busy, paused = clients.start_task(), clients.start_task()
            clients.check_progress(busy)
            clients.check_progress(paused)
            # When it wakes, every address that it knows is staging's.
            paused.signal(signal.SIGSTOP)

            # Production keeps calling a killed member, and there finds a founder that has no cluster yet.
            killed = self._leader()
            old = [one for one in fleet.running if one is not killed]
            fleet.remove([killed])
            first = staging.start_at(killed)
            wait_until("staging's first server answers", lambda: ledger.status_of(first), READY_S)
            clients.check_progress(busy)
            fleet.scale(5, **LIGHT)
            fleet.stop(old)
            clients.check_progress(busy)
            assert not ledger.cluster_of(first), "staging's first replica has joined production"

            staging.admit([first, *map(staging.start_at, old)])
            paused.signal(signal.SIGCONT)
            for task in (busy, paused, clients.start_task()):
                clients.check_progress(task)
            check_own_rows(staging, next(iter(ledger.confirmed)))
            check_own_servers(fleet)
            check_own_servers(staging)
            clients.stop()
            staging.remove(staging.running)

    def staging_named(self):
        """The same with cluster names.  Production gets its name by the replacement, and keeps it in later stages."""
        self._fleet.scale(3)
        self._fleet.variables |= {"QUORATE_CLUSTER_NAME": "production"}
        self.staging(QUORATE_CLUSTER_NAME="staging")

    def zero(self):
        """All stop at once, their disks are deleted, and three new ones start."""
        with self._under_bookings():
            self._fleet.scale(0)
            self._come_back()

    def zero_in_turn(self):
        """The same, but each stops after the one before has ended."""
        with self._under_bookings():
            for number in (2, 1, 0):
                self._fleet.scale(number)
            self._come_back()

    def kill(self, **variables):
        """SIGKILL for all, and their disks are deleted.  Only unshipped bookings of the last `LOSS_S` may be lost."""
        fleet, ledger = self._fleet, self._ledger
        with ledger.booking():
            fleet.scale(3)
            ledger.book_for(2 * LOSS_S + random.random())
            fleet.remove(fleet.running)
        return self._replace_lost(self._bucket.in_log(), **variables)

    def _replace_lost(self, shipped, replicas=3, **variables):
        """Start replacements, and judge what they serve.  shipped: the bookings that must not be lost."""
        ledger, sold, began = self._ledger, self._ledger.confirmed, time.monotonic()
        # The rival would get a seat whose booking is lost.
        ledger.confirmed = {seat: one for seat, one in sold.items() if one in shipped}
        with ledger.booking(guests=0):
            self._come_back(replicas, **variables)
            took_s = time.monotonic() - began
        stored = ledger.stored()
        for booking in set(self._mails) - set(stored.values()):  # It was lost after its mail had gone out.
            del self._mails[booking]
        lost = {seat: ledger.age_s(seat) for seat, _ in sold.items() - stored.items()}
        ledger.confirmed = {seat: one for seat, one in sold.items() if seat not in lost}
        too_old = [f"{seat}, {age_s:.1f} s old" for seat, age_s in lost.items() if age_s > LOSS_S]
        raise_for({LOST: too_old, SHIPPED_LOST: [seat for seat in lost if sold[seat] in shipped]})
        with self._under_bookings(replicas):
            self._bucket.check()
        return (
            f"ready after {took_s:.0f} s; lost {len(lost)} bookings, of the last {max(lost.values(), default=0):.1f} s"
        )

    def kill_after_schedule(self):
        """The same among scheduled bases, for which these replicas alone get a short interval."""
        with self._under_bookings():
            self._fleet.scale(0)
            self._come_back(QUORATE_BACKUP_EVERY="5s")
            for _ in range(2):
                self._wait_saved("a base", self._bucket.in_bases)
        return self.kill()

    def two_of_three(self):
        """A majority with the leader is killed, and its disks are deleted.  All that a survivor has is kept."""
        return self._lose_majority(3)

    def three_of_five(self):
        """The same with two survivors."""
        return self._lose_majority(5)

    def blue_green_killed(self):
        """Three new replicas are ready, and the three old ones are killed. They leave DNS, and are not replaced."""
        return self._lose_majority(3, green=3)

    def _lose_majority(self, replicas, green=0):
        fleet, ledger = self._fleet, self._ledger
        with ledger.booking():
            fleet.scale(replicas, **LIGHT)
            self._wait_all_vote()
            leader = self._leader()
            lost = sorted(fleet.running, key=lambda one: one is not leader)[: green or replicas // 2 + 1]
            fleet.scale(replicas + green, **LIGHT)
            ledger.book_for(2 * LOSS_S + random.random())
            fleet.remove(lost)
            applied = set().union(*map(ledger.applied_at, fleet.running))
            wait_until("no survivor is ready", lambda: not any(one.is_ready() for one in fleet.running))
        fleet.balanced = []
        return self._replace_lost(applied | self._bucket.in_log(), replicas, **LIGHT)

    def majority_cut_off(self):
        """Two reach the bucket and the guests, but neither the former leader nor their replacements.  These wait."""
        fleet = self._fleet
        with self._under_bookings():
            self._wait_all_vote()
            survivor = self._leader()
            majority = [one for one in fleet.running if one is not survivor]
            rest = [survivor, *fleet.start_apart(2, beside=[survivor])]
            wait_until("the replacements answer", lambda: all(map(self._ledger.status_of, rest)), READY_S)
            pass_time(CUT_OFF_S)
            self._ledger.wait_for_bookings()
            assert not any(one.is_ready() for one in rest), "replicas without the majority are ready"
            assert self._ledger.status_of(survivor)["voters"], "the survivor has given its copy up"
            fleet.reunite(rest)
            fleet.admit(rest)
            fleet.stop(majority)

    def version_2(self):
        """Version 2 of the application replaces each replica in turn, and a task then prices the older bookings."""
        fleet = self._fleet
        sources = shutil.copytree(fleet.variables["PYTHONPATH"], fleet.folder / "version-2")
        shutil.copy(sources / "examples/bookings/desk_v2.py", sources / "examples/bookings/desk.py")
        with self._under_bookings():
            fleet.variables["PYTHONPATH"] = str(sources)
            for old in fleet.running:
                fleet.scale(4, **LIGHT)
                self._ledger.wait_for_bookings()
                fleet.stop([old])
            assert fleet.start_client("migration", "python", "-m", "examples.bookings.desk").wait_exit(READY_S) == 0
        totals, rows = self._when_all_is_sent()
        assert all(row.get("price") for row in rows), "a booking has no price"
        # If version 1 had dropped a price when it marked a row, the migration would have counted that price again.
        assert totals["revenue"] == sum(row["price"] for row in rows), totals

    def mails(self):
        """Each booking of the stages so far has got its mail, and no mail is without a booking."""
        with self._under_bookings():
            pass
        totals, rows = self._when_all_is_sent()
        assert self._mails.keys() == {row["id"] for row in rows}, "the mails do not match the bookings"
        assert all(row["mailed"] for row in rows), "a change of a row was lost"
        assert totals["booked"] == len(rows), totals
        return f"{self._mails.total() - len(rows)} mails came again"

    def _when_all_is_sent(self):
        def look():
            status, text = self._fleet.balanced[0].ask("GET", "/totals")
            return totals if status == 200 and not (totals := json.loads(text))["unsent"] else pass_time(0.5)

        return wait_until("the outbox is empty", look, READY_S), [*map(json.loads, self._ledger.rows())]

    def upgrade(self):
        """The last release begins on a new target.  This one replaces it and brings the backup key.  Then `kill`."""
        fleet, ledger, bucket = self._fleet, self._ledger, self._bucket
        fleet.remove(fleet.running)
        fleet.variables["QUORATE_BACKUP_TO"] += "-upgraded"
        ledger.confirmed, ledger.clusters = {}, {}
        with self._under_bookings(0):
            fleet.scale(3, **self._previous | LIGHT | {KEY_TEXT: "", "QUORATE_BACKUP_EVERY": "2s"})
            self._wait_saved("a plain base", lambda: bucket.in_bases(encrypted=False))
            level = self._level()
            # Once the leader has gone, servers of either release may lead the other's.
            leader = self._leader()
            for old in sorted(fleet.running, key=lambda one: one is not leader):
                fleet.scale(4, **LIGHT)
                assert self._level() == level, "the level has risen beside the last release"
                fleet.stop([old])
                ledger.wait_for_bookings()
            wait_until("the level rises", lambda: self._level() == LEVEL)
            self._wait_saved("the encrypted files", lambda: bucket.in_bases() | bucket.in_log())
        return self.kill()

    def controls(self):
        """Wrong settings break each promise, and the checks have to notice.  This spoils the store, so it is last."""
        fleet, ledger = self._fleet, self._ledger
        elsewhere = {"QUORATE_BACKUP_TO": fleet.variables["QUORATE_BACKUP_TO"] + "-elsewhere"}
        alone = {"QUORATE_PEER": "", "QUORATE_BOOTSTRAP_EXPECT": "1", "QUORATE_BACKUP_TO": ""}
        alone["QUORATE_DATA_DIR"] = str(fleet.folder / "stray")  # A lone server would refuse a relative path.
        fleet.scale(0)
        self._come_back(QUORATE_SHIP_EVERY="1h")
        with _breaking(LOST):
            self.kill()
        with _breaking(SHIPPED_LOST):
            self.kill(**elsewhere)
        ledger.confirmed |= {"/shows/0/seats/A1": "never stored"}
        with _breaking(LOST):
            ledger.check()
        # The rival now owns some of the stored seats, and would get those again without any stray.
        ledger.confirmed, ledger.faults[SOLD_TWICE] = {}, []
        with _breaking(SOLD_TWICE, SECOND_CLUSTER), self._under_bookings():
            fleet.start(1, **alone)
            wait_until("the stray sells a seat", lambda: ledger.faults[SOLD_TWICE], READY_S)
            wait_until("its cluster is known", lambda: len(ledger.clusters) > 1)

    def _come_back(self, replicas=3, **variables):
        assert len(self._ledger.clusters) <= 1, self._ledger.clusters
        self._ledger.clusters = {}
        self._fleet.scale(replicas, **variables)
        self._fleet.admit(self._fleet.running)

    def _wait_joined(self, replica):
        wait_until(f"{replica.name} has joined", lambda: self._ledger.status_of(replica).get("leader"), READY_S)

    def _wait_all_vote(self):
        def look():
            counts = {len(self._ledger.status_of(one).get("voters", ())) for one in self._fleet.running}
            return counts == {len(self._fleet.running)} or pass_time(0.5)

        wait_until("all replicas vote", look, READY_S)

    def _leader(self):
        def look():
            leading = (one for one in self._fleet.running if self._ledger.status_of(one).get("role") == "leader")
            return next(leading, None)

        return wait_until("a leader", look)

    def _level(self):
        with self._fleet.client() as client:
            return client.status()["level"]

    def _wait_saved(self, where, saved):
        self._ledger.wait_for_bookings()
        sold = set(self._ledger.confirmed.values())
        wait_until(f"the bookings are in {where}", lambda: pass_time(0.5) or sold <= saved())


@contextmanager
def _breaking(*promises):
    try:
        yield
    except BrokenPromiseError as error:
        if error.promises >= set(promises):
            return
        raise
    raise AssertionError(f"the checks have not noticed that {' and '.join(promises)}")
