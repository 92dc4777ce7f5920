"""The identity of this server, in one object that its actors share.  It holds data, and calls no actor."""

import time
from collections.abc import Callable, Mapping

from attrs import define, field

from transport.system.memory import MemoryMeter


@define
class Identity:
    """One server's identity.

    id: 64 random bits in hexadecimal digits, the same after a restart.
    address: the advertised `HOST:PORT`.
    boot: how often this server was started on its data directory, which tells the messages of two runs apart.
    tags: the tags that were given at this start. Gossip has the present ones.
    cluster_id: "" until this server has joined or founded a cluster.  It is set once and never replaced, since two
        clusters never merge.
    app: the name of the state machine (actors/shared/app.py), the same on all servers of a cluster.
    level: the cluster's level, which says which features and formats it uses (storage/levels.py), as Raft last knew it.
        It is 0 until this server has heard of a cluster.
    is_sealed: whether the cluster has stopped taking writes for its final backup, as Raft last knew it
        (actors/edge/backups/final.py).
    is_ending: whether this server has begun a stop that may lead to a final backup.
    cluster_name: the name from --cluster-name, or else the one that gossip has stored or learned. It is "" for none.
    time_of_day: tells the cluster's time in seconds since 1970, by which backups and shipped changes are dated.
    memory: reads the memory, so that Raft and the node's warnings share their readings.
    """

    id: str
    name: str
    address: str
    boot: int
    tags: Mapping[str, str] = field(factory=dict)
    cluster_id: str = ""
    app: str = ""
    level: int = 0
    is_sealed: bool = False
    is_ending: bool = False
    cluster_name: str = ""
    time_of_day: Callable[[], float] = field(factory=lambda: time.time, eq=False, repr=False)
    memory: MemoryMeter = field(factory=MemoryMeter, eq=False, repr=False)

    def adopt_cluster(self, cluster_id: str) -> bool:
        """Take a cluster's id, if this server has none yet.  Returns whether the ids agree then."""
        self.cluster_id = self.cluster_id or cluster_id
        return self.cluster_id == cluster_id
