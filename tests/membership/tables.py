"""The figures of gossip among many, as tables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tests.membership.measure import percentile


def all_tables(figures: dict[str, Any]) -> str:
    """All figures as Markdown."""
    return "\n\n".join(make(figures[name]) for name, make in _TABLES.items() if name in figures)


def _detection(rows: list[dict[str, Any]]) -> str:
    lines = [
        "| a silent host, known failed | runs | by the first: p50, p99 | by all: p50, p99 | false deaths |",
        "|---|---|---|---|---|",
    ]
    for row in rows:
        first, last = sorted(row["first_s"]), sorted(row["all_s"])
        lines.append(
            f"| {row['members']} members | {len(first)} | {percentile(first, 50):.2f} s, {percentile(first, 99):.2f} s "
            f"| {percentile(last, 50):.2f} s, {percentile(last, 99):.2f} s | {row['false_deaths']} |"
        )
    return "\n".join(lines)


def _starving(rows: list[dict[str, Any]]) -> str:
    lines = [
        "| of 60 members 5 % are starved: each | runs | with Lifeguard: healthy, any | without: healthy, any |",
        "|---|---|---|---|",
    ]
    lines += [
        f"| {row['hunger']} | {row['runs']} | {row['on']['healthy']}, {row['on']['any']} "
        f"| {row['off']['healthy']}, {row['off']['any']} |"
        for row in rows
    ]
    runs = sum(row["runs"] for row in rows)
    on, off = (sum(row[arm]["healthy"] for row in rows) for arm in ("on", "off"))
    lines.append(f"| together: a healthy member is taken for dead | {runs} | **{on}** | **{off}** |")
    return "\n".join(lines)


def _spread(rows: list[dict[str, Any]]) -> str:
    lines = ["| a join is known | by half | by 99 % | by all |", "|---|---|---|---|"]
    for row in rows:
        times = row["times_s"]
        lines.append(f"| {row['members']:,} members | {_at(times, 0.5)} | {_at(times, 0.99)} | {_at(times, 1.0)} |")
    return "\n".join(lines)


def _load(rows: list[dict[str, Any]]) -> str:
    lines = [
        "| one member sends in a second, at rest | messages | bytes | of push/pull: messages | bytes |",
        "|---|---|---|---|---|",
    ]
    for row in rows:
        (messages, synced), (size, synced_size) = _split(row["messages"]), _split(row["bytes"])
        lines.append(f"| {row['members']:,} members | {messages:.2f} | {size:.0f} | {synced:.3f} | {synced_size:.0f} |")
    return "\n".join(lines)


def _stories(rows: dict[str, Any]) -> str:
    leaves, restart, partition = rows["leaves"], rows["restart"], rows["partition"]
    known = max(0.1, leaves["known_s"])
    left = f"{leaves['failed']} shown failed by anybody; each known to all who stay within {known:.1f} s"
    back = (
        f"all see all alive {restart['whole_s']:.1f} s after the first start; {restart['backward']} incarnations went "
        f"back, {restart['failed_after']} failed afterwards, {restart['joins']:.0f} joins a member"
    )
    whole = (
        f"all dead on both sides after {partition['lost_s']:.1f} s; whole again {partition['whole_s']:.1f} s after the "
        "healing"
    )
    lines = [
        "| story | outcome |",
        "|---|---|",
        f"| 7 of 10 leave, one a second, {leaves['runs']} runs | {left} |",
        f"| {restart['members']} members lose power for {restart['off_s']:.0f} s and start within 2 s | {back} |",
        f"| {partition['members']} members fall in two halves for {partition['apart_s']:.0f} s | {whole} |",
    ]
    return "\n".join(lines)


def _huge(row: dict[str, Any]) -> str:
    (messages, synced), (size, synced_size) = _split(row["messages"]), _split(row["bytes"])
    return "\n".join(
        (
            "| 10,000 members | |",
            "|---|---|",
            f"| a join is known by 99 % | {row['known_99_s']:.2f} s |",
            f"| one member sends in a second, at rest | {messages:.2f} messages, {size:.0f} bytes |",
            f"| of push/pull | {synced:.3f} messages, {synced_size:.0f} bytes |",
        )
    )


_TABLES: Final[dict[str, Callable[[Any], str]]] = {
    "detection": _detection,
    "starving": _starving,
    "spread": _spread,
    "load": _load,
    "stories": _stories,
    "huge": _huge,
}


def _at(times: list[float], share: float) -> str:
    time = times[max(0, round(share * len(times)) - 1)]
    return f"{time:.2f} s" if time < 1e6 else "not in time"


def _split(kinds: dict[str, float]) -> tuple[float, float]:
    """What probes and news take, and what comparing and exchanging everything takes."""
    synced = sum(value for kind, value in kinds.items() if kind.endswith(("compare", "sync")))
    return sum(kinds.values()) - synced, synced
