"""Long reads are queued at the gateway, and slow readers get no large answers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from storage.kv.messages.protocol import get, list_down, list_keys
from tests.unit.actors.edge.gateway.harness import CLIENT, Bench
from transport.protocol import STALE, Request, encode_payload

LIST = list_keys()
GET = get("key")


def lists(bench: Bench, count: int, **how: int) -> None:
    """So many clients list at the same time."""
    for request_id in range(1, count + 1):
        bench.read(request_id, LIST, **how)  # type: ignore[arg-type]


@pytest.mark.parametrize("leads", [True, False])
def test_a_get_goes_past_the_lists_that_wait(leads: bool) -> None:
    """A few lists are under way at a time, each of the others when one is answered; a get waits for none."""
    bench = Bench(long_reads_max=2)
    bench.lead() if leads else bench.follow()
    lists(bench, 4)
    first, second = bench.queries()
    bench.read(9, GET)

    ((quick, query, _),) = bench.queries()
    assert query == GET
    bench.results((quick, "ok", b"value"))
    assert bench.value(9) == [b"value", 9, 0]
    bench.results((first[0], "ok", b"page"))
    ((third, query, _),) = bench.queries()
    assert query == LIST
    bench.results((third, "ok", b"page"), (second[0], "ok", b"page"))
    ((fourth, _, _),) = bench.queries()
    bench.results((fourth, "ok", b"page"))

    assert [bench.code(request_id) for request_id in range(1, 5)] == ["ok"] * 4
    assert bench.core.pending == 0


def test_a_list_does_not_wait_for_all_lists_of_another_client() -> None:
    """Clients are served round-robin."""
    bench = Bench(long_reads_max=1)
    bench.lead()
    lists(bench, 9)
    other = list_keys("other")
    bench.core.request(
        bench.now, replace(CLIENT, routing_id=b"other"), Request(10, "read", encode_payload([other, STALE]), 999)
    )

    for expected in (LIST, LIST, other, LIST):
        ((key, query, _),) = bench.queries()
        assert query == expected
        bench.results((key, "ok", b"page"))


def test_lists_in_one_request_are_long_too() -> None:
    """The client library sends what waits at the same time together.  A page of one key is no long read."""
    bench = Bench(long_reads_max=1)
    bench.lead()
    bench.read(1, [GET, LIST])
    bench.read(2, [LIST, GET])
    bench.read(3, [list_down()])
    bench.read(4, [GET, list_keys(limit=1)])
    bench.read(5, [get("shopping-list"), get("list")])

    assert len(bench.queries()) == 3


def test_a_list_that_expires_in_the_queue_is_refused_as_overloaded() -> None:
    """It was not the cluster's leader that was missing; and its place is free for others."""
    bench = Bench(long_reads_max=1)
    bench.lead()
    bench.read(1, LIST, timeout_ms=9_000)
    bench.read(2, LIST, timeout_ms=100)
    bench.read(3, LIST, timeout_ms=9_000)
    ((key, _, _),) = bench.queries()

    bench.pass_time(0.2)
    assert bench.code(2) == "overloaded"
    bench.results((key, "ok", b"page"))

    ((key, _, _),) = bench.queries()
    bench.results((key, "ok", b"page"))
    assert (bench.code(1), bench.code(3)) == ("ok", "ok")


def test_lists_without_an_answer_do_not_block_the_queue() -> None:
    """Raft's actor may die over one, or a leader go: the next list is sent."""
    bench = Bench(long_reads_max=1)
    bench.lead()
    lists(bench, 3, timeout_ms=300)
    bench.queries()
    bench.core.raft_died(bench.now)
    bench.pass_time(0.15)

    asked = bench.queries()

    assert len(asked) == 1
    bench.pass_time(0.2)
    assert [bench.code(request_id) for request_id in (1, 2, 3)].count("") == 0
    bench.read(4, LIST)
    assert len(bench.queries()) == 1


def test_a_stale_list_needs_no_leader() -> None:
    """Lists that wait for a leader take no slot away from those that need none."""
    bench = Bench(long_reads_max=1)
    lists(bench, 2)
    assert bench.turn() == []

    bench.read(3, LIST, STALE)

    assert [how for _, _, how in bench.queries()] == [STALE]


def test_a_client_with_unread_answers_gets_no_large_one() -> None:
    """No page is read for a client that has not taken those before, and no large value is sent; small answers are."""
    bench = Bench()
    bench.lead()
    bench.full.add(CLIENT)
    lists(bench, 2)
    assert bench.turn() == []
    assert bench.answers[1].code == "overloaded"
    assert "read them, then try again" in bench.answers[1].message

    bench.read(3, GET)
    bench.read(4, GET)
    (large, _, _), (small, _, _) = bench.queries()
    bench.results((large, "ok", bytes(10_000)), (small, "ok", b"value"))
    assert (bench.code(3), bench.code(4)) == ("overloaded", "ok")

    bench.propose(5, *[b"x"] * 4_000)
    bench.results(*((key, "ok", b"done") for key, _ in bench.proposals()))
    assert bench.code(5) == "ok", "what was written is said, whatever its size"

    bench.full.clear()
    bench.read(6, LIST)
    assert len(bench.queries()) == 1
