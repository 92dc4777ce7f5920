"""What the actors of a server ask of its `mark` actor (ownership_actor.py).  A `Permit` answers the first three."""

from typing import Final

from msgspec import Struct, field

from transport.wire import message

ASK_TIMEOUT_S: Final = 60.0
"""An answer takes a read and a write at the target, after those that are under way."""


@message("mark.hold", retry=False)
class Hold(Struct, frozen=True):
    """Renew or claim the ownership lease now.  That ends a release.  Only the leader gets a yes."""


@message("mark.record", retry=False)
class Record(Struct, frozen=True):
    """Name a backup that was uploaded in the ownership lease.  After a yes, those before it may be pruned."""

    name: str


@message("mark.release", retry=False)
class Release(Struct, frozen=True):
    """The cluster takes no more writes, and the target has them all: founders need not wait.

    is_shipped: they are in its log, so there may be no final backup.
    """

    is_shipped: bool = False


@message("mark.permit", retry=False)
class Permit(Struct, frozen=True):
    """Whether this cluster holds the ownership lease.

    why_not: one line for people; "" for a yes.
    number: for a backup whose state is read from now on.  It is above all that the ownership lease has given to any
        cluster.
    is_refused: the target has answered, and the ownership lease there is what stands against it.
    """

    why_not: str = ""
    number: int = 0
    is_refused: bool = False


@message("mark.outlook_request", retry=False)
class DryRunRequest(Struct, frozen=True):
    """Will this server get its data from the target without a person?  Answered with `DryRun`."""


@message("mark.outlook", retry=False)
class DryRun(Struct, frozen=True):
    """Neither flag is set at a first start, after the restore, or if the target fails.

    is_returning: the server waits for the ownership lease, for other founders or for the restore.
    is_refused: the target needs a person.
    owner_version: the ownership lease's, if it is of another cluster that has served.  It changes while that one lives.
    """

    is_returning: bool = False
    is_refused: bool = False
    owner_version: str | None = None


@message("mark.prospect_request", retry=False)
class ProspectRequest(Struct, frozen=True):
    """Could the target stand in for this server's data?  Answered with `Prospect`.

    tries_restore: download and verify all that founders would restore first.
    """

    tries_restore: bool = False


@message("mark.prospect", retry=False)
class Prospect(Struct, frozen=True):
    """The target's side of --auto-recover (auto_recovery.py).

    is_lost: the server has had no quorum for longer than an election takes.
    why_needed: why its data must stay, or "".  is_blocked: that is a fault, and no step of every recovery.
    is_free: whether the ownership lease is.  has_successor: a cluster has been restored from this one.
    """

    is_lost: bool = False
    why_needed: str = "the quorum is not lost"
    is_free: bool = False
    has_successor: bool = False
    is_blocked: bool = False


@message("mark.news_request", retry=False)
class LeaseStatusRequest(Struct, frozen=True):
    """For `status` and `health`, and from a follower that may not serve.  Answered with `LeaseStatus`."""


@message("mark.news", retry=False)
class LeaseStatus(Struct, frozen=True):
    """How the ownership lease and the restore stand, in lines for people.  The leader also tells other servers.

    error: why the cluster does not hold the ownership lease, or does not serve yet.
    restored: which backup the founders have restored, if this process has seen that.
    is_whole: whether that restore is known to have lost nothing.
    warning: what does not hold at this target, although backups go on.
    had_backup: whether that restore has found any.
    cannot_restore: the restore has failed for a reason that needs a person.
    may_serve: the server's verdict is valid.  has_paused: it has run out since the target last answered.
    yields: the error is a successor.  state: a `State` of ownership.py; "" from release 0.5.0.
    """

    error: str = field(default="", name="trouble")
    restored: str = ""
    is_whole: bool = False
    warning: str = ""
    cannot_restore: bool = False
    had_backup: bool = False
    may_serve: bool = field(default=True, name="is_cleared")
    has_paused: bool = False
    yields: bool = False
    state: str = ""


@message("mark.sealed", retry=False)
class Sealed(Struct, frozen=True):
    """To the actor `final`: the cluster was sealed since it has a successor.  Lift that once it is the owner again."""
