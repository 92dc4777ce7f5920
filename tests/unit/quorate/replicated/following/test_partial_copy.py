"""A partial copy gives the store's answer or none, whatever it learns, follows and forgets."""

from __future__ import annotations

from contextlib import suppress
from random import Random

from msgspec import msgpack

from quorate.replicated.following.partial_copy import Miss, PartialCopy
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages.commit_protocol import Fetch, Fetched
from storage.kv.messages.keys import ALL_KEYS
from storage.kv.messages.protocol import ChangesIn, delete, encode, put
from storage.kv.state.history import KeyChanges
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL

KEYS = [letter + tail for letter in "abcdeé" for tail in ("", "\0", "x")]


def test_a_partial_copy_never_contradicts_the_store(seed: int) -> None:
    """Each step fetches, changes a row and evicts. The copy of the step before must stay as it was."""
    random, store, partial_copy = Random(seed), KeyValueStore(), PartialCopy(0)
    store.at_cluster_level(LEVEL)
    rows: dict[str, bytes] = {}
    answers = 0
    for step in range(1_000):
        earlier, earlier_rows, partial_copy = partial_copy, dict(rows), partial_copy.copy()
        key, (start, end) = random.choice(KEYS), sorted(random.sample(KEYS, 2))
        request = Fetch([random.choice(KEYS)], [(start, end, step % 2 == 0, random.randint(1, 4))], [(start, end)])
        answer = msgpack.decode(store.read(encode(request)), type=Fetched)
        fetched = PartialCopy(answer.revision)
        fetched.learn(request, answer)
        if random.random() < 0.6:
            rows[key] = b"%d" % step
            store.apply(put(key, rows[key]))
        elif rows.pop(key, None):
            store.apply(delete(key))
        changed = msgpack.decode(store.read(encode(ChangesIn(ALL_KEYS, max(0, store.revision - 3)))), type=KeyChanges)
        for one in (partial_copy, fetched):
            one.advance(changed.changes, changed.revision)
        partial_copy.merge(fetched)
        partial_copy.shrink(room := random.randrange(5_000))

        assert partial_copy.size <= room
        answers += check(partial_copy, rows, random) + check(earlier, earlier_rows, random)

    assert answers > 2_000


def check(partial_copy: PartialCopy, rows: dict[str, bytes], random: Random) -> int:
    """Ask four questions; returns how many were answered."""
    start, end = sorted(random.sample(KEYS, 2))
    within = [row for row in rows.items() if start <= row[0] < end]
    answers = 0
    with suppress(Miss):
        assert partial_copy.get(start) == rows.get(start)
        answers += 1
    with suppress(Miss):
        assert partial_copy.count(start, end) == len(within)
        answers += 1
    for reverse in (False, True):
        with suppress(Miss):
            assert list(Transaction(partial_copy).scan(start, end, reverse)) == sorted(within, reverse=reverse)
            answers += 1
    return answers
