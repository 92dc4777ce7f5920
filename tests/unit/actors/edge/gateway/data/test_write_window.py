"""Large writes are queued at the gateway, so that a bulk load does not hold up other clients."""

from __future__ import annotations

import random
from functools import partial

import pytest
from msgspec.structs import replace

from actors.edge.gateway.admission.calls import NOT_LEADER, PROPOSE
from actors.edge.gateway.data.messages import LocalRequest
from actors.runtime.actor import Sender
from storage.envelope import RAW
from tests.unit.actors.edge.gateway.harness import CLIENT, Bench
from transport.protocol import SESSION_PROPOSE, Request, SessionCommands, encode_payload, numbers_of

MB = 1_000_000
NEIGHBOUR = replace(CLIENT, routing_id=b"neighbour")
HTTP = Sender("me", "", "http", 1)
PROGRAM = Sender("me", "", "node", 1)


def write(bench, number, size, sender=CLIENT, timeout_ms=5_000):
    """A command of this size that begins with its request's number.  PROGRAM asks for order."""
    payload = encode_payload([number.to_bytes(4).ljust(size, b"x")])
    kind = partial(LocalRequest, is_ordered=True) if sender == PROGRAM else Request
    bench.core.request(bench.now, sender, kind(number, PROPOSE, payload, timeout_ms))


def sent(bench):
    """End a turn.  Returns the key of each write that goes to Raft or to the leader, by its request's number."""
    batch = [item for effect in bench.turn() for item in effect.message.batch]
    return {int.from_bytes(command.removeprefix(RAW)[:4]): key for key, command in batch}


def led():
    """A gateway whose server leads."""
    bench = Bench()
    bench.lead()
    return bench


@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize(("bulk", "other"), [(CLIENT, NEIGHBOUR), (HTTP, HTTP)])
def test_a_small_write_has_two_megabytes_ahead_of_it(leads, bulk, other):
    """With all sixteen in the log it waited for a second."""
    bench = Bench()
    bench.lead() if leads else bench.follow()
    for number in range(16):
        write(bench, number, MB, bulk)
    write(bench, 99, 100, other)
    keys = sent(bench)
    assert sorted(keys) == [0, 1, 99]

    for number in range(14):
        bench.results((keys[number], "ok", b""))
        keys |= (following := sent(bench))
        assert [*following] == [number + 2]


def test_a_connection_keeps_its_order_and_its_reads_do_not_wait():
    """Another connection of the same key file goes past."""
    bench = led()
    own, sibling = replace(CLIENT, key_file="shop"), replace(NEIGHBOUR, key_file="shop")
    for number, size in enumerate([MB, MB, MB, 10, 10]):
        write(bench, number, size, own)
    write(bench, 9, 10, sibling)
    keys = sent(bench)
    assert sorted(keys) == [0, 1, 9]
    bench.read(10, bytes(MB))
    assert len(bench.queries()) == 1

    bench.results((keys[0], "ok", b""), (keys[1], "ok", b""))
    assert [*sent(bench)] == [2, 3, 4]


@pytest.mark.parametrize(
    ("sender", "going"), [(PROGRAM, [0, 1]), (replace(HTTP, actor=PROGRAM.actor, ask=2), [0, 1, 3])]
)
def test_a_small_local_write_waits_only_if_its_request_asks_for_order(sender, going):
    """Both senders have the same name, which decides nothing."""
    bench = led()
    for number, size in enumerate([MB, MB, MB, 10]):
        write(bench, number, size, sender)

    assert sorted(sent(bench)) == going


def test_a_session_of_etcds_api_keeps_its_order():
    """Another session goes past."""
    bench = led()
    etcd = replace(HTTP, actor="etcd")
    for number, (session, size) in enumerate([(b"a", MB), (b"a", MB), (b"a", MB), (b"a", 10), (b"b", 10)], start=1):
        payload = encode_payload(SessionCommands(session * 16, 1, number, [bytes(size)]))
        bench.core.request(bench.now, etcd, Request(number, SESSION_PROPOSE, payload, 5_000))

    assert sorted(numbers_of(command[1:]).first for _, command in bench.proposals()) == [1, 2, 5]


