"""Cluster keys for the stories, made once."""

from __future__ import annotations

from functools import cache

from transport.keys import ClusterKey, Ring, RotationStage, generate, parse


@cache
def made(name: str) -> ClusterKey:
    """The key of that name."""
    return parse(generate().encode(), name)


OLD, NEW, OTHER = (made(name) for name in ("old", "new", "other"))
SETTLED_OLD = Ring(OLD)
INSTALLED, USING, SETTLED_NEW = (
    SETTLED_OLD.at(NEW, stage) for stage in (RotationStage.INSTALLED, RotationStage.USING, RotationStage.SETTLED)
)
CAME_WITH_NEW = Ring(NEW)
"""A server that was off all the time and is started with the new file."""
