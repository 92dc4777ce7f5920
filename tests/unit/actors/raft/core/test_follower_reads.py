"""Reads at a follower: linearizable ones in one round trip, and local ones, which a commit validates."""

from __future__ import annotations

import msgspec
import pytest

from actors.raft.core.configuration import Dispute, Party
from actors.raft.core.messages import Append, Heartbeat, HeartbeatReply, Read, ReadIndex, ReadIndexReply
from actors.raft.turn import NEWS_S, answer_local
from tests.unit.actors.raft.core_harness import Letter, Stage
from transport.protocol import LINEARIZABLE, LOCAL

DISPUTE = Dispute("the state", ((Party("name-s0", "s0"),), (Party("name-s1", "s1"),)))


def led(voters: int = 3, standbys: int = 0, spread_s: float = 0.0) -> Stage:
    """s0 leads, and every server has applied one command."""
    stage = Stage(voters, standbys, spread_s=spread_s)
    stage.elect("s0")
    stage.propose("s0")
    stage.settle()
    stage.pass_time(0.4)
    return stage


def read_locally(stage: Stage, id_: str, *, differs: bool = False) -> bytes | None:
    """The last command that a server has applied; None if it refuses."""
    one = stage[id_]
    one.core.state.now = stage.now
    assert answer_local(Read([(7, b"", LOCAL)]), one.core, one.applier, differs=differs) == []
    ((_, code, value),) = one.applier.take_answers()
    stage.step(id_)
    return value if code == "ok" else None


@pytest.mark.parametrize(("voters", "standbys"), [(3, 0), (2, 0), (1, 1)])
def test_a_read_takes_one_round_trip_where_follower_and_leader_are_a_majority(voters: int, standbys: int) -> None:
    """It sees a write whose commit the follower had not heard of."""
    stage = led(voters, standbys)
    stage.propose("s0")
    stage.settle()

    stage.read("s1")
    assert (stage.deliver(), stage.deliver()) == (1, 1)

    assert (stage["s1"].reads_answered, stage["s1"].values) == (1, [b"v1", b"v2"])


@pytest.mark.parametrize(("voters", "standbys", "asker"), [(5, 0, "s1"), (4, 0, "s1"), (3, 1, "s3")])
def test_a_request_needs_a_round_unless_its_sender_makes_a_majority(voters: int, standbys: int, asker: str) -> None:
    """The others may have elected another leader."""
    stage = led(voters, standbys)
    stage.cut_off = set(stage.servers) - {"s0", asker}

    stage.read(asker)
    stage.settle()

    assert stage[asker].reads_answered == 0


def test_a_change_of_the_voters_counts_for_reads_before_it_is_committed() -> None:
    """Two of three voters are no majority of four."""
    stage = led(3, 1)
    stage.cut_off = {"s2", "s3"}
    assert stage.change("s0", "promote", "s3") == ""

    stage.read("s1")
    stage.settle()

    assert stage["s1"].reads_answered == 0


@pytest.mark.parametrize("restarts", [False, True])
def test_a_follower_that_has_voted_gets_no_index_from_the_old_leader(restarts: bool) -> None:
    """Not even if a heartbeat of that leader comes late."""
    stage = led()
    stage.cut_off = {"s0"}
    stage.elect("s2")
    stage.propose("s2")
    stage.settle()
    if restarts:
        stage.restart("s1")
    stage.cut_off = {"s2"}
    stage.hand(Letter("s0", "s1", Heartbeat(stage.term("s0"), 1, stage.commit("s0"))))
    stage.lose()

    stage.read("s1")
    assert not stage.letters(ReadIndex, target="s0")
    stage.hand(Letter("s1", "s0", ReadIndex(stage.term("s1"), 7)))

    assert [reply.index for reply in stage.letters(ReadIndexReply)] == [-1]


def test_a_sealed_cluster_serves_no_read_at_a_follower() -> None:
    """Another cluster may have taken its place."""
    stage = led()
    assert stage["s0"].core.seal(stage.now, stage.term("s0"), "closed")
    stage.step("s0")
    stage.pass_time(0.4)

    stage.read("s1")
    stage.settle()

    assert (stage["s1"].reads_answered, stage["s1"].reads_failed) == (0, 1)
    assert read_locally(stage, "s1") is read_locally(stage, "s0") is None


