"""Two schedules as a process, also of the previous release: `python ticking.py RELEASE ADDRESS`.

RELEASE is "unnamed", "naming" or "named". An item is the release, followed by its due time if the schedule has a name.
"""

import sys
import threading
from typing import Any

from quorate import Queue, Replicated, SyncClient, schedule


class Ticks(Replicated, name="ticks"):
    seconds: Queue[str]
    years: Queue[str]


def options_of(release: str) -> dict[str, Any]:
    if release == "unnamed":
        return {"item": release}
    former = {"former_item": "unnamed"} if release == "naming" else {}
    return {"item": lambda due: f"{release} {due.timestamp():.0f}", "name": "ticks", **former}


if __name__ == "__main__":
    ticks = Ticks.on(SyncClient(sys.argv[2], timeout_s=30))
    with (
        schedule(ticks.years, cron="@yearly", **options_of(sys.argv[1])),
        schedule(ticks.seconds, cron="* * * * * *", **options_of(sys.argv[1])),
    ):
        threading.Event().wait()
