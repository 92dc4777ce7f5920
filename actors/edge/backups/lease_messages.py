"""The messages of the actor `mark`, which looks after the ownership lease and decides whether its server may serve.

The messages below come in four groups:

- An actor that needs the lease for a backup sends `HoldLease`, `RecordBackup` or `ReleaseLease`, and gets a `Permit`.
- A server without data of its own asks for a `DryRun`, to learn whether it is going to be restored.
- A server with data but no quorum asks for a `RecoveryOutlook`, to learn whether the target has all of its data.
- `OwnershipStatus` carries errors and the verdict to operators and to other servers.

Only `Sealed` goes to another actor. Some names on the wire, such as "mark.news" and "trouble", are older than the names
of their classes and fields. They stay, because other releases use them.
"""

from typing import Final

from msgspec import Struct, field

from actors.shared.progress import Progress
from actors.shared.verdict import Succession
from transport.wire import message

ASK_TIMEOUT_S: Final = 60.0
"""An answer takes a read and a write at the target, after those that are under way."""


@message("mark.hold", retry=False)
class HoldLease(Struct, frozen=True):
    """Renew or claim the ownership lease now, even if this cluster has released it.  Only the leader gets a yes."""


@message("mark.record", retry=False)
class RecordBackup(Struct, frozen=True):
    """Record an uploaded backup in the ownership lease. After a yes, the backups before it may be pruned."""

    name: str
    """The backup's name at the target."""


@message("mark.release", retry=False)
class ReleaseLease(Struct, frozen=True):
    """Free the ownership lease, because the cluster takes no more writes and the target has them all."""

    is_shipped: bool = False
    """True if the last writes are in the target's log. Then there may be no final backup."""


@message("mark.permit", retry=False)
class Permit(Struct, frozen=True):
    """Whether this cluster holds the ownership lease."""

    why_not: str = ""
    """Empty if it does. Otherwise the reason, as a line for people."""
    number: int = 0
    """The number for a backup that begins now. It is higher than every number that any cluster has been given."""
    is_refused: bool = False
    """True if the target has answered, and its ownership lease rules this cluster out. False if the target failed."""


@message("mark.outlook_request", retry=False)
class DryRunRequest(Struct, frozen=True):
    """Will this server get its data from the target without a person?  Answered with `DryRun`."""


@message("mark.outlook", retry=False)
class DryRun(Struct, frozen=True):
    """What a claim by this server would lead to.

    Both flags are false at a first start, after the restore, and while the target fails.
    """

    is_returning: bool = False
    """True if the server only has to wait: for the ownership lease, for other founders or for the restore."""
    is_refused: bool = False
    """True if the server cannot restore until an operator repairs the target or a setting."""
    owner_version: str | None = None
    """The version of the lease's file, if the owner is another cluster that has served and has not released the lease.
    A version that keeps changing shows that this owner is alive."""


@message("mark.prospect_request", retry=False)
class RecoveryOutlookRequest(Struct, frozen=True):
    """Could the target stand in for this server's data? Answered with `RecoveryOutlook`."""

    tries_restore: bool = False
    """If true, first download and verify everything that founders would restore."""


@message("mark.prospect", retry=False)
class RecoveryOutlook(Struct, frozen=True):
    """What the target means for --auto-recover (auto_recovery.py)."""

    is_lost: bool = False
    """True if the server has been without a quorum for longer than an election takes, or its cluster was replaced."""
    why_needed: str = "the quorum is not lost"
    """Why the server must keep its data. Empty if the target has everything that the server has applied."""
    is_free: bool = False
    """True if the ownership lease was released or has expired."""
    has_successor: bool = False
    """True if another cluster has already been restored from this one."""
    is_blocked: bool = False
    """True if `why_needed` is a fault. False if it is a step that every recovery passes through."""
    silent_s: float = 0.0
    """For how long this server has seen the ownership lease unchanged, also before its restarts."""
    expires_in_s: float = 0.0
    """How much longer the ownership lease has to stay unchanged before it expires."""
    is_released: bool = False
    """True if the cluster has stopped in order, so that the target has every acknowledged write."""


@message("mark.news_request", retry=False)
class OwnershipStatusRequest(Struct, frozen=True):
    """For `status` and `health`, and from a follower that may not serve.  Answered with `OwnershipStatus`."""


@message("mark.news", retry=False)
class OwnershipStatus(Struct, frozen=True):
    """The state of the ownership lease and of the restore. The leader also sends it to the other servers."""

    # What operators are told about the lease and the restore:
    error: str = field(default="", name="trouble")
    """Why the cluster does not hold the ownership lease, or does not serve yet."""
    restored: str = ""
    """A line that says which backup the founders have restored. Empty unless this process has seen the restore."""
    is_whole: bool = False
    """True if that restore is known to have lost nothing."""
    warning: str = ""
    """A guarantee that does not hold at this target, although backups continue."""
    cannot_restore: bool = False
    """True if the restore has failed for a reason that needs an operator."""
    had_backup: bool = False
    """True if the restore has found a backup. False at a first start."""

    # The rest is mainly for other servers, which serve on the sender's word without asking the target themselves:
    may_serve: bool = field(default=True, name="is_cleared")
    """True if the sender's verdict is valid."""
    has_paused: bool = False
    """True if the sender's verdict has run out at some time after the target last answered. A successor may have begun
    during that pause."""
    yields: bool = False
    """True if the sender's cluster has stopped serving to give way to a successor. `error` then describes the
    successor."""
    state: str = ""
    """How the cluster stands at the target, such as "owner", "cut off" or "replaced" (`OwnershipState`)."""
    succession: Succession | None = None
    """The clusters that this one has replaced. Followers learn them here, because only the leader reads the target."""
    progress: list[Progress] = []
    """How far the leader has come with the restore, while it restores."""
    fenced_in_s: float | None = None
    """With --auto-recover, a cluster pauses if it reaches neither the target nor all servers that could found a
    successor. This is the time left until the sender pauses for that reason, or None if that limit does not apply to it
    at present."""
    counted: list[str] = []
    """The ids of those servers that could found a successor."""


@message("mark.sealed", retry=False)
class Sealed(Struct, frozen=True):
    """From `mark` to the actor `final`: `mark` has sealed the cluster, because it has found a successor.

    `final` then keeps trying to lift the seal, which succeeds only if the cluster gets the ownership lease back.
    """
