"""What is known of a cluster at some point of a long way of puts, its file with a line a point, and its table."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from pathlib import Path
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


def save(points: Sequence[Point], file: Path) -> None:
    """Write the points as CSV."""
    with file.open("w", newline="") as out:
        writer = csv.writer(out, lineterminator="\n")
        writer.writerow(Point.__struct_fields__)
        writer.writerows([round(value, 1) for value in msgspec.structs.astuple(point)] for point in points)


def load(file: Path) -> list[Point]:
    """Read them again."""
    with file.open(newline="") as lines:
        return msgspec.convert(list(csv.DictReader(lines)), list[Point], strict=False)


def table(points: Sequence[Point]) -> str:
    """Each fifth of the way as Markdown: medians of speed, the most of what is stored."""
    lines = [
        "| after so many puts | puts a second | put p50, p99 | memory | raft.db | its WAL | log entries |",
        "|---|---|---|---|---|---|---|",
    ]
    fifth = max(1, len(points) // 5)
    for part in (points[begin : begin + fifth] for begin in range(0, len(points), fifth)):
        lines.append(
            f"| {part[-1].puts:,} | {median(point.puts_per_s for point in part):,.0f} "
            f"| {median(point.p50_ms for point in part):.0f} ms, {median(point.p99_ms for point in part):.0f} ms "
            f"| {max(point.memory_mb for point in part):.0f} MiB | {max(point.raft_db_mb for point in part):.0f} MiB "
            f"| {max(point.wal_mb for point in part):.1f} MiB | {max(point.log_entries for point in part):,} |"
        )
    return "\n".join(lines)
