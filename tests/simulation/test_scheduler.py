"""Background work goes one step at a time, leaves time to clients, takes turns, and always finishes."""

from itertools import count
from math import inf

import pytest
from attrs import evolve

from actors.config import RaftTiming
from actors.raft.core.entries import decode_commands, time_of, work_of
from actors.raft.core.messages import Propose, Read
from actors.raft.turn import NEWS_S
from storage.envelope import RAW
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.protocol import encode, get, put
from storage.kv.store import BackgroundWork
from storage.levels import LEVEL
from tests.simulation.agreement import why_not_agreed, why_not_the_same
from tests.simulation.ledger import Ledger
from tests.simulation.network import Network
from tests.simulation.process import NOBODY
from tests.simulation.timed_cluster import HOUR_MS, running
from tests.simulation.weather import CALM
from transport.protocol import ATTESTED, LINEARIZABLE, LOCAL, STALE, Request, encode_payload

TABLE = "replicated/site/main/users/"
STEP_S = 0.03
NUMBERS = count()


@pytest.fixture
def cluster(monkeypatch):
    """Each step handles one key."""
    monkeypatch.setattr("tests.simulation.timed_cluster.CALM", evolve(CALM, timing=RaftTiming(), turn_s=0.001))
    for name in ("_note_of_etcd", "_note_of_holder"):  # The ledger only knows the simulated clients' commands.
        monkeypatch.setattr(Ledger, name, lambda *_: None)
    for name in ("indexes.STEP_ROWS_MAX", "indexes.AT_ONCE_ROWS", "keyspace.EXPIRED_KEYS_MAX"):
        monkeypatch.setattr(f"storage.kv.state.{name}", 1)
    monkeypatch.setattr(etcd, "VISITS_MAX", 1)
    with running(1) as cluster:
        cluster.until(lambda: keys_of(cluster).level == LEVEL)
        yield cluster
        cluster.until(lambda: not why_not_agreed(cluster.simulation.servers))
        assert why_not_the_same(cluster.simulation.servers) == ""


def keys_of(cluster):
    return cluster.leader.server.applier.store.keyspace


def backlog(cluster):
    return cluster.leader.server.applier.backlog


def fill(cluster, prefix, rows):
    cluster.write(TimedCommit(writes={f"{prefix}{number}": b'{"plan":"free"}' for number in range(rows)}))


def begin_build(cluster, rows):
    index = IndexDefinition([IndexPart("plan")])
    fill(cluster, TABLE, rows)
    cluster.write(TimedCommit(writes={index.key(TABLE): index.value}))


def delete(name):
    return etcd.DeleteRangeRequest(name + b"/", name + b"0")


def slow_down(process, seconds):
    """Its steps take this long."""
    process.server.apply_s = lambda entry: seconds if work_of(entry[0]) else 0.0


def unapplied_steps(cluster, process):
    journal = cluster.leader.server.core.state.journal
    entries = journal.entries(process.server.applied + 1, journal.last_index)
    return sum(time_of(data) is not None and not decode_commands(data) for data, _, _ in entries)


def write(cluster):
    cluster.write(TimedCommit(writes={"visits": b"%d" % next(NUMBERS)}))


def read(cluster):
    cluster.shows(cluster.leader, "visits")


def rest(cluster):
    cluster.run(0.005)


def seconds_to_finish(cluster, load):
    began = cluster.simulation.clock.now
    while backlog(cluster):
        assert cluster.simulation.clock.now < began + 20
        load(cluster)
    return cluster.simulation.clock.now - began


def test_one_step_is_in_flight_however_long_a_commit_takes(cluster):
    begin_build(cluster, 20)
    followers = [one for one in cluster.all if one is not cluster.leader]
    for one in followers:
        one.pause()
    cluster.run(0.24)
    assert unapplied_steps(cluster, cluster.leader) == 1

    for one in followers:
        one.resume()
    seconds_to_finish(cluster, rest)


@pytest.mark.parametrize(("load", "least", "most"), [(rest, 0.7, 1.0), (write, 0.2, 0.4), (read, 0.2, 0.5)])
def test_the_share_of_the_steps_depends_on_the_clients(cluster, load, least, most):
    for one in cluster.all:
        slow_down(one, STEP_S)
    begin_build(cluster, 13)
    assert least < 12 * STEP_S / seconds_to_finish(cluster, load) <= most


