"""The gateway's core on the leader's side: what other gateways forward to it."""

from __future__ import annotations

from actors.edge.gateway.data.messages import Forward, Forwarded
from actors.edge.gateway.data.requests import ToGateway
from tests.unit.actors.edge.gateway.harness import PEER, Bench
from transport.limits import PAYLOAD_BYTES_MAX


def test_what_a_peer_forwards_goes_to_raft_and_back_under_the_peers_keys() -> None:
    """The leader's side: its own keys towards Raft, the other gateway's keys on the way back, its epoch untouched."""
    bench = Bench()
    bench.lead()
    bench.core.forward(bench.now, PEER, Forward(3, reads=False, batch=[(70, b"a"), (71, b"b")], timeout_ms=1_000))
    (a, first), (b, second) = bench.proposals()
    bench.results((b, "ok", b"B"))
    assert bench.back_to_peer() == [(71, "ok", b"B")]
    bench.results((a, "outcome_unknown", b""))

    assert (first, second) == (b"a", b"b")
    assert bench.back_to_peer() == [(70, "outcome_unknown", b"")]
    assert bench.core.pending == 0


def test_a_forwarded_request_makes_one_hop() -> None:
    """A gateway that was taken for the leader's by mistake says so; it does not pass the request on."""
    bench = Bench()
    bench.follow()
    bench.core.forward(bench.now, PEER, Forward(3, reads=False, batch=[(70, b"a")], timeout_ms=1_000))
    ((key, _),) = bench.proposals()
    bench.results((key, "not_leader", b""))

    assert bench.back_to_peer() == [(70, "not_leader", b"")]


def test_a_peer_is_told_when_there_is_too_much_to_do() -> None:
    """Admission limits hold for other gateways too, and the peer's client hears it at once."""
    bench = Bench(pending_max=1)
    bench.lead()
    bench.core.forward(bench.now, PEER, Forward(3, reads=False, batch=[(70, b"a"), (71, b"b")], timeout_ms=1_000))

    assert bench.back_to_peer() == [(70, "overloaded", b""), (71, "overloaded", b"")]


def test_nothing_is_kept_of_a_peer_that_stopped_waiting() -> None:
    """A forwarded request takes no room after its deadline, and its late results are dropped."""
    bench = Bench()
    bench.lead()
    bench.core.forward(bench.now, PEER, Forward(3, reads=False, batch=[(70, b"a")], timeout_ms=1_000))
    ((key, _),) = bench.proposals()
    bench.pass_time(1.1)
    bench.results((key, "ok", b""))

    assert bench.turn() == []
    assert not bench.core.open
    assert bench.core.pending == 0


def test_large_results_go_back_in_several_frames() -> None:
    """A frame between gateways stays under the links' limit; a result that no frame holds is refused in words."""
    bench = Bench()
    bench.lead()
    batch = [(70 + number, b"a") for number in range(5)]
    bench.core.forward(bench.now, PEER, Forward(3, reads=False, batch=batch, timeout_ms=1_000))
    sizes = (9 << 20, 9 << 20, 10, 10, PAYLOAD_BYTES_MAX)
    bench.results(*((key, "ok", bytes(size)) for (key, _), size in zip(bench.proposals(), sizes, strict=True)))

    frames = [effect.message for effect in bench.turn() if isinstance(effect, ToGateway)]
    results = [frame.results for frame in frames if isinstance(frame, Forwarded)]
    assert all(sum(len(result) for _, _, result in part) <= PAYLOAD_BYTES_MAX for part in results)
    assert [(key, code) for part in results for key, code, _ in part] == [
        *((key, "ok") for key in range(70, 74)),
        (74, "failed"),
    ]
