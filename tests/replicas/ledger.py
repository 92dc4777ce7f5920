"""Steady guests, a rival who wants their seats, and a record of which clusters have served."""

from __future__ import annotations

import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

from quorate import ClientError, SyncClient
from tests.support.waiting import wait_until

SEATS = "replicated/bookings/default/seats/"
GUESTS = 3
PAUSE_S = 0.15
LOOK_S = 0.5
STALL_S = 0.25
"""The time between two bookings counts for no more: a machine that stands still ships nothing either."""

LOST = "acknowledged bookings are lost"
SOLD_TWICE = "seats were sold twice"
SECOND_CLUSTER = "a second cluster has served"
SHIPPED_LOST = "shipped bookings are lost"
BAD_ANSWER = "the application gave a wrong status"


class BrokenPromiseError(AssertionError):
    """The evidence for each promise that was broken."""

    def __init__(self, evidence):
        super().__init__("; ".join(f"{what} ({len(found)}): {found[:3]}" for what, found in evidence.items()))
        self.promises = set(evidence)


def path_of(booking):
    """The route of a booking's seat."""
    return f"/shows/{booking['show']}/seats/{booking['seat']}"


def seat_number(number):
    """The route of the seat with this running number."""
    return f"/shows/{number // 100 + 1}/seats/{'ABCDEFGHIJ'[number // 10 % 10]}{number % 10 + 1}"


def raise_for(evidence):
    """Raise BrokenPromiseError if there is evidence against any promise."""
    if broken := {what: found for what, found in evidence.items() if found}:
        raise BrokenPromiseError(broken)


def ids_of(rows):
    """The id of each seat's booking, from the values of the store's keys."""
    return {path_of(booking): booking["id"] for booking in map(json.loads, rows)}


def _rows(page_from):
    rows, start = [], SEATS
    while start:
        page = page_from(start)
        rows += [found.value for found in page.items]
        start = page.next
    return rows


class Ledger:
    """What the guests were told, and what speaks against it."""

    def __init__(self, fleet):
        self.confirmed = {}
        """The id of each seat's booking."""
        self.clusters = {}
        """The replicas that have served, by their cluster's id, since there last were none."""
        self.longest_gap_s = 0.0
        self._booked_s, self._times_s = 0.0, {}
        """For how long guests have booked: by now, and by each seat's booking."""
        self._fleet = fleet
        self.faults = {SOLD_TWICE: [], BAD_ANSWER: []}
        self._numbers = count()
        self._confirmed_at = time.monotonic()
        self._done = threading.Event()
        self._watched = set()

    def reset_gap(self):
        """The longest time between two bookings counts from here."""
        self.longest_gap_s, self._confirmed_at = 0.0, time.monotonic()

    @contextmanager
    def booking(self, guests=GUESTS):
        """Guests book meanwhile.  Each replica is watched from its start, also while its probe fails."""
        self._done.clear()
        self._watched = set()
        with ThreadPoolExecutor(64) as pool:
            work = [pool.submit(self._book) for _ in range(guests)]
            finding = pool.submit(self._find_replicas, pool, work)
            try:
                yield
            finally:
                self._done.set()
                finding.result()
        for one in work:
            one.result()

    def wait_for_bookings(self, number=10):
        enough = len(self.confirmed) + number
        wait_until(f"{number} more bookings", lambda: len(self.confirmed) >= enough)

    def book_for(self, seconds):
        enough = self._booked_s + seconds
        wait_until(f"{seconds:.1f} s of bookings", lambda: self._booked_s >= enough)

    def age_s(self, seat):
        """For how long guests have booked since this booking."""
        return self._booked_s - self._times_s[seat]

    def stored(self):
        """The id of each seat's stored booking."""
        return ids_of(self.rows())

    def rows(self):
        """The bookings as JSON, read as plain keys so that the check does not rest on the application."""
        with self._fleet.client() as client:
            return _rows(lambda start: client.kv.list(SEATS, start=start))

    def applied_at(self, replica):
        """The ids of the bookings in this replica's own copy.  It needs no quorum."""
        with SyncClient(replica.server, key=self._fleet.key) as client:
            return set(ids_of(_rows(lambda start: client.kv.list_stale(SEATS, start=start).answer)).values())

    def cluster_of(self, replica):
        """The id of its server's cluster, or "" if it has none or does not say."""
        return self.status_of(replica).get("cluster_id", "")

    def status_of(self, replica):
        with suppress(ClientError), SyncClient(replica.server, key=self._fleet.key, timeout_s=2) as client:
            return client.status()
        return {}

    def check(self):
        """Raise BrokenPromiseError for all that went wrong so far."""
        for replica in self._fleet.balanced:
            self._note(
                replica, wait_until(f"{replica.name} says its cluster", lambda one=replica: self.cluster_of(one))
            )
        evidence = self.faults | {
            LOST: sorted(self.confirmed.items() - self.stored().items()),
            SECOND_CLUSTER: list(self.clusters.items()) if len(self.clusters) > 1 else [],
        }
        raise_for(evidence)

    def _note(self, replica, cluster):
        # The answer of a replica that is gone may come late, and would count against the next cluster.
        if cluster and replica in self._fleet.running:
            self.clusters.setdefault(cluster, set()).add(replica.name)

    def _book(self):
        """One seat after another.  Without an answer a guest asks again, at any replica."""
        for number in self._numbers:
            path, status = seat_number(number), 503
            while status == 503:
                if self._done.wait(PAUSE_S):
                    return
                if replicas := self._fleet.balanced:
                    status, text = random.choice(replicas).ask("PUT", path, {"email": "ann@example.org"})
            if status == 200:
                self.confirmed[path], now = json.loads(text)["id"], time.monotonic()
                self._times_s[path] = self._booked_s = self._booked_s + min(now - self._confirmed_at, STALL_S)
                self.longest_gap_s, self._confirmed_at = max(self.longest_gap_s, now - self._confirmed_at), now
            else:
                self.faults[BAD_ANSWER].append((path, status, text))

    def _find_replicas(self, pool, work):
        while not self._done.wait(PAUSE_S):
            for replica in set(self._fleet.running) - self._watched:
                self._watched.add(replica)
                work.append(pool.submit(self._watch, replica))

    def _watch(self, replica):
        """Ask this replica for seats that are sold: the newest, which a loss takes first, and any other."""
        while replica in self._fleet.running and not self._done.wait(LOOK_S):
            status = 503
            if sold := list(self.confirmed):
                path = random.choice((sold[-1], random.choice(sold)))
                status, text = replica.ask("PUT", path, {"email": "bob@example.org"})
                if status not in (409, 503):
                    self.faults[SOLD_TWICE if status == 200 else BAD_ANSWER].append((replica.name, status, text))
            if status != 503 or replica.is_ready():
                self._note(replica, self.cluster_of(replica))
