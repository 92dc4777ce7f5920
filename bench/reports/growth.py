"""What is known of a cluster at some point of a long way of puts, and its table."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

import msgspec


class Point(msgspec.Struct, frozen=True):
    """How it stood after so many puts; the worst of all servers and of the time since the point before."""

    puts: int
    puts_per_s: float
    p50_ms: float
    p99_ms: float
    memory_mb: float
    raft_db_mb: float
    wal_mb: float
    """Of the file raft.db-wal."""
    log_entries: int
    """In memory and in raft.db."""
    loop_lag_ms: float


HEADS = "after so many puts", "puts a second", "put p50, p99", "memory", "raft.db", "its WAL", "log entries"


def fifths(points: Sequence[Point]) -> list[tuple[str, ...]]:
    """A row for each fifth of the way: medians of speed, and the most of what is stored."""
    fifth = max(1, len(points) // 5)
    return [
        (
            f"{part[-1].puts:,}",
            f"{median(point.puts_per_s for point in part):,.0f}",
            f"{median(point.p50_ms for point in part):.0f} ms, {median(point.p99_ms for point in part):.0f} ms",
            f"{max(point.memory_mb for point in part):.0f} MiB",
            f"{max(point.raft_db_mb for point in part):.0f} MiB",
            f"{max(point.wal_mb for point in part):.1f} MiB",
            f"{max(point.log_entries for point in part):,}",
        )
        for part in (points[begin : begin + fifth] for begin in range(0, len(points), fifth))
    ]
