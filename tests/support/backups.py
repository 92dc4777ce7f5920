"""Looking at the backups that real servers make by themselves."""

from __future__ import annotations

import time

from tests.support.server import Server
from tests.support.waiting import wait_until


def backed_up(server: Server) -> str:
    """The name of the latest backup, once a round that began after this call has ended well."""
    since = time.time()

    def look() -> str | None:
        backups = server.status()["backups"]
        return backups["latest"] if backups and backups["current_at"] > since and not backups["error"] else None

    return wait_until("the target holds the store", look)


def failing(server: Server) -> str:
    """The warning of `health` about backups, once there is one."""
    return wait_until(
        "health warns of the backups",
        lambda: next((line for line in server.ask("health")["warnings"] if line.startswith("backups fail")), None),
    )
