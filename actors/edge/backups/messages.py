"""The messages of the actors `backups`, `backup_key` and `shipper`.

`backups` uploads bases, and `shipper` uploads the changes in between. `backup_key` has the keys for encryption.

Some names on the wire are older than the names of their classes. They stay, because other releases use them.
"""

from msgspec import Struct, field

from transport.wire import message


@message("backups.back_up", retry=False)
class BackUp(Struct, frozen=True):
    """Back up now. The answer is a Json with the reason for a failure, or "" once the backup is at the target."""

    final: bool
    """Whether this is the last backup of a sealed cluster, which is written even if the store has not changed."""


@message("backups.break_off", retry=False)
class AbortBackups(Struct, frozen=True):
    """End all backups that are under way. Those that BackUp has asked for answer with a failure."""


@message("backups.status")
class BackupStatusRequest(Struct, frozen=True):
    """Ask how the backups go. The answer is a BackupStatus."""


@message("backups.status_reply")
class BackupStatus(Struct, frozen=True):
    """How the backups go, as the leader knows it. Times are in seconds since the epoch, 0 if unknown.

    latest, latest_at: the name and the time of the latest backup at the target.
    current_at: the latest time at which the target's latest base was known to match the store. It advances without a
        new upload if the store has not changed.
    error: why the last attempt has failed; "" if it has not.
    ships: whether changes are shipped between backups.
    shipped_revision: the last revision in the target's log.
    unshipped_s: the age of the oldest write that the target could not restore; 0 if there is none.
    ship_error: why shipping fails; "" if it does not.
    upkeep_error: a warning that the target cannot be restored, that old files are not pruned, or that a file is
        damaged.
    key_warnings: the warnings about encryption, from the latest `BackupKeyChanged`.
    unrestorable: whether `upkeep_error` says that the target cannot be restored.
    """

    target: str
    latest: str = ""
    latest_at: float = 0.0
    current_at: float = 0.0
    error: str = ""
    ships: bool = False
    shipped_revision: int = 0
    unshipped_s: float = 0.0
    ship_error: str = ""
    upkeep_error: str = ""
    key_warnings: list[str] = []
    unrestorable: bool = False


@message("backup_key.request")
class BackupKeysRequest(Struct, frozen=True):
    """Ask a server for its BackupKeys.

    packed_for: set if the asker lacks an earlier key, and wants the keys themselves. It is the fingerprint of the
        asker's --backup-key, with which the answer is encrypted.
    """

    packed_for: str = ""


@message("backup_key.keys")
class BackupKeys(Struct, frozen=True):
    """The backup keys of a server."""

    own: str
    """The fingerprint of --backup-key, or ""."""
    known: list[str]
    """The fingerprints of all keys that the server can use."""
    packed: bytes = b""
    """Those keys, encrypted with the server's own key, if that is the asker's own key too."""
    error: str = ""
    """Why the file of --backup-key cannot be read at present."""


@message("backup_key.news", retry=False)
class BackupKeyChanged(Struct, frozen=True):
    """From the leader's `backup_key` to its `backups`. It comes every second, even if nothing has changed.

    outdated: the name of the file with which a restore would begin, if that file is not encrypted with the key in use.
        A new base is then due.
    """

    warnings: list[str]
    outdated: str = ""


@message("shipper.ship_tail", retry=False)
class ShipTail(Struct, frozen=True):
    """Ship all that this server has applied, whether it leads or not.

    The answer is a ShippingStatus. It comes when all is shipped, or at the first failure.

    catches_up: a follower may commit an entry before its leader does. With this flag, a leader first waits until it has
        applied such entries too, which takes a quorum.
    """

    catches_up: bool = False


@message("shipper.hand_over_log", retry=False)
class HandOverLog(Struct, frozen=True):
    """From a survivor that is about to give up a Raft log with this last entry: ship the log's uncommitted writes.

    The answer is a Json with the reason why the survivor must keep its log, or "". It is None if the writes do not fit
    onto the target's log, so that only `recover` can keep them.
    """

    last_term: int
    last_index: int


@message("shipper.tail", retry=False)
class ShippingStatus(Struct, frozen=True):
    """How shipping stands.

    ships: false for a program's own state machine, of which only whole backups are made.
    why_not: why the target could not restore all that was asked for; "" if it could.
    revision: the last one in the target's log.
    needs_base: the log has a gap, or cannot be continued, so only a whole backup helps.
    unshipped_s: the age of the oldest write that the target could not restore; 0 if there is none.
    number: that of the last segment that is known to be in the log, or 0.
    awaits_base: the least `log_from` that a base needs to repair the log's last gap; 0 without an open gap.
    before_gap: the time of the last change before the last gap that this server has written, or 0.
    lacks_from: the target has all changes that are dated before this time of day; 0 if no such time is known.
    is_slow: the last request to the target failed after a long wait, so more patience may help.
    """

    ships: bool = False
    why_not: str = ""
    revision: int = 0
    needs_base: bool = False
    unshipped_s: float = 0.0
    number: int = 0
    awaits_base: int = 0
    before_gap: float = field(default=0.0, name="before_break")
    lacks_from: float = 0.0
    is_slow: bool = False


@message("shipper.tail_request")
class ShippingStatusRequest(Struct, frozen=True):
    """A follower asks its leader what is shipped, so that it can forget those changes. Answered with ShippingStatus."""


@message("shipper.based", retry=False)
class BaseUploaded(Struct, frozen=True):
    """From `backups` to `shipper`: the target has a good base of this cluster, which may repair a gap in the log."""

    log_from: int


@message("shipper.mistrust", retry=False)
class TargetChanged(Struct, frozen=True):
    """The target may not be as this cluster has left it. Shipping needs the ownership lease and a new base."""

    why: str


@message("shipper.is_outrun", retry=False)
class IsTargetAhead(Struct, frozen=True):
    """Ask whether the target has writes that this server's Raft log lacks.

    The answer is a Json: true, false, or the reason why that is not known.
    patience_s: the target counts as unreachable if its first answer takes longer.
    """

    last_term: int
    last_index: int
    patience_s: float = 2.0


@message("final.throttled", retry=False)
class Throttled(Struct, frozen=True):
    """From `mark` to `final`: the target accepts only one write of the ownership lease a second.

    A stop then has no time for a backup that is not needed, because each backup writes the lease twice.
    """
