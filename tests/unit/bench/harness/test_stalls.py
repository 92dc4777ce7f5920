"""The probe on an event loop: what it writes down, and what it makes of it."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable
from pathlib import Path

from bench.harness.stalls import NOTED_FROM_S, StallProbe, read_stalls

LONG_S = 12 * NOTED_FROM_S


def wait_in_a_handler() -> None:
    """Stop the loop without computing, as a disk would."""
    time.sleep(LONG_S)


def compute_in_a_handler() -> None:
    """Keep the loop busy."""
    end = time.thread_time() + LONG_S
    while time.thread_time() < end:
        pass


def run_in_turns(probe: StallProbe, *handlers: Callable[[], None]) -> None:
    """Give each handler a turn of its own, without a pause between the turns."""

    async def run() -> None:
        for handler in handlers:
            handler()
            await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(probe)) as runner:
        runner.run(run())


def test_a_stall_is_noted(tmp_path: Path) -> None:
    """How long it was, and how much of it was computing."""
    run_in_turns(StallProbe(tmp_path / "stalls"), wait_in_a_handler)

    stalls = read_stalls(tmp_path / "stalls")
    assert any(stall.cpu_ms < LONG_S * 1000 <= stall.wall_ms for stall in stalls)
    assert read_stalls(tmp_path / "stalls", since=time.monotonic()) == []


def test_each_turn_is_a_stall_of_its_own_with_its_stack(tmp_path: Path) -> None:
    """Work that is done in steps must not look like one long turn."""
    probe = StallProbe(tmp_path / "stalls")
    probe.sample_stacks()

    def compute_until_sampled() -> None:
        # The kernel sends the signal on a tick of its clock, which a thread on a busy processor can miss many times.
        while "compute_in_a_handler" not in "".join(probe._stacks):
            compute_in_a_handler()

    run_in_turns(probe, *[compute_until_sampled] * 3)

    stalls = read_stalls(tmp_path / "stalls")
    assert sum(any("compute_in_a_handler" in stack for stack in stall.stacks) for stall in stalls) == 3


def test_a_collection_that_spans_two_turns_counts_only_its_own_time(tmp_path: Path) -> None:
    """The loop can look at its sockets while another thread is in the collector's callbacks."""
    with StallProbe(tmp_path / "stalls") as probe:
        callback = gc.callbacks[-1]
        compute_in_a_handler()
        callback("start", {})
        probe.select(0)
        compute_in_a_handler()
        callback("stop", {})
        probe.select(0)

    last = read_stalls(tmp_path / "stalls")[-1]
    assert 0 < last.collector_ms <= last.cpu_ms + LONG_S * 1000 / 2


def test_a_line_that_is_not_whole_is_left_out(tmp_path: Path) -> None:
    """Its writer may have been killed."""
    (tmp_path / "stalls").write_bytes(b'{"at":1.0,"wall_ms":20.0,"cpu_ms":1.0,"queued_ms":0.0}\n{"at":2.0,"wall')
    assert [stall.at for stall in read_stalls(tmp_path / "stalls")] == [1.0]
    assert read_stalls(tmp_path / "nothing") == []