def test_an_index_that_overtakes_its_entries_is_kept_for_them() -> None:
    """The read does not wait for the next heartbeat."""
    stage = led()
    stage.propose("s0")
    stage.read("s1")
    stage.deliver(lambda letter: letter.target == "s2")
    stage.deliver(lambda letter: letter.source == "s2")
    for _ in range(2):
        stage.deliver(lambda letter: not isinstance(letter.message, Append))
    assert stage["s1"].reads_answered == 0

    stage.deliver()

    assert stage["s1"].reads_answered == 1


@pytest.mark.parametrize("reader", ["s1", "s2", "s3"])
def test_a_server_with_local_readers_has_a_write_as_soon_as_its_client_has_the_answer(reader: str) -> None:
    """No time passes, so no heartbeat or delayed entry helps. The others are sent nothing more than before."""
    stage = led(3, 1, spread_s=0.01)
    assert read_locally(stage, reader) == b"v1"
    stage.settle()

    stage.propose("s0")
    while stage["s0"].proposals:
        stage.deliver()
    told = set() if reader == "s1" else {reader}  # the first to acknowledge is known to have committed by itself
    assert {letter.target for letter in stage.mail if isinstance(letter.message, Heartbeat)} == told
    stage.deliver()

    assert read_locally(stage, reader) == b"v2"


def test_commits_cost_no_message_once_the_local_readers_have_gone() -> None:
    """The wish lapses by itself."""
    stage = led()
    read_locally(stage, "s1")
    stage.pass_time(NEWS_S + 0.5)

    stage.propose("s0")
    stage.deliver()
    stage.deliver()

    assert not stage["s0"].proposals
    assert not stage.mail


def test_a_leader_of_the_last_release_reads_an_answer_to_its_heartbeat() -> None:
    """It passes over the wish for commits."""

    class Earlier(msgspec.Struct, array_like=True):
        term: int
        round: int
        verified: int
        level: int = 1
        wants_news: bool = True

    encoded = msgspec.msgpack.encode(HeartbeatReply(1, 2, 3, 4, wants_news=True, wants_commits=True))
    assert msgspec.msgpack.decode(encoded, type=Earlier) == Earlier(1, 2, 3, 4)


@pytest.mark.parametrize("id_", ["s0", "s1"])
@pytest.mark.parametrize("doubt", ["dispute", "difference", "divergence", "quarantine"])
def test_a_copy_in_doubt_serves_no_local_read(doubt: str, id_: str) -> None:
    """Its revisions may be right, and its values wrong."""
    stage = led()
    assert read_locally(stage, id_) == b"v1"

    if doubt == "dispute":
        stage.state(id_).heard_dispute = DISPUTE
    elif doubt == "divergence":
        stage.state(id_).divergence.begin("s2", "it contradicts")
    elif doubt == "quarantine":
        stage.state(id_).quarantine.why = "it differs"

    assert read_locally(stage, id_, differs=doubt == "difference") is None


def test_a_follower_in_a_dispute_leaves_linearizable_reads_to_the_leader() -> None:
    """So all clients read one copy, wherever they ask."""
    stage = led()
    read = Read([(7, b"", LINEARIZABLE)])
    stage.state("s0").heard_dispute = stage.state("s1").heard_dispute = DISPUTE

    assert answer_local(read, stage["s1"].core, stage["s1"].applier) == []
    assert stage["s1"].applier.take_answers() == [(7, "no_leader", b"")]
    assert answer_local(read, stage["s0"].core, stage["s0"].applier) == [(7, b"")]


def test_a_restarted_server_serves_local_reads_once_its_log_is_compared() -> None:
    """A heartbeat does not show that its data directory is of this cluster's past."""
    stage = led()
    stage.restart("s1")
    stage.step("s1")
    assert read_locally(stage, "s1") is None
    stage.beat("s0")
    stage.deliver(lambda letter: isinstance(letter.message, Heartbeat))
    assert read_locally(stage, "s1") is None

    stage.pass_time(0.6)

    assert read_locally(stage, "s1") == b"v1"


def test_a_server_that_is_cut_off_ends_its_local_reads() -> None:
    """Commits would lose with them."""
    stage = led()
    stage.cut_off = {"s1"}

    stage.pass_time(stage.timing.election_max_s + 0.1)

    assert read_locally(stage, "s1") is None
