"""The table of what growth costs."""

from __future__ import annotations

from pathlib import Path

from bench.harness.machine import look
from bench.reports.scale import Cost, ScaleResult, table
from bench.workloads.steady_writer import SteadyWriter


def test_a_size_over_a_limit_says_so(tmp_path: Path) -> None:
    """With the time until then; and a put that nobody answered is no quick one."""
    costs = {
        700: Cost(took_s=1.5, put_s=0.25, stall_ms=3),
        70_000: Cost(took_s=9, put_s=-1, stall_ms=40, refused="full"),
    }
    lines = table(ScaleResult("today", look(tmp_path), {"leases": costs})).splitlines()
    assert "| leases | 700 | 1.50 s | 0.25 s | under 15 ms |" in lines[-2]
    assert "| leases | 70,000 | refused after 9.00 s: full | not answered | 40 ms |" in lines[-1]


def test_the_slowest_put_is_one_that_was_under_way(tmp_path: Path) -> None:
    """One that began before counts, one that was over does not, and neither does a line that is not whole yet."""
    (tmp_path / "puts").write_text("1.0 0.5\n2.0 3.0\n6.0 0.1\n9.0 7.0\n10.0 2")
    writer = SteadyWriter(tmp_path / "puts")
    assert writer.slowest_s(4.0, 7.0) == 3.0
    assert writer.slowest_s(5.5, 7.0) == 0.1
