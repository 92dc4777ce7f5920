"""The verdict on a server's health, which the command `health` and the status page both show."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def with_verdict(health: Mapping[str, Any]) -> dict[str, Any]:
    """The answer to `health` with its `verdict` and `faults`.

    faults: failed checks that make the verdict "unhealthy" but fail no probe, because a restart would not end them.
    """
    found = [
        *(("replicas", line) for line in health.get("differences", ())),
        *(("cluster", line) for line in health.get("other_clusters", ())),
        ("commits", health.get("commit_stall")),
    ]
    faults = [{"name": name, "ok": False, "detail": detail} for name, detail in found if detail]
    verdict = "unhealthy" if faults or not health["healthy"] else "healthy" if health["ready"] else "not ready"
    return {**health, "verdict": verdict, "faults": faults}