@pytest.mark.parametrize(("bulk", "other"), [(CLIENT, NEIGHBOUR), (HTTP, HTTP)])
def test_clients_share_the_window_by_bytes(bulk, other):
    """One write from each client would leave a client with objects of 20 KB a fiftieth of the log."""
    bench = led()
    for number in range(20):
        write(bench, number, MB, bulk)
    for number in range(100, 600):
        write(bench, number, 20_000, other)
    done = []
    for _ in range(10):
        keys = sent(bench)
        done += keys
        bench.results(*[(key, "ok", b"") for key in keys.values()])

    large = sum(number < 100 for number in done)
    assert large == 10
    assert (len(done) - large) * 20_000 > large * MB // 2


def test_the_connections_of_a_limited_key_file_share_one_queue():
    """A hundred of them do not put a hundred writes before another client's."""
    bench = led()
    for number in range(30):
        write(bench, number, MB, Sender("", "", "", 1, b"%d" % number, "shop"))
    keys = sent(bench)
    write(bench, 99, MB, NEIGHBOUR)
    bench.results((keys[0], "ok", b""))

    assert [*sent(bench)] == [99]


def test_writes_that_get_no_answer_do_not_block_the_window():
    """A link may lose them, and their deadline may be a minute away."""
    bench = Bench()
    bench.follow()
    for number in range(6):
        write(bench, number, MB, timeout_ms=60_000)
    assert [*sent(bench)] == [0, 1]
    bench.pass_time(bench.limits.write_hold_s / 2)
    assert not sent(bench)
    bench.pass_time(bench.limits.write_hold_s)

    assert [*sent(bench)] == [2, 3]


def test_a_change_of_leader_keeps_the_order():
    """The writes that are sent again go before those that have waited."""
    bench = led()
    for number in range(4):
        write(bench, number, MB)
    bench.results(*[(key, NOT_LEADER, b"") for key in sent(bench).values()])
    assert not sent(bench)
    bench.follow(term=2)
    again = sent(bench)
    assert [*again] == [0, 1]

    bench.forwarded(*[(key, "ok", b"") for key in again.values()])
    assert [*sent(bench)] == [2, 3]


@pytest.mark.parametrize(("leader", "code"), [("other", "overloaded"), ("", "no_leader")])
def test_a_write_that_expires_in_the_queue_was_certainly_not_applied(leader, code):
    """Its client is told so, and it is never sent."""
    bench = Bench()
    bench.follow(leader=leader)
    write(bench, 0, MB)
    write(bench, 1, MB)
    write(bench, 2, MB, timeout_ms=100)
    sent(bench)
    bench.pass_time(0.2)
    assert bench.code(2) == code

    bench.lead(term=2)
    bench.pass_time(1.0)
    assert 2 not in sent(bench)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("seed", range(10))
def test_every_write_is_sent_once_in_the_order_of_its_connection(seed):
    """Sizes, clients, deadlines and the order of answers are random.  Afterwards the whole window is free."""
    rng, bench = random.Random(seed), led()
    senders = [CLIENT, NEIGHBOUR, HTTP, PROGRAM, *(Sender("", "", "", 1, name, "shop") for name in (b"a", b"b"))]
    sender_of, order, under_way = {}, [], {}
    while len(sender_of) < 200 or bench.core.open:
        for _ in range(min(rng.randrange(4), 200 - len(sender_of))):
            sender = sender_of[len(sender_of)] = rng.choice(senders)
            size = rng.choice([10, 20_000, 300_000, MB])
            write(bench, len(sender_of) - 1, size, sender, timeout_ms=rng.choice([100, 60_000]))
        keys = sent(bench)
        order += keys
        under_way |= keys
        for number in rng.sample([*under_way], min(rng.randrange(3), len(under_way))):
            bench.results((under_way.pop(number), "ok", b""))
        bench.pass_time(0.01)

    refused = [number for number in sender_of if bench.code(number) == "overloaded"]
    assert sorted(order + refused) == [*sender_of]
    for sender in set(senders) - {HTTP}:
        own = [number for number in order if sender_of[number] == sender]
        assert own == sorted(own)
    for number in range(1_000, 1_003):
        write(bench, number, MB)
    assert [*sent(bench)] == [1_000, 1_001]
