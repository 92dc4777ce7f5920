"""What befalls a platform's machines: a disk hangs, all disks hang, a zone is lost.

These steps come after the platform's own, in a share of the runs, and draw from a stream of their own.
"""

from __future__ import annotations

import random
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

from actors.raft.core.stuck_disk import STUCK_TIMEOUTS
from actors.reconciler.zones import TAG
from tests.simulation.agreement import leader_of
from tests.simulation.availability import describe_votes, why_votes_are_wrong
from tests.simulation.invariants import Invariant, violated

if TYPE_CHECKING:
    from tests.simulation.orchestrator import PlatformRun
    from tests.simulation.process import Process

SHARE: Final = 0.5
ZONES: Final = "abc"
SLACK_S: Final = 8.0
"""For a change of leader, the reconciler's passes and their changes."""


class Outages:
    """The outages of one run."""

    def __init__(self, run: PlatformRun, rng: random.Random) -> None:
        self._run = run
        self._rng = rng
        self._policy = run.weather.policy
        self._stuck_s = STUCK_TIMEOUTS * run.weather.timing.election_max_s
        self._zones: dict[str, str] = {}

    def strike(self) -> None:
        """Let one or two outages happen to a cluster at rest, or none."""
        run, rng = self._run, self._rng
        if rng.random() >= SHARE:
            return
        size = self._policy.voters_max + rng.choice((0, 1, 2, 2))
        run._add(min(size - len(run._group), len(run._unused)))
        self._rest()
        if len(run._group) >= 3:
            for outage in rng.sample((self._hang_one_disk, self._hang_all_disks, self._lose_zone), rng.choice((1, 2))):
                outage()
                self._rest()

    def _hang_one_disk(self) -> None:
        """The voter counts as failed, and the cluster survives as many further failures as it would after its death."""
        run = self._run
        run._begin("a disk hangs")
        hung = self._rng.choice(self._voters())
        noticed_s = 2 * self._stuck_s + self._policy.lost_s + 2 * self._policy.stable_s + SLACK_S
        ends_at = hung.server.disk.stuck_until = run.clock.now + noticed_s + SLACK_S
        if hung.leads:
            run._availability.excuse(for_s=self._stuck_s)
        run._pass(noticed_s)
        leader = leader_of(run.servers).id
        if why := why_votes_are_wrong(run, failed={hung.id}):
            violated(Invariant.VOTES, f"the disk of {hung.id} hangs, and {why}; {describe_votes(run)}")
        # After a change of leader it is silent instead, since it cannot store the new term.
        is_heard = hung.server.disk.state.term == run.servers[leader].term
        if is_heard and f"name-{hung.id} counts as failed" not in str(run._lives[leader].health()["warnings"]):
            violated(Invariant.VOTES, f"{leader} leads, and does not warn of {hung.id}, whose disk hangs")
        victims = [] if hung in self._voters() else [self._rng.choice(self._voters())]
        run._stop(victims, kills=True)
        run._pass(ends_at - run.clock.now)
        run._start(victims)

    def _hang_all_disks(self) -> None:
        """Nobody is to blame, so every vote stays."""
        run = self._run
        run._begin("all disks hang")
        before = run.counts["configuration: demote"]
        stall_s = self._stuck_s + self._policy.lost_s + self._rng.uniform(1.0, SLACK_S)
        for process in run._group:
            process.server.disk.stuck_until = run.clock.now + stall_s + self._rng.uniform(0.0, 0.5)
        run._availability.excuse(for_s=stall_s + 0.5)
        run._pass(stall_s + SLACK_S)
        if run.counts["configuration: demote"] != before:
            violated(Invariant.VOTES, f"a stall of all disks has cost a vote; {describe_votes(run)}")

    def _lose_zone(self) -> None:
        """Tag the servers, in the worst way or in any.  Then kill a zone, unless `health` warns of its loss."""
        run, rng = self._run, self._rng
        run._begin("zones")
        for _ in range(rng.choice((1, 2))):
            self._tag()
            self._await_spread()
        votes = Counter(self._zones[voter.id] for voter in self._voters())
        warnings = run._lives[leader_of(run.servers).id].health()["warnings"]
        vital = [zone for zone, count in votes.items() if count * 2 >= votes.total()]
        if sum("zone" in warning for warning in warnings) != len(vital):
            violated(Invariant.VOTES, f"the votes by zone are {dict(votes)}, and health warns: {warnings}")
        if spare := sorted(votes.keys() - vital):
            run._begin("a zone is lost")
            zone = max(spare, key=votes.__getitem__)
            lost = [process for process in run._group if self._zones[process.id] == zone]
            run._stop(lost, kills=True)
            self._await_spread()
            run._start(lost)
            self._await_spread()

    def _tag(self) -> None:
        run, rng = self._run, self._rng
        voters = self._voters()
        zones = sorted(ZONES[number % len(ZONES)] for number in range(len(run._group)))
        if rng.random() < 0.3:
            zones = [ZONES[0], *rng.choices([*ZONES, ""], k=len(zones) - 1)]
        for process, zone in zip(sorted(run._group, key=lambda one: one not in voters), zones, strict=True):
            self._zones[process.id] = zone
            run.gossip.tag(process.id, {TAG: zone} if zone else {})

    def _await_spread(self) -> None:
        """Wait until no move would make the zones more even.  No move costs a vote, and then the votes stay."""
        run = self._run
        least = min(len(self._voters()), self._policy.voters_max)
        run._await(Invariant.VOTES, partial(self._why_not_spread, least))
        run._pass(self._policy.stable_s + SLACK_S / 2)
        if why := self._why_not_spread(least):
            violated(Invariant.VOTES, f"the votes have moved again: {why}; {describe_votes(run)}")

    def _why_not_spread(self, least: int) -> str:
        run = self._run
        voters = self._voters()
        if len(voters) < least:
            violated(Invariant.TOLERANCE, f"a move has left fewer than {least} votes; {describe_votes(run)}")
        votes = Counter(self._zones[voter.id] for voter in voters)
        fewest = min((votes[self._zones[one.id]] for one in run._group if one not in voters), default=len(voters))
        return f"the votes by zone are {dict(votes)}" if fewest + 1 < max(votes.values()) else why_votes_are_wrong(run)

    def _voters(self) -> list[Process]:
        """The running servers that vote, by the newest configuration among them."""
        newest = max((process.server for process in self._run._group), key=lambda server: server.configuration_index)
        voters = newest.configuration.voters
        return [process for process in self._run._group if process.id in voters]

    def _rest(self) -> None:
        run = self._run
        run._await_ready(run._group)
        run._await(Invariant.VOTES, partial(why_votes_are_wrong, run))
        run._pass(1.0)
