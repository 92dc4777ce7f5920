"""Three replicas on a platform that restarts what ends, with a guest at each replica and an operator.

What takes time is a generator that yields while it waits.  So one thread runs two faults and the platform together.
"""

from __future__ import annotations

import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from math import inf

from attrs import frozen
from msgspec import convert

from actors.raft.recovery import RecoveryStatus
from quorate import ClientError
from tests.replicas.fleet import GRACE_S
from tests.replicas.ledger import seat_number
from transport import keys
from transport.client.one_server import OneServerClient

KIOSK = ("quorate", "run", "--", "python", "-m", "kiosk")
REPLICAS = 3
LOOK_S = 2.0
REST_S = 3.0
"""A guest rests so long after a booking, since several services share the processors."""
OPERATOR_S = 5.0
ANSWER_S = 5.0


def until(holds, limit_s=inf):
    """Wait for a condition; returns whether it came in time."""
    end = time.monotonic() + limit_s
    while not holds():
        if time.monotonic() > end:
            return False
        yield
    return True


def pause(seconds):
    yield from until(lambda: False, seconds)


class Said(RecoveryStatus, frozen=True):
    """A server's status."""

    voters: tuple[str, ...] = ()


@frozen
class Booking:
    """An acknowledged booking.  cluster: "" if the server was gone before it could say."""

    seat: str
    id: str
    replica: str
    cluster: str
    sent_at: float
    confirmed_at: float


class Service:
    """`replicas` are those that the platform counts.  `strays` are those that it has given up, and that may return."""

    def __init__(self, fleet, bucket, rng):
        self.fleet, self.bucket, self.rng = fleet, bucket, rng
        self.replicas, self.strays = [], []
        self.held_down = set()
        """Those that are not restarted at present."""
        self.said = {}
        """The last status of each replica's present process."""
        self.bookings, self.bad_answers = [], []
        self.shocks = []
        """When disks were lost without an orderly stop, or fell silent."""
        self.bucket_away = []
        """The start and the end of each outage."""
        self._key = keys.load(fleet.key)
        self._numbers = count()
        self._done, self._threads, self._work = threading.Event(), ThreadPoolExecutor(64), []

    @property
    def hosts(self):
        return self.replicas + self.strays

    def close(self):
        """Send the guests home."""
        self._done.set()
        for one in self._work:
            one.result()

    def note(self, text):
        with (self.fleet.folder / "platform.log").open("a") as log:
            print(time.strftime("%T"), text, file=log)

    # --- the platform ---

    def fill(self, number=REPLICAS):
        for one in (new := self.fleet.start(number - len(self.replicas), program=KIOSK)):
            self.note(f"{one.name} starts at {one.server}")
            self.replicas = [*self.replicas, one]
            self._work.append(self._threads.submit(self._visit, one))
        return new

    def give_up(self, replicas):
        """They answer no packet, and the name drops them."""
        self.fleet.unplug(replicas)
        self.fleet.publish([one for one in self.fleet.running if one not in replicas])
        self.strays = self.strays + replicas
        self.replicas = [one for one in self.replicas if one not in replicas]
        self.shocks.append(time.monotonic())

    def replace(self, replicas):
        """Kill them, delete their disks, and start others."""
        self.fleet.remove(replicas := [one for one in replicas if one in self.hosts])
        codes = {one.name: one.exit_code for one in replicas}
        self.note(f"disks are deleted after the exit codes {codes}")
        if any(codes.values()):
            self.shocks.append(time.monotonic())
        self.replicas = [one for one in self.replicas if one not in replicas]
        self.strays = [one for one in self.strays if one not in replicas]
        self.fill()

    def stop(self, replicas):
        """SIGTERM, and SIGKILL after the grace.  They stay down."""
        self.held_down.update(replicas)
        for one in replicas:
            one.signal(signal.SIGTERM)
        yield from until(lambda: not any(one.is_running for one in replicas), GRACE_S)
        for one in replicas:
            one.kill()

    def retire(self, replicas):
        yield from self.stop(replicas)
        self.replace(replicas)

    def restart_ended(self):
        while True:
            yield from pause(1.0)
            for one in self.hosts:
                if not one.is_running and one not in self.held_down:
                    self.note(f"{one.name} starts again after exit code {one.exit_code}")
                    self.said.pop(one, None)
                    one.start(KIOSK)

    # --- the operator ---

    def operate(self):
        """Run `recover` if a majority is lost for good, and `health` names that command."""
        while True:
            yield from pause(OPERATOR_S)
            for one in self.hosts:
                if self._is_survivor(one) and "`recover --address" in self.health_of(one):
                    done = self.fleet.command("recover", "--address", one.server, "--yes")
                    if "the backup target may have later writes" in done.stdout:
                        done = self.fleet.command("recover", "--address", one.server, "--yes", "--force")
                    self.note(f"recover at {one.name}: {done.stdout}")
                    if "the backup target has later writes" in done.stdout:
                        yield from self.retire([one])

    def _is_survivor(self, replica):
        own = self.said.get(replica)
        # Without the bucket, `recover` cannot tell whether it drops shipped writes.
        if not (own and own.has_data) or own.quorum or any(end == inf for _, end in self.bucket_away):
            return False
        return 2 * sum(f"{one.name}-{one.host.address}" in own.voters for one in self.hosts) <= len(own.voters)

    def health_of(self, replica):
        """Its failed checks and its alarms, as text."""
        with suppress(ClientError):
            health = self._call(replica, "health")
            return str([*(one["detail"] for one in health["checks"] if not one["ok"]), *health["alarms"]])
        return "no answer"

    # --- the guests ---

    def _visit(self, replica):
        """Book at this replica whenever it has last named a leader, ready or not."""
        while not self._done.wait(LOOK_S) and replica in self.hosts:
            seat, sent_at, status = seat_number(next(self._numbers)), time.monotonic(), 503
            if (own := self.said.get(replica)) and own.leader:
                status, text = replica.ask("PUT", seat, {"email": "ann@example.org"})
            now, cluster = time.monotonic(), self._ask_cluster(replica)
            if status == 200:
                self.bookings.append(Booking(seat, json.loads(text)["id"], replica.name, cluster, sent_at, now))
                self.note(f"{replica.name} of {cluster} sells {seat}")
                self._done.wait(REST_S)
            elif status != 503:
                self.bad_answers.append((replica.name, status, text))

    def _ask_cluster(self, replica):
        with suppress(ClientError):
            self.said[replica] = own = convert(self._call(replica, "status"), Said)
            return own.cluster_id
        return ""

    def _call(self, replica, operation):
        with OneServerClient(replica.server, key=self._key, timeout_s=ANSWER_S) as client:
            return client.call(operation)
