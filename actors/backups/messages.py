"""The messages of the actors `backups` and `shipper`."""

from __future__ import annotations

from msgspec import Struct

from transport.wire import message


@message("backups.back_up", retry=False)
class BackUp(Struct, frozen=True):
    """Back up now. The answer is a Json with the reason for a failure, or "" once the backup is at the target."""

    final: bool


@message("backups.break_off", retry=False)
class BreakOff(Struct, frozen=True):
    """End the backups that BackUp has asked for. They answer with a failure."""


@message("backups.status")
class BackupStatusRequest(Struct, frozen=True):
    """Ask how the backups go. The answer is a BackupStatus."""


@message("backups.status_reply")
class BackupStatus(Struct, frozen=True):
    """How the backups go, as the leader knows it. Times are in seconds since the epoch, 0 if unknown.

    latest, latest_at: the name and the time of the latest backup at the target.
    current_at: when the target was last found or made to hold the store as it was then.
    error: why the last attempt has failed; "" if it has not.
    ships: whether changes are shipped between backups. shipped_revision: the last one in the target's log.
    unshipped_s: the age of the oldest write that the target could not restore; 0 if there is none.
    ship_error: why shipping fails; "" if it does not.
    prune_error: why old files are not merged or deleted; "" if they are.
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
    prune_error: str = ""


@message("shipper.ship_tail", retry=False)
class ShipTail(Struct, frozen=True):
    """Ship all that this server has applied, whether it leads or not. A Tail answers, also at the first failure."""


@message("shipper.tail", retry=False)
class Tail(Struct, frozen=True):
    """How shipping stands.

    ships: false for a program's own state machine and below level 5, where only whole backups are made.
    why_not: why the target could not restore all that was asked for; "" if it could.
    revision: the last one in the target's log.
    needs_base: the log has a break, and only a whole backup helps.
    """

    ships: bool = False
    why_not: str = ""
    revision: int = 0
    needs_base: bool = False
    unshipped_s: float = 0.0
