"""Lone reads that the client confirms itself (transport/protocol.py), or has confirmed the common way."""

from __future__ import annotations

import pytest

from tests.unit.transport.client.harness import A, B, Bench, Promise
from transport.client.errors import Unreachable
from transport.client.quorum_reads import PATIENCE_S, PAUSE_S, QuorumReads
from transport.client.requests import COMMANDS, WATCH, Call
from transport.protocol import (
    LINEARIZABLE,
    STALE,
    Attestation,
    decode_attestation,
    encode_attestation,
    is_confirmed,
)
from transport.wire import WireError

C = "10.0.0.3:7946"
VOTERS = ["a", "b", "c"]
LEADER = encode_attestation(Attestation("a", 7, VOTERS)) + b"value"


class AttestedBench(Bench):
    """One client's lone reads."""

    def __init__(self) -> None:
        super().__init__()
        self.reads = QuorumReads(self.calls)

    def read(self, *followers: str, now: float = 0.0) -> Promise:
        """Read, with A for the leader."""
        promise = Promise()
        assert self.reads.begin(now, Call(LINEARIZABLE, b"query", now + 10.0, promise), A, followers)
        return promise


@pytest.mark.parametrize("back", [(1, 2), (2, 1)])
def test_the_leader_and_a_follower_of_its_term_confirm_a_read(back: tuple[int, int]) -> None:
    """Two of three voters, whichever answer first."""
    bench = AttestedBench()
    promise = bench.read(B)
    assert [(address, request.op) for address, request in bench.sent] == [(A, "read"), (B, "read")]

    attestations = {2: LEADER, 1: encode_attestation(Attestation("b", 7, []))}
    for one in back:
        assert promise.result is None
        bench.answer([attestations[one], 5, 0], back=one)

    assert promise.result == b"value"
    assert bench.calls.is_idle


@pytest.mark.parametrize(
    "attestations",
    [
        (LEADER, encode_attestation(Attestation("b", 8, []))),  # it may have voted for another leader
        (LEADER, encode_attestation(Attestation("b", 6, []))),
        (LEADER, encode_attestation(Attestation("d", 7, []))),  # no voter
        (LEADER, LEADER),
        (LEADER, b"\xff\xffnonsense"),
        (encode_attestation(Attestation("a", 7, [])), encode_attestation(Attestation("b", 7, []))),  # nobody leads
    ],
)
def test_without_a_majority_of_one_term_a_read_goes_the_common_way(attestations: tuple[bytes, bytes]) -> None:
    """And so do those of a while: the new leader has to be found first."""
    bench = AttestedBench()
    promise = bench.read(B)
    bench.answer([attestations[0], 5, 0], back=2)
    bench.answer([attestations[1], 5, 0])

    assert bench.flush() == [[[b"query"], "linearizable"]]
    bench.answer([[b"value"], 6, 0])
    assert promise.result == b"value"
    again = Call(LINEARIZABLE, b"query", 10.0, Promise())
    assert not bench.reads.begin(PATIENCE_S, again, A, [B])
    assert bench.reads.begin(PATIENCE_S + PAUSE_S, again, A, [B])


def test_a_read_among_five_voters_needs_two_followers() -> None:
    """One alone is no majority with the leader."""
    bench = AttestedBench()
    promise = bench.read(B, C)
    bench.answer([encode_attestation(Attestation("a", 7, [*VOTERS, "d", "e"])) + b"value", 5, 0], back=3)
    bench.answer([encode_attestation(Attestation("b", 7, [])), 5, 0], back=2)
    assert promise.result is None

    bench.answer([encode_attestation(Attestation("c", 7, [])), 5, 0])

    assert promise.result == b"value"


def test_a_server_that_stands_still_is_not_waited_for_long() -> None:
    """The common way asks any server that answers."""
    bench = AttestedBench()
    promise = bench.read(B)
    bench.answer([LEADER, 5, 0], back=2)

    assert bench.calls.expire(PATIENCE_S, "") == {B}

    assert bench.flush(now=PATIENCE_S) == [[[b"query"], "linearizable"]]
    bench.answer([encode_attestation(Attestation("b", 7, [])), 5, 0], back=2, now=PATIENCE_S)
    assert promise.result is None, "it comes too late"


def test_a_lost_connection_and_a_closed_client_leave_no_read_behind() -> None:
    """The one is asked again, the other fails."""
    bench = AttestedBench()
    lost, closed = bench.read(B), Promise()
    bench.calls.lost(B, "gone")
    bench.calls.lost(A, "gone")
    assert bench.flush(C) == [[[b"query"], "linearizable"]]
    bench.answer([[b"value"], 6, 0])
    assert lost.result == b"value"

    bench.reads.begin(100.0, Call(LINEARIZABLE, b"query", 110.0, closed), A, [B])
    bench.calls.end(Unreachable("closed"))
    assert closed.error is not None


def test_no_quorum_read_begins_without_a_connection() -> None:
    """It is the caller's to ask the common way."""
    bench = AttestedBench()
    bench.connected = False

    assert not bench.reads.begin(0.0, Call(LINEARIZABLE, b"query", 10.0, Promise()), A, [B])


def test_an_attestation_decodes_as_it_was_encoded() -> None:
    """And what is none is found out."""
    assert decode_attestation(LEADER) == (Attestation("a", 7, VOTERS), b"value")
    assert decode_attestation(encode_attestation(Attestation("b", 1, []))) == (Attestation("b", 1, []), b"")
    for answer in (b"", b"\x00", b"\x00\x02\x01\x02", LEADER[:5]):
        with pytest.raises(WireError):
            decode_attestation(answer)


def test_a_cluster_of_one_confirms_itself() -> None:
    """Its leader is the majority; of two, both are."""
    assert is_confirmed(Attestation("a", 1, ["a"]), [])
    assert not is_confirmed(Attestation("a", 1, ["a", "b"]), [Attestation("a", 1, ["a", "b"])])
    assert not is_confirmed(Attestation("a", 1, []), [])


@pytest.mark.parametrize("op", [WATCH, "event.watch", "members", COMMANDS, STALE])
def test_a_read_is_lone_beside_calls_that_could_not_share_its_request(op: str) -> None:
    """Locks and stale copies wait in watches, and a lease is renewed by a command."""
    bench = AttestedBench()
    bench.call(op, b"other")
    assert bench.calls.is_read_lone
    bench.flush()

    assert bench.calls.is_read_lone
    assert bench.calls.is_lone == (op not in (COMMANDS, STALE))


def test_reads_that_come_together_are_not_lone() -> None:
    """They share a request, until one comes alone again."""
    bench = AttestedBench()
    bench.read(B)
    assert not bench.calls.is_read_lone
    bench.answer([LEADER, 5, 0], back=2)
    bench.answer([encode_attestation(Attestation("b", 7, [])), 5, 0])

    for count, is_lone in ((2, False), (1, True)):
        for _ in range(count):
            bench.call(LINEARIZABLE, b"query")
        bench.flush()
        assert not bench.calls.is_read_lone
        bench.answer([[b"value"] * count, 6, 0])
        assert bench.calls.is_read_lone == is_lone
