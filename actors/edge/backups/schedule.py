"""Decides when the next backup is due. This is a pure core.

A new leader derives the schedule from the latest backup at the target, so an election neither adds nor delays a backup.
"""

from typing import Final

from storage.backup.catalog import Backup

RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 30.0


def first_wait_s(
    latest: Backup | None, cluster_id: str, every_s: float, wall_now: float, *, ships: bool = False
) -> float:
    """How long a new leader waits before its first backup.

    Usually it waits until the latest backup is `every_s` old. It does not wait in these cases:

    - There is no backup, or the latest is dated in the future.
    - The latest is a final backup. That backup would otherwise pass for complete while the cluster takes writes again.
    - The latest is another cluster's, and this cluster does not upload its changes between backups (`ships`). If it
      does, those changes lead on from the other cluster's backup. So a cluster that has restored that backup, and keeps
      crashing, does not upload the whole store at each start.
    """
    if latest is None or latest.is_final or not (ships or latest.is_of(cluster_id)):
        return 0.0
    age_s = wall_now - latest.made_at
    return every_s - age_s if 0 <= age_s < every_s else 0.0


def next_wait_s(every_s: float, took_s: float) -> float:
    """The pause after a backup, which is usually the rest of the interval.

    A slow backup is followed by a pause as long as itself, up to `every_s`, so that backups never run back to back.
    """
    return max(every_s - took_s, min(took_s, every_s))


def retry_wait_s(every_s: float, failures: int) -> float:
    """The pause before a retry, which doubles with each failure in a row."""
    return min(every_s, RETRY_MAX_S, RETRY_MIN_S * 2.0 ** min(failures - 1, 16))
