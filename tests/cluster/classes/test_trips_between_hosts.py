"""How many round trips between hosts each kind of call takes. They are counted, not timed."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest

from quorate import Replicated, SyncClient, Table, command, query, run_query
from quorate.internals import has_local_socket
from quorate.replicated.calls import batchers
from tests.cluster.harness import generate
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.stepped_links import STEPPED_LINKS, Steps
from tests.support.waiting import wait_until
from transport.client import own_server, quorum_reads, stale_reads
from transport.client.connection import ClientLink
from transport.client.local_route import CommitTimes

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

PLACES = "alone", "leader", "follower of few", "follower of many", "standby"
"""What the server on the caller's host is. Few are two or three voters, and many four or five."""
TRIPS = {
    "stale query": (0, 0, 0, 0, 0),
    "get": (0, 1, 1, 1, 1),
    "query": (0, 1, 1, 1, 1),
    "query.aio": (0, 1, 1, 1, 1),
    "query of many fetches": (0, 1, 1, 2, 2),
    "three queries together": (0, 1, 1, 2, 2),
    "command that raises": (0, 1, 1, 1, 1),
    "command": (0, 1, 1, 2, 2),
    "command.aio": (0, 1, 1, 2, 2),
    "put": (0, 1, 2, 2, 2),
}
STAGGERED_TRIPS = 1.5
"""Two queries take one round trip each, and the second begins half a round trip after the first."""
APPLICATION = """
import signal, quorate
from quorate.internals import async_client
print("hosted at", *async_client(quorate.hosted(timeout_s=80).start())._seeds, flush=True)
signal.pause()
"""
PAUSES_S = [min(0.006 * 1.5**attempt, 0.4) for attempt in range(24)]


class Hall(Replicated, name="hall"):
    """Each call names a new seat, so no cache has its row."""

    seats: Table[str, str]
    queue: Table[int, int]

    @command
    def line_up(self) -> None:
        self.queue.update({place: (place * 7 + 13) % 997 for place in range(997)})

    @command
    def book(self, seat: str) -> None:
        self.seats.setdefault(seat, "ann")

    @command
    def cancel(self, seat: str) -> None:
        del self.seats[seat]

    @query
    def owner(self, seat: str) -> str | None:
        return self.seats.get(seat)

    @query
    def third_after(self, place: int) -> int:
        return self.queue[self.queue[self.queue[place]]]


class RunServer(Server):
    """A server under `quorate run` that listens on every interface, and advertises a name."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.variables = {}  # Fault hooks are only allowed on a loopback address.

    @property
    def command(self) -> list[str]:
        options = [f"0.0.0.0:{self.port}" if word == self.address else word for word in super().command[1:]]
        return ["run", *options, f"--advertise=localhost:{self.port}", "--", sys.executable, "-c", APPLICATION]


def calls_of(client: SyncClient, loop: asyncio.Runner) -> dict[str, Callable[[], object]]:
    """A call of each kind."""
    hall = Hall.on(client)

    def three_queries(seat: str, other: str, place: int) -> object:
        return run_query(hall, lambda hall: (hall.owner(seat), hall.owner(other), hall.third_after(place)))

    def cancel_in_vain() -> None:
        with suppress(KeyError):
            hall.cancel(uuid4().hex)

    return {
        "stale query": lambda: hall.owner.stale(uuid4().hex),
        "get": lambda: client.kv.get("key"),
        "query": lambda: hall.owner(uuid4().hex),
        "query.aio": lambda: loop.run(hall.owner.aio(uuid4().hex)),
        "query of many fetches": lambda: hall.third_after(uuid4().int % 997),
        "three queries together": lambda: three_queries(uuid4().hex, uuid4().hex, uuid4().int % 997),
        "command that raises": cancel_in_vain,
        "command": lambda: hall.book(uuid4().hex),
        "command.aio": lambda: loop.run(hall.book.aio(uuid4().hex)),
        "put": lambda: client.kv.put("key", "value"),
    }


def check_trips(steps: Steps, own: Server, place: str, key: Path | None = None) -> None:
    """Count each kind of call from this server's host, with ever longer pauses until two counts in a row are right."""
    make_link = ClientLink.__init__

    def make_stepped_link(link: Any, *arguments: Any, **options: Any) -> None:
        make_link(link, *arguments, **options)
        if link.where.port != own.port:
            link.send = steps.stepped(link.send, link._loop)
            link._on_answer = steps.stepped(link._on_answer, link._loop)

    with (
        mock.patch.object(ClientLink, "__init__", make_stepped_link),
        SyncClient(own.address, key=key, timeout_s=80) as client,
        asyncio.Runner(loop_factory=asyncio.new_event_loop) as loop,
    ):
        Hall.on(client).line_up()
        wait_until("it has the local socket", lambda: has_local_socket(client))
        calls = calls_of(client, loop)
        cases = [(kind, call, float(TRIPS[kind][PLACES.index(place)])) for kind, call in calls.items()]
        if place in ("leader", "follower of few"):
            cases.append(("pair of concurrent queries", lambda: steps.staggered(calls["query"]), STAGGERED_TRIPS))
        for kind, call, expected in cases:
            call()
            counted = list[float]()
            for pause_s in PAUSES_S:
                counted.append(steps.count(call, pause_s) / 2)
                if counted[-2:] == [expected] * 2:
                    break
            else:
                pytest.fail(f"{place}: a {kind} took {counted} round trips, not {expected}")


@pytest.fixture
def steps(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Steps:
    """Make the cluster's messages cross in steps, and make clients wait for them."""
    for module in (own_server, quorum_reads, stale_reads):
        monkeypatch.setattr(module, "PATIENCE_S", 20)
    monkeypatch.setattr(batchers, "PERMIT_MAX_S", 20)
    monkeypatch.setattr(CommitTimes, "tries_follower", lambda _: True)  # Tasks choose their way by the clock.
    cluster.program = STEPPED_LINKS
    return Steps(cluster.folder)


def test_round_trips_under_run_with_a_wildcard_and_a_key(cluster: Cluster, steps: Steps, tmp_path: Path) -> None:
    """As in the README, `hosted()` reaches its server at an address that the member list does not have."""
    cluster.server_class, cluster.key = RunServer, generate(tmp_path / "cluster.key")
    rights = "--role=write", "--prefix=replicated/hall/", "--prefix=key"
    limited = generate(tmp_path / "hall.key", "--client-of", str(cluster.key), *rights)
    cluster.form(3)

    for own, place in ((cluster.leader(), "leader"), (cluster.followers()[0], "follower of few")):
        own.wait_log(f"hosted at {own.address}")
        assert own.address not in [row["address"] for row in own.ask("members")]
        check_trips(steps, own, place, limited)


def test_round_trips_from_one_voter_to_five_and_a_standby(cluster: Cluster, steps: Steps) -> None:
    """The cluster grows by one server at a time. Programs call beside the leader, and beside the newcomer."""
    check_trips(steps, cluster.form(1).leader(), "alone")
    for place in [*["follower of few"] * 2, *["follower of many"] * 2, "standby"]:
        cluster.form(1)
        check_trips(steps, cluster.leader(), "leader")
        check_trips(steps, cluster.followers()[-1], place)
