"""The launcher of tests and benchmarks reports a process that ends, and leaves none behind."""

from pathlib import Path

import pytest

from tests.support.process import Process, ProcessError, stop_all, wait_for


def test_a_wait_ends_with_the_log_of_a_process_that_has_ended(tmp_path: Path) -> None:
    with (
        Process(tmp_path, "broken", "sh", "-c", "echo no such port; exit 3") as process,
        pytest.raises(ProcessError, match="broken has ended with code 3; its log says:\nno such port"),
    ):
        wait_for([process], "it serves", lambda: False)


def test_a_paused_process_is_stopped_and_a_deaf_one_killed(tmp_path: Path) -> None:
    script = "trap '{}' TERM; echo ready; while :; do sleep 0.05; done"
    with (
        Process(tmp_path, "paused", "sh", "-c", script.format("exit 0")) as paused,
        Process(tmp_path, "deaf", "sh", "-c", script.format("")) as deaf,
    ):
        wait_for([paused, deaf], "both have their handlers", lambda: paused.log_text() and deaf.log_text())
        paused.pause()
        assert stop_all([paused], grace_s=120) == []
        assert stop_all([deaf], grace_s=0.1) == [deaf]
        assert (paused.exit_code, deaf.exit_code) == (0, -9)
