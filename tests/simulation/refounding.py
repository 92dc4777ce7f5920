"""The last step of some platform runs: the servers that `--peer` names come back empty, beside a living cluster.

They have `--bootstrap-expect` and name only each other, so the real founding code decides. The other members have
other settings. Raft does not run in a second cluster: the judge knows one, and a founding is evidence enough.
"""

from __future__ import annotations

import random
from functools import partial
from typing import Final

from tests.simulation.availability import why_votes_are_wrong
from tests.simulation.gossip import CLUSTER_ID
from tests.simulation.guarded import GuardedProcess
from tests.simulation.invariants import Invariant, violated
from tests.simulation.orchestrator import PlatformRun

SHARE: Final = 0.3
"""Of runs."""
CUT_OFF_SHARE: Final = 0.25
FOUNDERS: Final = 3
OTHERS_MIN: Final = 3
"""So many keep a quorum without `--leave-on-stop`."""


class RefoundingRun(PlatformRun):
    """A platform run with this step after the others. Its choices have a stream of their own."""

    def _storm(self) -> None:
        super()._storm()
        rng = self._stream("refounding")
        missing = max(0, OTHERS_MIN - len(self._group))
        if rng.random() < SHARE and len(self._unused) >= missing + 2 * FOUNDERS:
            self._add(missing)
            self._wipe_named_peers(rng)
            self._await(Invariant.VOTES, partial(why_votes_are_wrong, self))

    def _wipe_named_peers(self, rng: random.Random) -> None:
        is_cut_off = rng.random() < CUT_OFF_SHARE
        self._begin("the named peers are wiped" + (", and cut off" if is_cut_off else ""))
        others = self._group[:]
        named = self._add_named()
        for process in named:
            self._stop([process])
        # The longer they are away, the more seldom plain reconnects come.
        self._pass(rng.choice((0.0, 1.0, 3.0)) * self.gossip.config.join_retry_max_s)
        if rng.random() < 0.5:
            self.gossip.restart(rng.choice(others).id)
        empty = [self._unused.pop(0) for _ in named]
        for old, new in zip(named, empty, strict=True):
            self.pass_address(old.id, new.id)
        self.gossip.make_founders([process.id for process in empty])
        if is_cut_off:
            self._start_cut_off(empty, others)
        else:
            self._start_in_reach(empty)

    def _add_named(self) -> list[GuardedProcess]:
        self._add(FOUNDERS)
        named = self._group[-FOUNDERS:]
        self.gossip.make_founders([process.id for process in named])
        for process in named:
            self.gossip.restart(process.id)
            self._pass(1.0)
        return named

    def _start_in_reach(self, empty: list[GuardedProcess]) -> None:
        """The living cluster can reach them, so they have to join it and become ready."""
        self.clock.later(2 * self.gossip.config.listen_s, partial(self._check_one_cluster, empty))
        self._start(empty)
        self._check_one_cluster(empty)

    def _check_one_cluster(self, processes: list[GuardedProcess]) -> None:
        for process in processes:
            if (cluster_id := self.gossip.cluster_of(process.id)) not in ("", CLUSTER_ID):
                violated(Invariant.ONE_CLUSTER, f"{process.id} belongs to {cluster_id}, beside the living {CLUSTER_ID}")

    def _start_cut_off(self, empty: list[GuardedProcess], others: list[GuardedProcess]) -> None:
        """They cannot tell this from a first start. Once the network heals, every server has to report the other."""
        links = {link for one in empty for other in others for link in ((one.id, other.id), (other.id, one.id))}
        self.network.cut(links)
        for process in empty:
            process.start()
        self._await(Invariant.READINESS, partial(self._why_not_founded, empty))
        self.network.repair(links)
        self._await(Invariant.ONE_CLUSTER, partial(self._why_unreported, [*empty, *others]))
        for process in empty:
            self.crash(process, 0, is_torn=False)

    def _why_not_founded(self, empty: list[GuardedProcess]) -> str:
        return "" if all(self.gossip.cluster_of(process.id) for process in empty) else "the founders still wait"

    def _why_unreported(self, processes: list[GuardedProcess]) -> str:
        silent = [process.id for process in processes if not self.gossip.other_clusters(process.id)]
        return f"{' '.join(silent)} report no second cluster" if silent else ""
