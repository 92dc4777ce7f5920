"""The verdict on a server's health, which the command `health` and the status page both show.

operations.py adds it as the last step to the report that reports.py has made. In that report, `healthy` and `ready`
decide the *probes* /health and /ready, by which a platform restarts a server or sends clients to it. The verdict is for
people, so it is stricter than the probes.
"""

from collections.abc import Mapping
from typing import Any


def with_verdict(health: Mapping[str, Any]) -> dict[str, Any]:
    """The answer to `health` with its `faults` and its `verdict`, which is "healthy", "not ready" or "unhealthy".

    A fault makes the verdict "unhealthy" but fails no probe, because a restart would not end it. There are three kinds:
    the servers' copies of the data differ, this server has met another cluster, or writes wait and the leader commits
    nothing.
    """
    found = [
        *(("replicas", line) for line in health.get("differences", ())),
        *(("cluster", line) for line in health.get("other_clusters", ())),
        ("commits", health.get("commit_stall")),
    ]
    faults = [{"name": name, "ok": False, "detail": detail} for name, detail in found if detail]
    verdict = "unhealthy" if faults or not health["healthy"] else "healthy" if health["ready"] else "not ready"
    return {**health, "verdict": verdict, "faults": faults}
