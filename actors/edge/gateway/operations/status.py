"""The answer to `status`. Do not rename its fields, because they are keys of JSON that scripts read.

`status_report` (reports.py) fills in most fields, and operations.py adds those about backups.
"""

from collections.abc import Mapping
from typing import Any, Self

from msgspec import Struct, convert, to_builtins
from msgspec.structs import asdict

from actors.edge.backups.messages import BackupStatus
from actors.raft.status import RaftStatus


class TlsStatus(Struct, frozen=True):
    """When the first certificate expires and which one that is, and why the files could not be reloaded."""

    expires: str
    expiring: str = "the certificate"
    fault: str = ""


class ServerStatus(Struct, frozen=True, kw_only=True):
    """One server's view of itself and its cluster."""

    cluster_id: str = ""
    cluster_name: str = ""
    node: str = ""
    id: str = ""
    address: str = ""
    raft: RaftStatus
    why_no_quorum: str = ""
    members: dict[str, int] = {}
    """How many members have each status."""
    join_state: str = ""
    """One of joining (no cluster yet), alone (no other member is alive), joined, leaving or left."""
    seeking: list[dict[str, Any]] = []
    """The peers that this server is asking to let it in, with their last errors."""
    mustering: list[str] = []
    """What a founder still waits for before it creates the cluster."""
    turned_away: list[dict[str, Any]] = []
    """The servers that this one has lately refused to let in."""
    http: str | None = None
    http_tokens_fault: str = ""
    """Why the present file of tokens is not used."""
    tls: TlsStatus | None = None
    memory: dict[str, int] = {}
    unshipped_max_s: float | None = None
    """How long a write may wait to be shipped before `health` warns; None without --backup-to."""
    starting: bool = False
    is_replaced: bool = False
    """Whether a successor has taken over from this cluster."""
    recovering: bool = False
    recovery_fault: str = ""
    """Why the latest recovery has failed after it had begun, or ""."""
    recovery_copy: str = ""
    """The folder in which the latest recovery has kept the old data."""
    auto_recover_fault: str | None = None
    """Why this server could not found a successor at present.  Empty if it could, and None without --auto-recover."""
    auto_recover_blocked: bool = False
    """Whether that reason may need an operator."""
    bootstrap_expect: int = 0
    peer_options: list[str] = []
    """The values of --peer, as they were written."""
    monitor_port: int | None = None
    data_dir: str | None = None
    uptime_s: float | None = None
    loop_lag_s: float = 0.0
    boot: int = 0
    """How often this server has been started."""
    version: str | None = None
    known_level: int = 0
    """The highest level (set of features and formats) that this release knows. `max_level` is the operator's limit."""
    max_level: int | None = None
    ownership: str | None = None
    mark_error: str = ""
    """Why the cluster does not hold the ownership lease, or does not serve yet.  `ownership` is the lease's state."""
    restored: str = ""
    """A line that says which backup the founders have restored."""
    backups: BackupStatus | None = None

    def to_json(self) -> dict[str, Any]:
        """The form in which clients get the status: one flat object, with Raft's fields among the server's."""
        flat: dict[str, Any] = {}
        for name, value in asdict(self).items():
            flat |= self.raft.to_json() if name == "raft" else {name: to_builtins(value)}
        return flat

    @classmethod
    def from_json(cls, flat: Mapping[str, Any]) -> Self:
        """Read the answer of a server.  Fields of later releases are ignored."""
        # The JSON has the fields `store_*` only if the server runs the key-value store.
        raft = {**flat, "has_keys": "store_bytes" in flat}
        return convert({**flat, "raft": raft}, cls)
