"""The memory budget: its bounds hold, clients do not wait for each other, and every waiter is served."""

import random
import re
from pathlib import Path

import pytest

from actors.edge.gateway.admission.budget import SMALL_BYTES, MemoryPool, Slots
from actors.edge.gateway.admission.request_limits import GatewayLimits
from actors.edge.gateway.data.requests import GatewayCore
from actors.runtime.actor import Sender
from scripts.limits_reference import memory_rows
from transport.liveness import CROWDED_STALL_S, STALL_S, Stall
from transport.protocol import Request, encode_payload

MIB = 1 << 20


def test_a_client_with_a_full_share_holds_up_only_its_own_large_calls():
    """A later one does not overtake, although it would fit."""
    pool = MemoryPool(16 * MIB, 4 * MIB, MIB)
    assert pool.take("first", "greedy", 3 * MIB)
    assert not pool.take("second", "greedy", 3 * MIB)
    pool.enqueue("second", "greedy", 3 * MIB)

    assert not pool.take("third", "greedy", MIB)
    assert pool.take("event", "greedy", SMALL_BYTES)
    assert pool.take("list", "other", 4 * MIB)
    assert pool.grant() == []
    pool.release("first")
    assert pool.grant() == ["second"]


def test_a_full_pool_serves_its_clients_round_robin():
    """Small reservations go on meanwhile."""
    pool = MemoryPool(4 * MIB, 3 * MIB, MIB)
    assert pool.take("all", "c", 3 * MIB)
    for holder in ("a1", "a2", "a3", "b1"):
        pool.enqueue(holder, holder[0], MIB)

    assert pool.take("event", "d", SMALL_BYTES)
    pool.release("all")
    assert pool.grant() == ["a1", "b1"]


@pytest.mark.parametrize("seed", range(10))
def test_no_order_of_calls_overdraws_the_pool_or_leaves_a_waiter(seed):
    """Holders grow, shrink and give up at random, and some want more than a share."""
    rng, pool = random.Random(seed), MemoryPool(16 * MIB, 4 * MIB, MIB)
    held, waiting = {}, {}
    for _ in range(500):
        holder, size = rng.randrange(60), rng.choice([0, 9_000, SMALL_BYTES, MIB, 3 * MIB, 5 * MIB])
        held.pop(holder, None)
        waiting.pop(holder, None)
        if pool.take(holder, holder % 5, size):
            held[holder] = size
        else:
            pool.enqueue(holder, holder % 5, size)
            waiting[holder] = size
        held |= {one: waiting.pop(one) for one in pool.grant()}
        assert pool.used == sum(held.values()) <= pool.capacity
    while held:
        pool.release(held.popitem()[0])
        held |= {one: waiting.pop(one) for one in pool.grant()}
    assert (waiting, pool.waiting, pool.used) == ({}, {}, 0)


def test_slots_beyond_the_limit_are_for_clients_with_few():
    """One client may have the whole limit."""
    slots = Slots()
    taken = [sum(slots.take(client, 160) for _ in range(200)) for client in "abcd"]
    assert taken == [160, 10, 10, 0]
    slots.release("a", 160)
    assert slots.take("d", 160, 140)


def test_a_client_that_fills_the_gateway_leaves_room_for_another():
    """No leader is known, so all requests stay."""
    core = GatewayCore(GatewayLimits(pending_max=16), epoch=1, first_key=1)
    for client in [b"greedy"] * 20 + [b"other"]:
        core.request(
            0.0, Sender("", "", "", 0, routing_id=client), Request(1, "propose", encode_payload([b"x"]), 1_000)
        )
    assert [refused.sender.routing_id for refused in core.flush(0.0)] == [b"greedy"] * 4


def test_a_request_that_is_refused_for_its_bytes_holds_no_slots():
    """Otherwise each refusal would lower the limit of commands for good."""
    core = GatewayCore(GatewayLimits(pending_bytes_max=100), epoch=1, first_key=1)
    for size in (60, 60):
        core.request(0.0, Sender("", "", "", 0, b"client"), Request(1, "propose", encode_payload([bytes(size)]), 1_000))
    assert [refused.response.code for refused in core.flush(0.0)] == ["overloaded"]
    assert core.pending == 1


def test_a_reader_is_dropped_only_when_it_stops_reading():
    """It has less time while others wait."""
    stall = Stall()
    assert not any(stall.is_over_limit(n * STALL_S, n, is_crowded=True) for n in range(-9, 1))
    assert not stall.is_over_limit(CROWDED_STALL_S, 0, is_crowded=False)
    assert stall.is_over_limit(CROWDED_STALL_S, 0, is_crowded=True)
    assert stall.is_over_limit(STALL_S, 0, is_crowded=False)


def test_the_manifest_requests_the_sum_of_the_limits():
    """With what the manual plans for a million keys, rounded up by less than 256 MiB."""
    sizing = (Path(__file__).parents[6] / "docs/operations/sizing.md").read_text()
    (store_gib,) = re.findall(r"Plan ([\d.]+) GiB for a million keys", sizing)
    manifest = (Path(__file__).parents[6] / "deploy/kubernetes/quorate.yaml").read_text()
    (requested,) = re.findall(r"requests: \{cpu: \w+, memory: (\d+)Mi\}", manifest)
    assert 0 <= (int(requested) - float(store_gib) * 1024) * MIB - sum(size for _, size, _ in memory_rows()) < 256 * MIB