def forward_a_write(cluster, process):
    """It has no session, like a write through HTTP or etcd's API, so the follower's Raft learns nothing of it."""
    process.request(NOBODY, Request(next(NUMBERS), "propose", encode_payload([put("forwarded", b"")]), 1_000))
    cluster.until(lambda: cluster.holds(process, "forwarded"))


def read_a_while_ago(cluster, process, how=LINEARIZABLE):
    cluster.shows(process, "visits", how)
    cluster.run(NEWS_S + 1)


def read_locally(cluster, process):
    read_a_while_ago(cluster, process, LOCAL)


def read_stale(cluster, process):
    cluster.shows(process, "visits", STALE)


def need_for_the_majority(cluster, process):
    others = [one for one in cluster.all if one not in (process, cluster.leader)]
    for one in others:
        slow_down(one, 0.16)


def take_the_vote(cluster, process):
    leader = cluster.leader
    leader.change("demote", process.id)
    cluster.until(lambda: not leader.members()[process.id])


def test_a_slow_standby_without_clients_does_not_hold_up_the_work(cluster, monkeypatch):
    monkeypatch.setattr("actors.raft.store.scheduler.CALLERS_S", NEWS_S)
    slow = cluster.follower
    take_the_vote(cluster, slow)
    read_a_while_ago(cluster, slow)
    slow.from_gateway(Read([(1 << 50, RAW + get("visits"), ATTESTED)]))  # A client of the leader confirms a read.
    for one in cluster.all:
        slow_down(one, 0.1 if one is slow else 0.01)
    begin_build(cluster, 13)
    assert seconds_to_finish(cluster, write) < 12 * 0.06


@pytest.mark.parametrize("use", [forward_a_write, read_a_while_ago, read_locally, read_stale, need_for_the_majority])
def test_steps_do_not_pile_up_at_a_slow_follower(cluster, use):
    slow, piles = cluster.follower, []
    for one in cluster.all:
        slow_down(one, 0.08 if one is slow else 0.01)
    use(cluster, slow)
    begin_build(cluster, 8)
    seconds_to_finish(cluster, lambda _: (write(cluster), rest(cluster), piles.append(unapplied_steps(cluster, slow))))
    assert max(piles) == 1


def test_a_very_slow_follower_gets_shorter_pauses(cluster):
    slow = cluster.follower
    for one in cluster.all:
        slow_down(one, 0.08 if one is slow else 0.008)
    forward_a_write(cluster, slow)
    begin_build(cluster, 13)
    assert 0.5 < 12 * 0.08 / seconds_to_finish(cluster, write) < 0.8


@pytest.fixture
def distant_server(monkeypatch):
    """The first server that is sent a message gets round trips of 70 ms. The result tells its id."""
    arrivals, distant = Network.arrivals, []

    def delayed(network, now, source, target, message, **options):
        distant[:] = distant or [target]
        return arrivals(network, now + 0.035 * (distant[0] in (source, target)), source, target, message, **options)

    monkeypatch.setattr(Network, "arrivals", delayed)
    return lambda: distant[0]


def test_a_distant_follower_does_not_slow_the_work_down(distant_server, cluster):
    assert cluster.leader.id != distant_server()
    for one in cluster.all:
        cluster.shows(one, "visits")
        slow_down(one, STEP_S)
    begin_build(cluster, 13)
    assert 12 * STEP_S / seconds_to_finish(cluster, write) > 0.2


def test_a_follower_that_applies_nothing_does_not_stop_the_work(cluster, monkeypatch):
    slow_down(cluster.leader, 0.005)
    forward_a_write(cluster, cluster.follower)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.follower.server.core, "committed", lambda _: [])
        begin_build(cluster, 4)
        seconds_to_finish(cluster, lambda _: (write(cluster), cluster.run(0.05)))


def voters_with_a_slow_one(cluster, step_s):
    """Return the slow follower and the quick follower."""
    slow = cluster.follower
    for one in cluster.all:
        slow_down(one, step_s if one is slow else 0.01)
    cluster.run(NEWS_S + 1)
    return slow, next(one for one in cluster.all if one not in (slow, cluster.leader))


def begin_delete(cluster, rows):
    fill(cluster, "old/", rows)
    cluster.write(delete(b"old"))


def begin_expiry(cluster, rows):
    cluster.set(HOUR_MS, *map(str, range(rows)))
    cluster.set_clocks(HOUR_MS)
    cluster.until(lambda: backlog(cluster))


