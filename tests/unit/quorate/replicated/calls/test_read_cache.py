"""Queries that read from their client's cache, checked against every state that a store has had."""

import os
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from attrs import evolve

from actors.edge.gateway.admission.permissions import keys_in
from quorate import Replicated, Table, command, query
from quorate.replicated.calls import cached_query, read_cache
from quorate.replicated.calls.cached_query import CachedQuery
from quorate.replicated.calls.read_cache import CacheGeneration, ReadCache
from quorate.replicated.methods import call_of
from quorate.replicated.transactions.store_source import StoreSource
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.commit_protocol import CacheFetch, Fetch
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.protocol import Failed, Put, decode_result, encode
from storage.kv.state import keyspace
from storage.kv.store import BackgroundWork, KeyValueStore
from storage.kv.tables import cache_invalidation

KEYS = 12
ROWS = b"replicated/stall/default/fruits/"


@dataclass
class Fruit:
    price: int


class Stall(Replicated, name="stall"):
    fruits: Table[int, Fruit] = Table(index=["price"], expiring=True)

    @command
    def put(self, keys, price, ttl_s=None):
        for key in keys:
            self.fruits.set(key, Fruit(price), ttl_s=ttl_s)

    @command
    def remove(self, key):
        self.fruits.pop(key, None)

    @query
    def rows(self, *keys):
        return [self.fruits.get(key) for key in keys]

    @query
    def page(self, start, stop, reverse, limit, offset):
        return [*self.fruits.range(start, stop, reverse=reverse, limit=limit, offset=offset)]

    @query
    def count(self, start, stop):
        return self.fruits.count(start=start, stop=stop)

    @query
    def cheapest(self, price):
        return [*self.fruits.by("price").range(price, limit=2)], self.fruits.by("price").count(price)


STALL = Stall.in_memory()
QUERIES = [
    *((STALL.rows, keys) for keys in [(0,), (5,), (11,), (0, 5), (11, 3, 5)]),
    *((STALL.page, (2, 10, reverse, limit, 0)) for reverse in (False, True) for limit in (2, None)),
    (STALL.page, (None, None, False, 2, 3)),
    (STALL.count, (3, 8)),
    (STALL.cheapest, (1,)),
]


class World:
    """A store, a client's read cache, and the clock between them."""

    def __init__(self, monkeypatch):
        self.store, self.cache, self.now, self.requests = KeyValueStore(), ReadCache(), 1.0, 0
        self.source, self.client = StoreSource(self.store), SimpleNamespace(_key=None)
        self.store.has_scheduler = True
        self.store.advance_wall(1_000)
        for module in read_cache, cached_query:
            monkeypatch.setattr(module, "real_monotonic", lambda: self.now)

    def run(self, method, *arguments):
        value = call_of(method, arguments, {})(transaction := Transaction(self.source))
        self.source.commit(transaction)
        return value

    def read(self, request, *_):
        self.requests += 1
        return self.store.read(request)

    def ask(self, method, *arguments, at_least=0, read=None):
        call = call_of(method, arguments, {})
        call.at_least = at_least
        return CachedQuery(call, read or self.read, os.getpid(), self.cache, self.client).run()


@pytest.fixture
def world(monkeypatch):
    world = World(monkeypatch)
    world.run(STALL.put, range(KEYS), 1)
    world.run(STALL.cheapest, 1)
    return world


class Story:
    """Random changes and queries. Others go on while a request is under way, so answers also arrive out of order."""

    def __init__(self, world, seed):
        self.world, self.rng, self.truth, self.hits = world, Random(seed), {}, 0
        self.backup = [*world.store.snapshot()]
        self.note_truth()

    def note_truth(self):
        world = self.world
        # From the first step of a large delete on, the table has to look as empty as that of STALL.
        run = (lambda method, *arguments: method(*arguments)) if world.store.keyspace.sweeps else world.run
        self.truth[world.store.revision] = [run(method, *arguments) for method, arguments in QUERIES]

    def change(self):
        rng, world, store = self.rng, self.world, self.world.store
        kind = rng.choices(["put", "remove", "fill", "time", "delete", "restore", "restart"], [9, 5, 3, 5, 1, 1, 1])[0]
        if store.keyspace.sweeps or (store.has_overdue and rng.random() < 0.3):
            store.take_background_step(BackgroundWork.EXPIRY if store.has_overdue else BackgroundWork.DELETE)
        elif kind == "put":
            world.run(STALL.put, [rng.randrange(KEYS)], rng.randrange(3))
        elif kind == "remove":
            world.run(STALL.remove, rng.randrange(KEYS))
        elif kind == "fill":
            world.run(STALL.put, rng.sample(range(KEYS), 8), rng.randrange(3), rng.choice([None, 1]))
        elif kind == "time":
            store.advance_wall(store.wall_ms + 600)
        elif kind == "delete":
            store.apply(encode(etcd.DeleteRangeRequest(*prefix_span(ROWS))))
        elif kind == "restore":
            reached = store.revision
            store.restore(self.backup)
            store.keyspace.begin_epoch(0, reached)
        else:
            store.restore([*store.snapshot()])
        self.note_truth()

    def read(self, request, *_):
        result = self.world.read(request)
        while self.rng.random() < 0.2:
            Context().run(self.step)
        return result

    def step(self):
        rng, world = self.rng, self.world
        if rng.random() < 0.2:
            self.change()
            return
        world.now += rng.choice([0, 0, 0, read_cache.FRESH_S])
        number, at_least, requests = rng.randrange(len(QUERIES)), rng.choice([0, world.store.revision]), world.requests
        method, arguments = QUERIES[number]
        if outcome := world.ask(method, *arguments, at_least=at_least, read=self.read):
            assert outcome.revision >= at_least, "a wrong answer: it is behind its bookmark"
            assert outcome.value == self.truth[outcome.revision][number], "a wrong answer"
            self.hits += world.requests == requests


