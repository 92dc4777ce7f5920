"""Failovers as figures."""

from __future__ import annotations

from bench.harness.machine import Machine
from bench.pages import of_failovers
from bench.reports.failover import FailoverResult

FAILOVERS = FailoverResult(
    began="2026-01-01T00:00:00+00:00",
    machine=Machine("cpu", 2, 8, "6.1", "ext4", 0.1, 0.0, "3.11", "0", "abc", "0.3.17"),
    etcd="3.4.23",
    seed=1,
    seconds={
        "kill": {"Quorate": [0.1, 0.05, 0.2], "etcd": [1.0, 1.1, 3.0]},
        "pause": {"Quorate": [0.5, 0.7, 0.9], "etcd": [1.0, 1.3, 2.0]},
    },
)


def test_failovers_are_shown_with_the_run_they_are_of() -> None:
    """The peer's release and the rounds; of each system the median, the least and the most."""
    text = of_failovers(FAILOVERS)
    assert text.startswith("etcd 3.4.23; 3 rounds.\n\n")
    assert "| SIGKILL of the leader | 0.10 (0.05-0.20) | 1.10 (1.00-3.00) |\n" in text
    assert "| SIGSTOP of the leader | 0.70 (0.50-0.90) | 1.30 (1.00-2.00) |" in text
