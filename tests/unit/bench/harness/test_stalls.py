"""The probe on an event loop: what it writes down, and what it makes of it."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from bench.harness.stalls import NOTED_FROM_S, TICK_S, StallProbe, read_stalls

LONG_S = 4 * NOTED_FROM_S


def wait_in_a_handler() -> None:
    """Stop the loop without computing, as a disk would."""
    time.sleep(LONG_S)


async def test_a_stall_is_noted(tmp_path: Path) -> None:
    """How long it was, and how much of it was computing."""
    probe = StallProbe(tmp_path / "stalls")
    wait_in_a_handler()
    await asyncio.sleep(2 * TICK_S)
    probe.close()

    stall = read_stalls(tmp_path / "stalls")[0]
    assert stall.wall_ms >= (LONG_S - TICK_S) * 1000
    assert stall.cpu_ms < stall.wall_ms
    assert read_stalls(tmp_path / "stalls", since=time.monotonic()) == []


def test_a_line_that_is_not_whole_is_left_out(tmp_path: Path) -> None:
    """Its writer may have been killed."""
    (tmp_path / "stalls").write_bytes(b'{"at":1.0,"wall_ms":20.0,"cpu_ms":1.0,"queued_ms":0.0}\n{"at":2.0,"wall')
    assert [stall.at for stall in read_stalls(tmp_path / "stalls")] == [1.0]
    assert read_stalls(tmp_path / "nothing") == []