def tell(world, monkeypatch, seed, steps):
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 2)
    monkeypatch.setattr(etcd, "VISITS_MAX", 3)
    monkeypatch.setattr(cache_invalidation, "CHANGED_KEYS_MAX", 12)
    monkeypatch.setattr(read_cache, "_SPANS_MAX", 2 + seed)
    story = Story(world, seed)
    for _ in range(steps):
        story.step()
    return story


@pytest.mark.parametrize(("seed", "room"), [(0, 1 << 20), (1, 1 << 20), (2, 6_000)])
def test_every_answer_is_that_of_its_revision(world, monkeypatch, seed, room):
    monkeypatch.setattr(read_cache, "CACHE_BYTES_MAX", room)
    assert tell(world, monkeypatch, seed, 2_000).hits > 20
    assert world.cache.generation.size <= room


def ignore_ranges(generation, changed, revision):
    for key in changed:
        generation._drop(key.decode())
    generation.revision = revision


def ignoring(name):
    def with_changes(keys, request, answer):
        return cache_invalidation.with_changes(evolve(keys, **{name: 0}), request, answer)

    return with_changes


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("quorate.replicated.calls.read_cache.CacheGeneration.move_on", ignore_ranges),
        ("quorate.replicated.calls.read_cache.guarded", lambda *span: span),
        ("storage.kv.store.with_changes", ignoring("overdue_ms")),
        ("storage.kv.store.with_changes", ignoring("sweeps")),
        ("storage.kv.state.history.History.keys_after", lambda *_: []),
    ],
)
def test_the_story_finds_a_fault_in_the_invalidation(world, monkeypatch, name, fault):
    monkeypatch.setattr(name, fault)
    with pytest.raises(AssertionError, match="a wrong answer"):
        tell(world, monkeypatch, 0, 2_000)


def test_a_repeated_query_asks_again_only_when_its_time_is_over(world):
    for method, arguments in 2 * QUERIES:
        world.ask(method, *arguments)
    before = world.requests
    world.now += read_cache.FRESH_S
    assert all(world.ask(method, *arguments) for method, arguments in QUERIES)
    assert world.requests == before + 1
    world.now += read_cache.FRESH_S
    assert world.ask(STALL.rows, 0, read=lambda *_: None) is None


def test_a_slow_answer_gives_no_more_time_than_a_quick_one(world):
    def slow(request, *_):
        world.now += read_cache.FRESH_S
        return world.read(request)

    assert world.ask(STALL.rows, 0, read=slow)
    assert world.ask(STALL.rows, 0, read=lambda *_: None) is None


def test_a_write_outdates_only_the_pages_that_reach_its_key(world):
    pages = [(0, None, False, 2, 0), (6, None, False, 2, 0)]
    for page in pages:
        world.ask(STALL.page, *page)
    world.run(STALL.put, [7], 2)
    world.ask(STALL.rows, 3, at_least=world.store.revision)
    assert [bool(world.ask(STALL.page, *page, read=lambda *_: None)) for page in pages] == [True, False]


@pytest.mark.parametrize(
    ("reverse", "offset", "keys"), [(False, 0, [2, 4, 5]), (True, 0, [7, 8, 9]), (False, 2, [5, 6, 7])]
)
def test_a_page_answers_for_its_rows_until_one_of_them_changes(world, reverse, offset, keys):
    def cached_rows():
        outcomes = {key: world.ask(STALL.rows, key, read=lambda *_: None) for key in range(KEYS)}
        return {key: outcome.value[0] for key, outcome in outcomes.items() if outcome}

    world.run(STALL.remove, 3)
    world.ask(STALL.page, 2, 10, reverse, 3, offset)
    assert cached_rows() == dict.fromkeys(keys, Fruit(1))
    world.run(STALL.put, keys[:1], 2)
    assert world.ask(STALL.rows, keys[0], at_least=world.store.revision).value == [Fruit(2)]
    assert cached_rows() == {keys[0]: Fruit(2)}
    assert not world.cache.generation._pages


