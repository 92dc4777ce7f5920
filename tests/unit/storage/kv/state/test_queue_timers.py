"""From level 7 on, the queues that have due items share each step."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.protocol import encode
from storage.kv.state import queue_timers
from storage.kv.state.claims import state_prefix
from storage.kv.state.overdue import EXPIRED_KEYS_MAX
from storage.kv.state.stored_values import value_of
from storage.kv.state.timers import Timers
from storage.kv.store import KeyValueStore

BULK, TIMERS = "replicated/c/i/bulk/", "replicated/c/i/timers/"
ITEMS = [b"%05d" % number for number in range(3 * EXPIRED_KEYS_MAX)]


def store_with_a_backlog(level: int) -> KeyValueStore:
    """Many items of one queue are due at 1,001 ms, and one item of another queue is due at 1,002 ms."""
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.advance_wall(1_000)
    for queue, items, delay_ms in ((BULK, ITEMS, 1), (TIMERS, [b"timer"], 2)):
        writes = {f"{state_prefix(queue, 'delayed')}{item.decode()}/": item for item in items}
        store.apply(encode(TimedCommit(writes={**writes}, expiries=dict.fromkeys(writes, delay_ms))))
    return store


def ready(store: KeyValueStore, queue: str) -> list[bytes]:
    return [value_of(record) for _, record in store.keyspace.pairs(prefix_span(queue.encode()))]


@pytest.mark.parametrize(("level", "timers"), [(6, []), (7, [b"timer"])])
@pytest.mark.parametrize("is_restored", [False, True])
def test_a_backlog_delays_no_other_queue_from_level_7_on(level: int, timers: list[bytes], is_restored: bool) -> None:
    store = store_with_a_backlog(level)
    if is_restored:
        chunks, store = [*store.snapshot()], KeyValueStore()
        store.restore(chunks)
        store.at_cluster_level(level)
    store.advance_wall(1_002)
    assert ready(store, TIMERS) == timers
    assert ready(store, BULK) == ITEMS[: EXPIRED_KEYS_MAX - len(timers)]
    while store.has_overdue:
        store.advance_wall(1_002)
    assert (ready(store, BULK), ready(store, TIMERS)) == (ITEMS, [b"timer"])


def round_robin(deadlines: dict[bytes, int], wall_ms: int) -> list[bytes]:
    """The rule, worked out from all keys: first by an item's place in its queue, then by that queue's first timer."""
    places, firsts, ranked = Counter[bytes](), dict[bytes, tuple[int, bytes]](), []
    for deadline, key in sorted((deadline, key) for key, deadline in deadlines.items() if 0 < deadline <= wall_ms):
        queue = key.rsplit(b"/", 3)[0]
        ranked.append((places[queue], firsts.setdefault(queue, (deadline, key)), key))
        places[queue] += 1
    return [key for _, _, key in sorted(ranked)]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(3))
def test_the_choice_follows_from_the_deadlines_alone(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The order of the changes does not matter, and a copy is not affected by later ones."""
    monkeypatch.setattr(queue_timers, "_CHANGED_MAX", 3)
    rng, timers, deadlines = random.Random(seed), Timers(), dict[bytes, int]()
    queues = [
        b"replicated/c/%s/~queue/%s/" % (instance, name) for instance in (b"i", b"i-") for name in (b"q", b"q0", b"r")
    ]
    copied, copied_deadlines = timers.copy(), dict(deadlines)
    for _ in range(300):
        for _ in range(rng.randrange(10)):
            key = b"%s%s/%d/" % (rng.choice(queues), rng.choice((b"delayed", b"claimed")), rng.randrange(5))
            old, deadlines[key] = deadlines.get(key, 0), rng.choice((0, rng.randrange(1, 20)))
            if old != deadlines[key]:
                timers.reschedule(key, old, deadlines[key])
        wall_ms, most = rng.randrange(20), rng.randrange(1, 30)
        assert copied.due(wall_ms, most, 7) == round_robin(copied_deadlines, wall_ms)[:most]
        copied, copied_deadlines = timers.copy(), dict(deadlines)
        assert timers.due(wall_ms, most, 7) == round_robin(deadlines, wall_ms)[:most]


def test_keys_that_expire_get_the_rest_of_a_step() -> None:
    timers, item = Timers(), b"replicated/c/i/~queue/q/delayed/t/"
    for key, deadline in ((b"a", 1), (b"b", 2), (item, 3)):
        timers.reschedule(key, 0, deadline)
    assert timers.due(3, 2, 7) == [item, b"a"]