@pytest.mark.parametrize(
    ("begin", "load", "step_s"),
    [
        (begin_build, write, 0.1),
        (begin_delete, rest, 0.1),
        (begin_expiry, rest, 0.1),
        (begin_build, rest, 0.3),
        (begin_build, write, 0.5),
    ],
)
def test_the_work_does_not_wait_for_one_slow_voter_without_clients(cluster, begin, load, step_s):
    slow, _ = voters_with_a_slow_one(cluster, step_s)
    begin(cluster, 24)
    assert seconds_to_finish(cluster, load) < 24 * step_s / 2
    slow_down(slow, 0)


def test_the_work_waits_if_no_other_voter_could_take_the_lead(cluster):
    """The leader's steps take 10 ms, so without a pause the voters would fall 6 s behind."""
    (slow, other), piles = voters_with_a_slow_one(cluster, 0.03), []
    slow_down(other, 0.03)
    begin_build(cluster, 300)
    seconds_to_finish(cluster, lambda _: (rest(cluster), piles.append(unapplied_steps(cluster, slow))))
    assert max(piles) * 0.03 < 2 * RaftTiming().election_max_s


@pytest.mark.parametrize("fault", ["is frozen", "applies nothing", "takes no entries", "is loading"])
def test_a_hung_or_loading_voter_does_not_hold_up_the_work(cluster, monkeypatch, fault):
    """The leader needs up to 2 s to tell a hung voter from a slow voter."""
    voter, _ = voters_with_a_slow_one(cluster, 0.1)
    begin_build(cluster, 40)
    with monkeypatch.context() as patch:
        if fault == "is frozen":
            voter.pause()
        elif fault == "applies nothing":
            patch.setattr(voter.server.core, "committed", lambda _: [])
        elif fault == "takes no entries":
            patch.setattr(voter.server.core.follower, "is_paused", True)
        else:
            patch.setattr(voter.server.core.state, "loads_until", 1 << 30)
        assert seconds_to_finish(cluster, rest) < 3
    voter.resume()
    slow_down(voter, 0)


def pile_up_writes(cluster, slow):
    """An import or a restore consists of a client's commands, which the leader does not pace."""
    slow.server.apply_s = lambda _: 0.1
    for _ in range(80):
        write(cluster)
    cluster.run(2.5)
    assert slow.server.applied < cluster.leader.server.applied - 30


def test_the_work_does_not_crawl_for_a_voter_that_cannot_keep_up_with_the_writes(cluster):
    slow, _ = voters_with_a_slow_one(cluster, 0.1)
    pile_up_writes(cluster, slow)
    begin_build(cluster, 16)
    assert seconds_to_finish(cluster, lambda _: (write(cluster), cluster.run(0.05))) < 4
    slow_down(slow, 0)


def elect_after_a_crash(cluster, winner, other):
    """The winner has the longest log. Return how long it takes until a write is answered."""
    leader, clock = cluster.leader, cluster.simulation.clock
    other.crash(0, is_torn=False)
    write(cluster)
    leader.crash(0, is_torn=False)
    other.start()
    cluster.until(lambda: winner.leads)
    won_at = clock.now
    cluster.until(lambda: (one := cluster.leader.server).applied == one.commit)
    write(cluster)
    leader.start()
    return clock.now - won_at


def test_a_slow_voter_that_is_elected_during_a_build_serves_soon(cluster):
    slow, quick = voters_with_a_slow_one(cluster, 0.1)
    begin_build(cluster, 60)
    cluster.run(0.7)
    assert elect_after_a_crash(cluster, slow, quick) < 1.5
    slow_down(slow, 0)


def test_a_voter_that_is_elected_with_a_pile_passes_the_lead_on(cluster):
    slow, quick = voters_with_a_slow_one(cluster, 0.1)
    pile_up_writes(cluster, slow)
    assert elect_after_a_crash(cluster, slow, quick) < 1.5
    assert cluster.leader is quick


def test_the_lead_is_not_passed_on_to_another_voter_with_a_pile(cluster, monkeypatch):
    slow, other = voters_with_a_slow_one(cluster, 0.1)
    leader = cluster.leader
    with monkeypatch.context() as patch:
        patch.setattr(other.server.core, "committed", lambda _: [])
        pile_up_writes(cluster, slow)
        leader.crash(0, is_torn=False)
        term = cluster.leader.server.term
        cluster.run(2)
        assert cluster.leader.server.term == term
    leader.start()


