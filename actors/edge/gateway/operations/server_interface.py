"""The interfaces through which the gateway reaches the server as a whole, for what no single actor can answer or do.

The gateway is the actor that handles the requests of clients and operators. It gets a `ServerInterface`, whose
properties lead to the other protocols here. `Node` (actors/server/node.py) implements it, and tests fake it.
"""

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from actors.config import NodeConfig
    from actors.edge.gateway.admission.tokens import Tokens
    from actors.edge.gateway.operations.log_tap import LogTap
    from actors.shared.identity import Identity
    from actors.shared.progress import ProgressTracker
    from actors.web.http.certificates import Certificates


class Actors(Protocol):
    """What operators see of the actor system. `actors.runtime.system.System` implements it."""

    def actors(self) -> list[dict[str, Any]]:
        """A row for each actor: name, incarnation, state, restarts, mailbox, handled, last_error and more."""

    def tree(self) -> Any:
        """The supervision tree, nested."""

    def mailboxes(self) -> list[dict[str, Any]]:
        """A row for each mailbox: depth, limit, refused and more."""

    def dead_letters(self) -> Any:
        """Messages that could not be delivered: totals and the latest ones."""

    def kill(self, name: str, incarnation: int) -> str:
        """Kill one incarnation of an actor; its supervisor starts the next.  Returns what happened.

        Raises LookupError or ValueError if there is no such incarnation.
        """

    def loop_warnings(self) -> list[str]:
        """A line if the event loop was blocked lately."""

    def loop_lag_s(self) -> float:
        """How late the event loop runs, in seconds."""


class Faults(Protocol):
    """Makes faults for tests, in a server that was started with fault hooks."""

    def cut(self, address: str, *, inbound: bool, outbound: bool) -> None:
        """Drop frames from and to a server."""

    def heal(self) -> None:
        """Drop no more frames."""

    def crash(self, name: str) -> None:
        """Make an actor fail as if its code had raised. Unlike a kill, this counts towards the limit of restarts."""


class SurvivorInterface(Protocol):
    """A server's part in a recovery. `actors.server.survivor.Survivor` implements it."""

    is_recovering: bool
    """Whether an operator's `recover` is under way."""
    error: str
    """Why the latest recovery has failed after it had begun."""
    copy: str
    """The folder in which the latest recovery has kept the old data."""
    auto_fault: str | None
    """Why this server could not found a successor at present.  Empty if it could, and None without --auto-recover."""
    is_auto_blocked: bool
    """Whether `auto_fault` may need an operator."""
    countdown: ProgressTracker
    """Shows how long --auto-recover still waits."""

    @property
    def warnings(self) -> list[str]:
        """The lines for `health`."""

    @property
    def can_auto_recover(self) -> bool:
        """Whether --auto-recover needs no operator, but only time and replacements for the lost servers."""

    async def examine(self, timeout_s: float, *, force: bool) -> dict[str, Any]:
        """Describe what a recovery on this server would do. Raises QuorateError if it must not be done."""

    async def recover(self, cluster_id: str, last_index: int, timeout_s: float, *, force: bool) -> None:
        """Begin a recovery, if the cluster's id and the log's last index are still those that `examine` has reported.

        All actors restart after this returns. Raises QuorateError.
        """


class ServerInterface(Protocol):
    """One whole server."""

    @property
    def identity(self) -> Identity:
        """Who this server is."""

    @property
    def config(self) -> NodeConfig:
        """Its settings."""

    @property
    def system(self) -> Actors:
        """Its actors."""

    @property
    def faults(self) -> Faults | None:
        """Its fault hooks, None when they are off."""

    @property
    def survivor(self) -> SurvivorInterface:
        """Its part in a recovery."""

    @property
    def logs(self) -> LogTap:
        """Its latest log lines."""

    @property
    def tokens(self) -> Tokens | None:
        """The tokens of HTTP, None if no request needs one."""

    @property
    def tls(self) -> Certificates | None:
        """The certificates of HTTP, None without TLS."""

    @property
    def is_starting(self) -> bool:
        """Whether it is still starting; HTTP starts last."""

    def uptime_s(self) -> float:
        """Seconds since the start of this process."""

    def memory_report(self) -> dict[str, int]:
        """The bytes in use under the container's memory limit, and that limit.

        Without a limit, the figures are this process's bytes and 0.
        """

    def container_warnings(self) -> list[str]:
        """What may make its container kill this server."""

    def link_stats(self) -> dict[str, Any]:
        """Counters of the links to other servers."""

    def client_host(self, routing_id: bytes) -> str:
        """The host from which the client with this ZeroMQ routing id has connected, or "" if it has gone."""

    async def leave(self) -> dict[str, Any]:
        """Hand leadership over, and leave Raft and gossip. Return {"left": True, …} once the others have acknowledged.

        The process ends with exit code 0 a moment later, so that the answer can still reach the client that asked. If
        the server cannot leave now, for example without a quorum, this raises QuorateError and the server stays.
        """
