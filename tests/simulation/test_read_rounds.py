"""The rounds by which a leader confirms reads overlap when its followers are far away."""

from unittest import mock

import pytest
from attrs import evolve

from actors.raft.core.reads import ROUNDS_MAX
from tests.simulation.network import Network
from tests.simulation.timed_cluster import running

TRIP_S = 0.2


@pytest.fixture
def cluster():
    with running(1) as cluster, mock.patch.object(Network, "_delay", return_value=TRIP_S / 2):
        cluster.simulation.weather = evolve(cluster.simulation.weather, turn_s=0.0)  # Only the network takes time.
        yield cluster


def links_from_leader(cluster):
    return {(cluster.leader.id, other.id) for other in cluster.all}


def test_each_read_takes_one_round_trip(cluster):
    with cluster.reading(cluster.leader) as (begin_read, finished):
        for _ in range(12):
            begin_read()
            cluster.run(TRIP_S / 4)
        cluster.until(lambda: len(finished) == 12)

    assert all(code == "ok" and seconds == pytest.approx(TRIP_S, rel=0.1) for code, seconds in finished), finished


def test_an_answer_confirms_no_later_round(cluster):
    """The followers get only the first of three rounds. The other reads fail when the leader steps down."""
    with cluster.reading(cluster.leader) as (begin_read, finished):
        for _ in range(3):
            begin_read()
            cluster.run(TRIP_S / 4)
            cluster.simulation.network.cut(links_from_leader(cluster))
        cluster.until(lambda: len(finished) == 3)

    assert [code == "ok" for code, _ in finished] == [True, False, False]


def test_lost_rounds_are_bounded_and_a_later_heartbeat_confirms_them(cluster):
    leader, links, reads = cluster.leader, links_from_leader(cluster), 2 * ROUNDS_MAX
    cluster.simulation.network.cut(links)
    with cluster.reading(leader) as (begin_read, finished):
        for _ in range(reads):
            begin_read()
            cluster.run(0.005)
        assert len(leader.server.core.reads._rounds) == ROUNDS_MAX

        cluster.simulation.network.repair(links)
        cluster.until(lambda: len(finished) == reads)

    assert {code for code, _ in finished} == {"ok"}
