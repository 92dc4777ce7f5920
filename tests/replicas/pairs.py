"""The stage `pairs`: a service meets a fault, and a second one during its recovery.  These must hold:

1. Once the faults have ended, all replicas serve in one cluster, and no server of another is ready.
2. No cluster takes a booking after its successor has, unless the bucket was away.
3. A shipped booking is never lost.  Any other is lost only with its cluster, when disks were lost or silent.
4. In the end the target is sound, and has every booking.

A seed fixes the faults and the moment of the second, but not the timing of the processes.  Each seed has a process, a
network and a bucket of its own, since it mostly waits.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import time
import traceback
from contextlib import closing
from functools import partial
from itertools import pairwise
from signal import SIGTERM, default_int_handler, signal

from tests.replicas.faults import FAULTS, WITHOUT_STARTS
from tests.replicas.fleet import READY_S, deployment
from tests.replicas.ledger import BAD_ANSWER, LOST, SECOND_CLUSTER, SHIPPED_LOST, Ledger, raise_for
from tests.replicas.service import Service, pause, until
from tests.support.waiting import pass_time, wait_until

TICK_S = 0.5
NOTICE_S = 25.0
"""A cluster may take this long after an outage to ask the bucket again."""
STRAYS_S = 8.0
"""Servers of a replaced cluster get this time to elect a leader, and to show that they would serve."""
MOMENTS = AT_ONCE, ANSWERS, HAS_CLUSTER, SELLS = "at once", "once one answers", "once one has joined", "once one sells"
"""The second fault waits for a replica that has started since the first."""


class Pair:
    """One seed.  Consecutive seeds have each fault in turn as the first."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.first = FAULTS[seed % len(FAULTS)]
        starts = self.first not in WITHOUT_STARTS
        self.second = self.rng.choice([one for one in FAULTS if starts or one not in WITHOUT_STARTS])
        self.moment = self.rng.choice(MOMENTS) if starts else AT_ONCE
        self._service, self._tasks = None, []

    def __str__(self):
        return f"{self.first.__name__}; {self.moment}, {self.second.__name__}".replace("_", " ")

    def play(self, service):
        """Returns how many unshipped bookings were lost."""
        self._service, life = service, self._live()
        self._tasks = [life, service.restart_ended(), service.operate()]
        with closing(service):
            while life in self._tasks:
                pass_time(TICK_S)
                for task in [*self._tasks]:
                    if next(task, "ended"):
                        self._tasks.remove(task)
        return self._judge()

    def _live(self):
        service = self._service
        service.fill()
        yield from self._settle()
        wait_until("a booking is shipped", service.bucket.in_log)
        before = {one.pid for one in service.hosts}
        self._tasks.append(first := self._inject(self.first))
        yield
        yield from self._expect(f"the moment {self.moment!r}", partial(self._is_moment, before, time.monotonic()))
        yield from pause(self.rng.random())
        yield from self._inject(self.second)
        yield from until(lambda: first not in self._tasks)
        if service.strays:
            yield from self._expect("the old hosts are back", lambda: all(map(_answers, service.strays)))
            yield from pause(STRAYS_S)
        yield from self._settle()

    def _inject(self, fault):
        self._service.note(f"--- {fault.__name__}")
        yield from fault(self._service)
        self._service.note(f"--- the end of {fault.__name__}")

    def _is_moment(self, before, since):
        service = self._service
        new = {one.name: service.said[one] for one in service.hosts if one.pid not in before and one in service.said}
        return {
            AT_ONCE: True,
            ANSWERS: bool(new),
            HAS_CLUSTER: any(one.cluster_id for one in new.values()),
            SELLS: any(one.replica in new and one.sent_at > since for one in service.bookings),
        }[self.moment]

    def _settle(self):
        service, since = self._service, time.monotonic()

        def is_at_rest():
            sellers = {one.replica: one.cluster for one in service.bookings if one.sent_at > since}
            cluster, *others = {sellers.get(one.name) for one in service.replicas}
            if others or not cluster or not all(one.is_ready() for one in service.replicas):
                return False
            return not any(one.is_ready() for one in service.strays if sellers.get(one.name) != cluster)

        yield from self._expect("all replicas serve in one cluster", is_at_rest)

    def _expect(self, what, holds):
        if not (yield from until(holds, READY_S)):
            healths = (f"{one.name}: {self._service.health_of(one)}" for one in self._service.hosts)
            raise AssertionError("\n".join([f"waited {READY_S} s for this: {what}", *healths]))

    def _judge(self):
        service, bucket = self._service, self._service.bucket
        service.fleet.balanced = service.replicas
        shipped, stored = bucket.in_log(), set(Ledger(service.fleet).stored().values())
        began = {}
        for one in service.bookings:
            began.setdefault(one.cluster, one.confirmed_at)
        began.pop("", None)
        replaced_at = {cluster: began[successor] for cluster, successor in pairwise(began)}

        def is_blind(one):
            return any(start < one.confirmed_at < end + NOTICE_S for start, end in service.bucket_away)

        def may_be_lost(one):
            is_hit = any(at > began.get(one.cluster, one.sent_at) for at in service.shocks)
            return is_hit and one.cluster in ("", *replaced_at)

        lost = [one for one in service.bookings if one.id not in stored]
        late = [one for one in service.bookings if one.sent_at > replaced_at.get(one.cluster, one.sent_at)]
        raise_for(
            {
                SECOND_CLUSTER: [one for one in late if not is_blind(one)],
                SHIPPED_LOST: sorted(shipped - stored),
                LOST: [one for one in lost if not may_be_lost(one)],
                BAD_ANSWER: service.bad_answers,
            }
        )
        wait_until("the target has all", lambda: stored <= bucket.in_log() | bucket.in_bases() or pass_time(2))
        bucket.check()
        return len(lost)


def _answers(replica):
    """Whether its application runs, ready or not."""
    return replica.ask("GET", "/")[0] == 200


def _play_seed(folder, key, variables, seed):
    """The seed if it has failed, and its row."""
    signal(SIGTERM, default_int_handler)
    os.setsid()  # for a share of the processors, as each container has
    pair, began, name = Pair(seed), time.monotonic(), f"pairs, seed {seed}"
    (folder := folder / f"seed-{seed}").mkdir()
    try:
        with deployment(folder, key, variables) as (fleet, bucket):
            lost = pair.play(service := Service(fleet, bucket, pair.rng))
    except Exception:
        return [seed], (name, "FAILED", "", "", f"{pair}\n{traceback.format_exc()}")
    gap_s = max(later - one for one, later in pairwise(sorted(one.confirmed_at for one in service.bookings)))
    return [], (name, f"{time.monotonic() - began:.0f}", len(service.bookings), f"{gap_s:.1f}", f"lost {lost}: {pair}")


def play_seeds(folder, key, variables, seeds, jobs):
    """Yield a row for each seed as it ends.  A failure is raised after the last."""
    failed = []
    with multiprocessing.get_context("spawn").Pool(min(jobs, len(seeds)), maxtasksperchild=1) as pool:
        results = pool.imap_unordered(partial(_play_seed, folder, key, variables), seeds)
        for _ in seeds:
            # A pool would wait for ever for a process that was killed.
            failures, row = results.next(4 * READY_S)
            failed += failures
            yield row
        pool.close()
        pool.join()
    assert not failed, f"the seeds {failed} have failed: repeat one with `pairs --seed N`"