def test_a_popular_row_of_a_page_is_read_without_decoding_the_page(world, monkeypatch):
    world.ask(STALL.page, 0, None, False, 6, 0)
    for key in 1, 1, 2, 11:
        world.ask(STALL.rows, key)
    monkeypatch.setattr(read_cache, "_decode_page", decode := Mock(wraps=read_cache._decode_page))
    assert (world.ask(STALL.rows, 1).value, decode.call_count) == ([Fruit(1)], 0)
    assert (world.ask(STALL.rows, 2).value, decode.call_count) == ([Fruit(1)], 1)
    assert world.requests == 2


def test_a_cache_that_changes_have_emptied_takes_every_answer_again(world, monkeypatch):
    world.ask(STALL.rows, 0)
    monkeypatch.setattr(read_cache, "CACHE_BYTES_MAX", 2 * world.cache.generation.size)
    world.ask(STALL.rows, 1, 2)
    world.run(STALL.put, [1, 2], 2)
    world.ask(STALL.rows, 3, at_least=world.store.revision)
    assert world.ask(STALL.rows, 3, read=lambda *_: None)


def test_a_full_cache_keeps_only_what_is_asked_for_again(world, monkeypatch):
    def is_cached(key):
        return bool(world.ask(STALL.rows, key, read=lambda *_: None))

    world.ask(STALL.rows, 0)
    monkeypatch.setattr(read_cache, "CACHE_BYTES_MAX", 2 * world.cache.generation.size)
    for key in range(1, KEYS):
        world.ask(STALL.rows, key)
    world.ask(STALL.rows, 5)
    assert [*filter(is_cached, [2, 5, 6])] == [2, 5]


def test_ranges_with_ever_new_bounds_do_not_pile_up(world, monkeypatch):
    """Each write to the table would have to be compared with all of them."""

    def is_cached(method, *arguments):
        return bool(world.ask(method, *arguments, read=lambda *_: None))

    monkeypatch.setattr(read_cache, "_SPANS_MAX", 3)
    for price in range(8):
        world.ask(STALL.cheapest, price)
    for now in range(100, 108):
        world.ask(STALL.count, None, now)
    assert [now for now in range(100, 108) if is_cached(STALL.count, None, now)] == [105, 106, 107]
    assert all(is_cached(STALL.cheapest, price) for price in range(8)), "the lookups of a table share one span"


def test_a_caller_may_change_its_result(world):
    world.ask(STALL.rows, 0).value[0].price = 99
    world.ask(STALL.page, 0, None, False, 1, 0).value[0][1].price = 99
    assert world.ask(STALL.rows, 0).value == [Fruit(1)]
    assert world.ask(STALL.page, 0, None, False, 1, 0).value == [(0, Fruit(1))]
    assert world.requests == 2


def test_a_client_hears_only_of_the_keys_that_it_needs_a_right_to(world):
    store, since = world.store, world.store.revision
    for key in "mine/1", "theirs/1":
        store.apply(encode(Put(key, b"")))
    request = CacheFetch(Fetch(["mine/2"], [], []), store.keyspace.history.id, since, ("mine/", "ours/"))
    assert decode_result(store.read(encode(request))).changed == [b"mine/1"]
    assert [*keys_in(request)] == ["mine/2", "mine/", "ours/"]


def test_other_rights_begin_a_new_generation(world):
    world.ask(STALL.rows, 0)
    world.client._key = SimpleNamespace(grant=SimpleNamespace(prefixes=("other/",)))
    world.ask(STALL.rows, 1)
    assert world.ask(STALL.rows, 0, read=lambda *_: None) is None


@pytest.mark.parametrize("refusal", [None, encode(Failed("bad_request", "unknown"))])
def test_a_fetch_that_the_server_refuses_keeps_nothing(world, refusal):
    assert world.ask(STALL.rows, 0, read=lambda *_: refusal) is None
    assert [world.ask(STALL.rows, 0).value for _ in range(2)] == [[Fruit(1)]] * 2
    assert world.requests == 1


def test_an_interrupt_in_the_middle_of_an_update_leaves_nothing_wrong(world, monkeypatch):
    def interrupted(generation, question):
        drop(generation, question)
        raise KeyboardInterrupt

    world.ask(STALL.rows, 0, 1)
    world.run(STALL.put, [0, 1], 2)
    drop, revision = CacheGeneration._drop, world.store.revision
    with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
        patch.setattr(CacheGeneration, "_drop", interrupted)
        world.ask(STALL.rows, 5, at_least=revision)
    assert world.ask(STALL.rows, 5, 0, 1, at_least=revision).value == [Fruit(1), Fruit(2), Fruit(2)]
    assert world.cache.generation.revision == revision
