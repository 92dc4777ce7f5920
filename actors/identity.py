"""The identity of this server, in one object that its actors share."""

from collections.abc import Callable, Mapping

from attrs import define, field


@define
class Identity:
    """One server's identity.

    id: 64 random bits in hexadecimal digits, the same after a restart.
    address: the advertised `HOST:PORT`.
    boot: how often this server was started on its data directory, which tells frames of two runs apart.
    cluster_id: "" until a member of the cluster has answered this server.  It is set once and never replaced, since two
        clusters never merge.
    app: the name of the state machine (actors/app.py), the same on all servers of a cluster.
    level: the cluster's (storage/levels.py), as Raft last knew it; 0 until this server has heard of a cluster.
    """

    id: str
    name: str
    address: str
    boot: int
    tags: Mapping[str, str] = field(factory=dict)
    cluster_id: str = ""
    app: str = ""
    level: int = 0
    _listeners: list[Callable[[str], None]] = field(factory=list, init=False, repr=False)

    def adopt_cluster(self, cluster_id: str) -> bool:
        """Take a cluster's id, if this server has none yet.  Returns whether the ids agree then."""
        if not self.cluster_id and cluster_id:
            self.cluster_id = cluster_id
            for listener in self._listeners:
                listener(cluster_id)
        return self.cluster_id == cluster_id

    def on_cluster(self, listener: Callable[[str], None]) -> None:
        """Call `listener(cluster_id)` when a cluster id is adopted."""
        self._listeners.append(listener)
