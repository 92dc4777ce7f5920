"""`top`: rates between two looks, and one picture as text where there is no terminal."""

from __future__ import annotations

from typing import Any

import pytest
from rich.console import Console

from commands import top
from commands.top import ServerSample, quantile_ms, rates, rows, throughput
from tests.unit.commands.fakes import Play

STATUS = {
    "node": "one",
    "cluster_id": "c1",
    "leader": "two\x1b[2J",
    "term": 7,
    "quorum": True,
    "commit_index": 100,
    "applied_index": 99,
}
MEMBERS: list[dict[str, Any]] = [
    {"id": "1", "name": "one", "address": "a:1", "status": "alive", "rtt_ms": None},
    {"id": "2", "name": "two\x1b[2J", "address": "b:2", "status": "suspect", "rtt_ms": 0.5},
]
PEERS: list[dict[str, Any]] = [
    {"id": "1", "name": "one", "address": "a:1", "role": "follower", "voter": True, "lag": 3},
    {"id": "3", "name": "lost", "address": "c:3", "role": "follower", "voter": False, "lag": None},
]


def requests(writes: int, buckets: list[int]) -> dict[str, Any]:
    """What a gateway has counted."""
    kind = {"commands": writes, "buckets": buckets}
    return {"in_progress": 2, "bounds_s": [0.001, 0.01], "writes": kind, "reads": {"commands": 0, "buckets": [0, 0, 0]}}


def look(at: float, commit: int, writes: int, buckets: list[int]) -> ServerSample:
    """One answer of everything."""
    return ServerSample(at, {**STATUS, "commit_index": commit}, MEMBERS, PEERS, requests(writes, buckets))


def test_rates_are_of_the_time_between_two_looks() -> None:
    """And quantiles too; counters that began anew are no negative rate."""
    before, after = look(1.0, 100, 50, [10, 0, 0]), look(3.0, 300, 90, [20, 90, 0])
    found = rates(before, after)
    assert found == {
        "commits_per_s": 100.0,
        "writes_per_s": 20.0,
        "write_p99_ms": 10.0,
        "reads_per_s": 0.0,
        "read_p99_ms": None,
    }
    assert "100 entries/s committed; at one: 20 writes/s (p99 10 ms), 0 reads/s, 2 in progress" in throughput(
        found, after
    )
    anew = rates(after, look(4.0, 300, 0, [0, 0, 0]))
    assert (anew["writes_per_s"], anew["write_p99_ms"]) == (0.0, None)


def test_quantiles_beyond_the_last_bound() -> None:
    """Say the last bound, not nothing."""
    assert quantile_ms([0.001, 0.01], [0, 0, 5], 0.99) == 10.0


def test_members_and_who_is_in_raft_alone() -> None:
    """A name cannot move the cursor."""
    assert rows(look(0.0, 1, 1, [0, 0, 0])) == [
        ("one", "a:1", "alive", "follower", "yes", "3", "-"),
        ("two\\x1b[2J", "b:2", "suspect", "-", "-", "-", "0.5 ms"),
        ("lost", "c:3", "-", "follower", "no", "-", "-"),
    ]


def test_in_a_pipe_it_is_text_once(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    """And JSON with the same figures."""
    monkeypatch.setattr(top, "PERIOD_S", 0.0)
    play.answers = {"status": STATUS, "members": MEMBERS, "raft.peers": PEERS, "requests": requests(1, [1, 0, 0])}
    text = play.text("top")
    assert "two\\x1b[2J leads in term 7   quorum   commit 100, applied 99" in text
    assert text.splitlines()[-1].split() == ["lost", "c:3", "-", "follower", "no", "-", "-"]
    assert '"writes_per_s": 0.0' in play.text("top", "--format", "json")


@pytest.mark.parametrize(("width", "kept"), [(100, 7), (60, 5), (40, 4)])
def test_a_narrow_terminal_loses_columns_and_cuts_no_word(width, kept):
    """Names often differ only at their end."""
    member = MEMBERS[0] | {"name": "quorate-prod-1", "address": "192.168.10.11:7946", "rtt_ms": 23.932}
    now = ServerSample(1.0, STATUS, [member], PEERS[:1], requests(0, [0, 0, 0]))
    console = Console(width=width, color_system=None)
    with console.capture() as screen:
        console.print(top._screen(now, now, "", width))

    *_, header, row, _, _ = screen.get().splitlines()
    assert len(header.split()) == kept
    assert {"quorate-prod-1", "alive", "follower"} <= set(row.split())
    assert all(part in screen.get() for part in ("0 writes/s", "0 reads/s", "2 in progress"))
