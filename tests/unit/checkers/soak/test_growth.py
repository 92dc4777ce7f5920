"""A soak fails when a server grows, and says which and in what."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.soak.__main__ import GROWTH_MAX, Soak
from tests.soak.lateness import Failed, Lateness
from tests.support.cluster import Cluster
from tests.support.server import Server

SAMPLES = 30


def soak_with(folder: Path, what: str, growth: float) -> Soak:
    """One that has seen two servers, the second of which is larger by so much in the last third."""
    soak = Soak(Cluster(folder), Lateness(1.0), 1.0, 0)
    soak.cluster.close()
    for name, more in (("s0", 0.0), ("s1", growth)):
        sizes = [dict.fromkeys(GROWTH_MAX, 50.0) for _ in range(SAMPLES)]
        for late in sizes[SAMPLES * 2 // 3 :]:
            late[what] += more
        soak.sizes[Server(folder, name, 1)] = sizes
    return soak


@pytest.mark.parametrize("what", GROWTH_MAX)
def test_what_grows_is_named(tmp_path: Path, what: str) -> None:
    """By more than it may: what is filled before a run, and chance, are no growth."""
    soak_with(tmp_path, what, GROWTH_MAX[what]).check_growth()
    with pytest.raises(Failed, match=f"s1 grows: 33.0 {what} more in the last third"):
        soak_with(tmp_path, what, 33.0).check_growth()


def test_a_steady_leak_of_a_mebibyte_a_minute_is_found_in_half_an_hour(tmp_path: Path) -> None:
    soak = soak_with(tmp_path, "MiB of memory", 0.0)
    for sizes in soak.sizes.values():
        for minute, size in enumerate(sizes):
            size["MiB of memory"] += minute
    with pytest.raises(Failed, match=r"s0 grows: 20\.0 MiB of memory"):
        soak.check_growth()
