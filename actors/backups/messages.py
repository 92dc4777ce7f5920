"""The messages of the actor `backups`."""

from __future__ import annotations

from msgspec import Struct

from transport.wire import message


@message("backups.back_up", retry=False)
class BackUp(Struct, frozen=True):
    """Back up now. The answer is a Json with the reason for a failure, or "" once the backup is at the target."""

    final: bool


@message("backups.status")
class BackupStatusRequest(Struct, frozen=True):
    """Ask how the backups go. The answer is a BackupStatus."""


@message("backups.status_reply")
class BackupStatus(Struct, frozen=True):
    """How the backups go, as the leader knows it. Times are in seconds since the epoch, 0 if unknown.

    latest, latest_at: the name and the time of the latest backup at the target.
    current_at: when the target was last found or made to hold the store as it was then.
    error: why the last attempt has failed; "" if it has not.
    """

    target: str
    latest: str = ""
    latest_at: float = 0.0
    current_at: float = 0.0
    error: str = ""
