"""Chooses the cluster of a process that has no server. It knows only addresses, and another cluster may reuse those.

servers.py looks the host names up, asks every address for its `status`, and lets this module choose. Each later request
has the chosen cluster's id, so a server of another cluster refuses it. Below, `answers` are the statuses by address.

A cluster always has an id, and its operator may have given it a name. A restore or a recovery changes the id but keeps
the name. So the name says which cluster is meant, also across such a change.
"""

import time
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from attrs import define, field

from transport.util.text import shortened

Status = Mapping[str, Any]

READY_S: Final = 5.0
"""How long a report of a quorum holds if no other follows."""


@define
class MeantCluster:
    """What a process knows of the cluster that it is meant to use.  Its clients share it, and forks inherit it.

    A pickled `SyncClient` names this module, this class and its own attribute `_meant`.  Such a pickle may wait in a
    task queue during a deploy, so do not rename them.

    names: the names that the cluster may have. There are two while it is renamed, and none if its name is not known.
    cluster_id: the cluster that was chosen, or "" before that.
    """

    names: frozenset[str] = frozenset()
    cluster_id: str = ""
    _ready_until: float = field(default=0.0, init=False)

    def choose(self, answers: Mapping[str, Status], asked: int, *, is_final: bool) -> str:
        """The id of the cluster to begin with; "" if the answers leave that open.

        asked: the number of addresses that were asked.
        is_final: no more answers will come.
        """
        possible = [answer for answer in answers.values() if self.may_be(answer)]
        named = [answer for answer in possible if answer.get("cluster_name") in self.names]
        # Servers with an expected name outrank those of clusters without a name.
        counts = Counter(str(answer["cluster_id"]) for answer in named or possible)
        # Clusters without a name count only after all answers have come, and none of them has an expected name.
        if not counts or (self.names and not named and not is_final):
            return ""
        cluster_id, count = counts.most_common(1)[0]
        # A majority of the addresses decides at once. Without one, all answers that count have to agree.
        return cluster_id if 2 * count > asked or (is_final and len(counts) == 1) else ""

    def successor(self, answers: Mapping[str, Status]) -> str:
        """The id of the cluster that a restore or a recovery has put in the place of a lost one; "" if there is none.

        Only the name tells a successor from an unrelated cluster. So exactly one cluster must have an expected name,
        and it must be serving. The caller has found that no answer is from the lost cluster.
        """
        named = [
            answer for answer in answers.values() if answer.get("cluster_name") in self.names and self.may_be(answer)
        ]
        ids = {str(answer["cluster_id"]) for answer in named}
        return ids.pop() if len(ids) == 1 and any(map(_serves, named)) else ""

    def may_be(self, status: Status) -> bool:
        """Whether a server has a cluster, and its name does not rule that one out."""
        name = status.get("cluster_name")
        return bool(status.get("cluster_id")) and (not name or not self.names or name in self.names)

    def why_none(self, answers: Mapping[str, Status]) -> str:
        """Why none of these servers was chosen; "" if none has answered."""
        found = "; ".join(f"{address} {_belonging(status)}" for address, status in sorted(answers.items()))
        if not any(answer.get("cluster_id") for answer in answers.values()):
            return found
        expected = " or ".join(map(shortened, sorted(self.names))) or self.cluster_id
        if expected:
            return f"cluster {expected} was not found ({found}): check the address and QUORATE_CLUSTER_NAME"
        return (
            f"several clusters answer ({found}): give each cluster a name, and set QUORATE_CLUSTER_NAME to the name "
            "that you mean"
        )

    def hear(self, status: Status) -> None:
        """Update readiness and name from the status of a server of the chosen cluster. Pass {} if none has answered."""
        self._ready_until = time.monotonic() + READY_S if _serves(status) else 0.0
        if (name := status.get("cluster_name")) and name not in self.names:
            self.names = frozenset({name})

    def is_ready(self) -> bool:
        """Whether the cluster has lately answered, and has a quorum."""
        return time.monotonic() < self._ready_until


def _serves(status: Status) -> bool:
    """Whether the cluster takes writes: it has a quorum, may serve, and is not sealed for its final backup."""
    return bool(status.get("quorum") and status.get("serves", True) and not status.get("sealed"))


def _belonging(status: Status) -> str:
    if not status.get("cluster_id"):
        return "has no cluster yet"
    return f"is of {shortened(status.get('cluster_name') or status['cluster_id'])}"