def test_the_lead_is_not_handed_to_a_voter_with_a_pile(cluster):
    (slow, quick), leader = voters_with_a_slow_one(cluster, 0.1), cluster.leader
    pile_up_writes(cluster, slow)
    core = leader.server.core
    core.leader.progress[slow.id].latest_trips_s.append(0.0)  # The nearest voter is the usual choice.
    assert core.handover.successor() == quick.id
    while slow.server.applied < leader.server.applied:
        assert "until it has applied" in core.transfer(leader.local_now(), slow.id)
        cluster.run(0.1)

    cluster.run(0.5)
    assert core.transfer(leader.local_now(), slow.id) == ""
    cluster.until(lambda: slow.leads)


def test_the_next_leader_finishes_the_work_after_a_lost_step(cluster):
    fill(cluster, "old/", 20)
    begin_build(cluster, 20)
    cluster.write(delete(b"old"))
    cluster.until(lambda: unapplied_steps(cluster, cluster.leader))
    assert backlog(cluster) == [BackgroundWork.DELETE, BackgroundWork.BUILD]

    for one in cluster.all:
        one.crash(0, is_torn=False)
    for one in cluster.all:
        one.start()
    read(cluster)
    seconds_to_finish(cluster, rest)

    assert not keys_of(cluster).count((b"old/", b"old0"))
    assert keys_of(cluster).indexes.size


def test_small_operations_end_while_large_ones_continue(cluster):
    fill(cluster, "large/", 30)
    fill(cluster, "small/", 3)
    cluster.set(HOUR_MS, *"abcd")
    begin_build(cluster, 40)
    cluster.write(delete(b"large"))
    cluster.write(delete(b"small"))
    cluster.set_clocks(HOUR_MS)

    cluster.until(lambda: not any(cluster.holds(cluster.leader, key) for key in ("small/2", "d")))

    assert backlog(cluster) == [BackgroundWork.DELETE, BackgroundWork.BUILD]


@pytest.mark.parametrize("is_building", [False, True])
def test_a_lease_ends_on_time(cluster, is_building):
    """During the build, it ends in the pause after a step."""
    clock = cluster.simulation.clock
    cluster.write(etcd.LeaseGrantRequest(2, 77))
    ends_at = clock.now + 2 / cluster.leader.server.rate
    cluster.run(ends_at - clock.now - 0.15)
    if is_building:
        slow_down(cluster.leader, 0.09)
        begin_build(cluster, 4)
        for _ in range(3):
            write(cluster)

    cluster.until(lambda: keys_of(cluster).leases.get(77) is None)

    assert clock.now == pytest.approx(ends_at, abs=0.03)
    assert bool(backlog(cluster)) == is_building


def test_the_end_of_a_lease_gets_one_entry_however_long_its_commit_takes(cluster):
    leader, clock = cluster.leader, cluster.simulation.clock
    followers = [one for one in cluster.all if one is not leader]
    cluster.write(etcd.LeaseGrantRequest(2, 77))
    cluster.run(2 / leader.server.rate - 0.03)
    for one in followers:
        assert one.server.scheduler.next_deadline(clock.now) == inf
        one.pause()
    cluster.run(0.24)
    assert unapplied_steps(cluster, leader) == 1

    for one in followers:
        one.resume()
    cluster.until(lambda: keys_of(cluster).leases.get(77) is None)
    assert leader.server.scheduler.next_deadline(clock.now) == inf


def test_a_delete_beyond_the_limit_removes_nothing(cluster, monkeypatch):
    monkeypatch.setattr("storage.kv.etcd.etcd_commands.SWEEPS_MAX", 2)
    names = b"a", b"b", b"c", b"d"
    for name in names:
        fill(cluster, f"{name.decode()}/", 10)

    def sizes():
        seconds_to_finish(cluster, rest)
        return [keys_of(cluster).count((name + b"/", name + b"0")) for name in names]

    cluster.leader.from_gateway(Propose([((1 << 50) + name[0], RAW + encode(delete(name))) for name in names[:3]]))
    cluster.write(delete(b"d"))
    cluster.until(lambda: backlog(cluster))
    assert sizes() == [0, 0, 10, 10]

    cluster.write(delete(b"d"))
    assert sizes() == [0, 0, 10, 0]
