"""A client's reads at the server on its host, which may refuse them or keep quiet."""

from __future__ import annotations

from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest

from transport.client.client import Client
from transport.client.frames import of_cluster
from transport.client.own_reads import OWN, OwnReads
from transport.client.own_server import PATIENCE_S, PROBE_S
from transport.client.requests import Call, CallLimits, PendingCalls, checked_body
from transport.protocol import LINEARIZABLE, LOCAL, Code, Response, encode_payload


class Host:
    """A client's reads, with the time and the server in the hands of the test."""

    def __init__(self) -> None:
        self.calls = PendingCalls(CallLimits(), lambda *_: True, lambda _: 1.0)
        self.reads = OwnReads(self.calls)
        self.reads.address = "own"

    def ask(self, now: float, consistency: str = LOCAL, timeout_s: float = 5) -> Future[Any]:
        promise = Future[Any]()
        self.reads.begin(now, Call(OWN, checked_body(OWN, (b"query", consistency)), now + timeout_s, promise))
        return promise

    def answer(self, now: float, code: Code = Code.OK) -> None:
        (number,) = self.reads.asked
        self.reads.answered(now, Response(number, code, encode_payload([b"rows", 1, 0])))


def test_a_silent_server_delays_one_read_until_it_answers_a_probe() -> None:
    """Later reads end at once, also the one that is sent as the probe."""
    host = Host()
    first = host.ask(0)
    host.reads.expire(PATIENCE_S)
    assert first.result(0) is None

    for now in (0.2, 0.3, 5.0):
        host.reads.expire(now)
        assert host.ask(now).result(0) is None
    host.answer(5.0)

    later = host.ask(5.1)
    host.answer(5.1)
    assert later.result(0) == b"rows"


@pytest.mark.parametrize("code", [Code.DIVERGED, Code.BAD_REQUEST, Code.OVERLOADED, Code.NO_LEADER])
def test_a_refusal_leaves_the_server_out_and_pauses_no_other_call(code: Code) -> None:
    """It is in doubt, of an earlier release, busy, or of another cluster."""
    host = Host()
    first = host.ask(0)
    host.answer(0, code)
    assert first.result(0) is None
    assert host.ask(PROBE_S / 2).result(0) is None
    assert not host.reads.asked
    assert not host.calls.paused_s(0)


def test_a_missing_right_is_not_held_against_the_server() -> None:
    """The next read goes there too."""
    host = Host()
    first = host.ask(0)
    host.answer(0, Code.REFUSED)
    assert first.result(0) is None
    assert not host.ask(0).done()


def test_a_far_leader_is_waited_for_once_a_probe_has_measured_it() -> None:
    """Local reads need no leader, and get no more time."""
    host = Host()
    host.ask(0, LINEARIZABLE)
    host.reads.expire(PATIENCE_S)
    host.ask(1)
    host.answer(1.2)

    far, near = host.ask(2, LINEARIZABLE), host.ask(2)
    host.reads.expire(2.3)
    assert (far.done(), near.done()) == (False, True)


def test_most_of_a_short_timeout_is_left_for_the_leader() -> None:
    """The own server gets a quarter."""
    host = Host()
    read = host.ask(0, timeout_s=0.2)
    host.reads.expire(0.05)
    assert read.result(0) is None


def test_only_a_connected_server_on_this_host_is_chosen() -> None:
    """Reads that wait for the one before end."""
    host = Host()
    read = host.ask(0)
    facts = ("far", True, False), ("own", False, True), ("near", True, True), ("leader", True, True)
    links: list[Any] = [
        SimpleNamespace(address=at, advertised=at, where=at, is_up=up, is_on_this_host=here) for at, up, here in facts
    ]
    client = Client("far:1")
    client._own_reads, client._calls.origin, client._servers.followers = host.reads, of_cluster("a"), ["own", "near"]
    for known, leader, chosen in ((2, "far", ""), (4, "far", "near"), (4, "leader", "leader")):
        client._servers.links, client._servers.leader = {link.address: link for link in links[:known]}, leader
        client._choose_own_server()
        assert host.reads.address == chosen
    assert read.result(0) is None


@pytest.mark.parametrize("answers", [True, False])
def test_a_hurried_read_leaves_the_server_its_whole_time(answers: bool) -> None:
    """Every long call ends with such a read, which closes its view."""
    host = Host()
    hurried = host.ask(0, timeout_s=PATIENCE_S)
    host.reads.expire(PATIENCE_S / 2)
    assert hurried.result(0) is None

    if answers:
        host.answer(PATIENCE_S / 2)
    host.reads.expire(PATIENCE_S)

    is_left_out = host.ask(PATIENCE_S).done()
    assert is_left_out != answers
