"""Decides when the next backup is due. This is a pure core.

A new leader derives the schedule from the latest backup at the target, so an election neither adds nor delays a backup.
"""

from __future__ import annotations

from typing import Final

from storage.backup.catalog import Backup

RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 30.0


def first_wait_s(
    latest: Backup | None, cluster_id: str, every_s: float, wall_now: float, *, ships: bool = False
) -> float:
    """How long a new leader waits before its first backup.

    It does not wait after a final backup, which would otherwise pass for complete while the cluster takes writes again.
    Nor does it wait if the latest backup is another cluster's, unless it ships its changes. The log then leads on from
    that backup, so a successor that keeps crashing does not upload a base at each start.
    """
    if latest is None or latest.is_final or not (ships or latest.is_of(cluster_id)):
        return 0.0
    age_s = wall_now - latest.made_at
    return every_s - age_s if 0 <= age_s < every_s else 0.0


def next_wait_s(every_s: float, took_s: float) -> float:
    """The pause after a backup. A store too large for its interval is still left alone half of the time."""
    return max(every_s - took_s, min(took_s, every_s))


def retry_wait_s(every_s: float, failures: int) -> float:
    """The pause before a retry, which doubles with each failure in a row."""
    return min(every_s, RETRY_MAX_S, RETRY_MIN_S * 2.0 ** min(failures - 1, 16))
