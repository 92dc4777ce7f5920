"""The estimate of each table's size, compared with what the budget and the quota count."""

from random import Random

import pytest
from msgspec import Struct

from quorate import Queue, Replicated, Table, Topic, command
from quorate.memory import MemoryClient
from quorate.memory import memory_of as store_of
from storage.kv.state.pages import CompressedPage
from storage.kv.state.sorted_map import HotBudget, SortedMap
from storage.usage import instance_sizes, sizes
from storage.usage.growth import memory_of
from storage.usage.instance_sizes import InstanceSurvey
from storage.usage.sizes import SizeEstimate


class Row(Struct):
    a: str
    b: str
    c: str


class Mixed(Replicated, name="mixed"):
    packed: Table[int, str]
    unpacked: Table[int, str]
    noise: Table[int, bytes]
    indexed: Table[int, Row] = Table(index=["a", "b", "c", ("a", "b")])
    expiring: Table[str, int] = Table(expiring=True)

    @command
    def fill(self, seed: int, rows: int) -> None:
        random = Random(seed)
        for n in range(rows):
            self.packed[n] = random.randbytes(170).hex() * 2
            self.noise[n] = random.randbytes(300)
            self.indexed[n] = Row(*(random.randbytes(8).hex() for _ in "abc"))
            self.expiring.set(random.randbytes(70).hex(), n, ttl_s=3600)

    @command
    def fill_unpacked(self, seed: int, rows: int) -> None:
        random = Random(-seed)
        for n in range(rows):
            self.unpacked[n] = random.randbytes(220).hex()

    @command
    def use_indexes(self) -> None:
        for fields in ("a", "b", "c", "ab"):
            self.indexed.by(*fields).count()


class Post(Replicated, name="post"):
    motto: str = ""
    jobs: Queue[int]
    news: Topic[int] = Topic(keep_s=600)

    @command
    def fill(self) -> None:
        self.motto = "soon"
        self.jobs.append(1)
        self.jobs.append(2, delay_s=3600)
        self.news.publish(3)


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(SortedMap, "budget", HotBudget(1 << 30))
    with MemoryClient() as client:
        yield client


def keys_of(client):
    return store_of(client).store.keyspace


def estimate(client, for_quota=False):
    survey = SizeEstimate(for_quota=for_quota)
    for _ in survey.steps(keys_of(client)):
        pass
    return {(table.field or table.prefix).decode(): table for table in survey.largest()}


@pytest.mark.slow
@pytest.mark.parametrize("instances", [1, 50])
@pytest.mark.parametrize("name", ["packed", "unpacked", "noise", "indexed", "expiring"])
def test_an_estimate_is_near_what_deleting_the_table_frees(client, monkeypatch, name, instances):
    monkeypatch.setattr(sizes, "SAMPLED_PAIRS", 1_500)
    monkeypatch.setattr("storage.kv.state.index_maps.OPEN_MAX", 40)
    keys, rows = keys_of(client), 600
    stores = [Mixed.on(client, f"i{n}") for n in range(instances)]
    for seed, store in enumerate(stores):
        store.use_indexes()
        store.fill(seed, rows // instances)
    keys.indexes.catch_up()
    keys.stored_values.pack()
    for seed, store in enumerate(stores, 1):
        store.fill_unpacked(seed, rows // instances)
    memory, charged = memory_of(keys), keys.charged_bytes
    tables, under_quota = estimate(client), estimate(client, for_quota=True)

    for key in [key.decode() for key, _ in keys.stored_values.pairs(b"", b"\xff") if f"/{name}/".encode() in key]:
        client.kv.delete(key)
    if instances > 1 and name == "noise":
        # A third of the deleted rows still lie in shared pages, and the budget has freed them at the mean compression.
        keys.stored_values.pack()

    assert sum(table.size for table in tables.values()) == pytest.approx(memory, rel=0.1)
    assert tables[name].size > memory / 10
    assert tables[name].size == pytest.approx(memory - memory_of(keys), rel=0.25)
    assert under_quota[name].size == pytest.approx(charged - keys.charged_bytes, rel=0.25)
    assert tables[name].rows == pytest.approx(rows, rel=0.15)
    assert (tables[name].index_size > tables[name].size / 2) == (name == "indexed")


@pytest.mark.slow
def test_deleting_a_large_row_from_each_small_instance_frees_its_estimate(client):
    keys, random = keys_of(client), Random(0)
    for instance in range(200):
        client.kv.put(f"replicated/c/{instance}/photos/1", random.randbytes(6_000))
        for row in range(20):
            client.kv.put(f"replicated/c/{instance}/notes/{row}", b"the same words " * 15)
    keys.stored_values.pack()
    memory, photos = memory_of(keys), estimate(client)["photos"]
    for instance in range(200):
        client.kv.delete(f"replicated/c/{instance}/photos/1")
    assert photos.size == pytest.approx(memory - memory_of(keys), rel=0.25)


@pytest.mark.parametrize("is_packed", [False, True])
def test_kinds_and_rows_are_summed_over_instances_and_no_whole_key_is_named(client, is_packed):
    for instance in "ab":
        Post.on(client, instance).fill()
    for key in ("claimed/t/1", "failed/1", "errors/1"):
        client.kv.put(f"replicated/post/a/~queue/jobs/{key}", b"1")
    for key in ("/registry/pods/a", "/registry/nodes/b", "cache/a", "token", "/token", "replicated/post/a"):
        client.kv.put(key, b"1")
    if is_packed:
        keys_of(client).stored_values.pack()
    assert {name: (table.kind, table.rows) for name, table in estimate(client).items()} == {
        "replicated/post/": ("fields", 2),
        "jobs": ("queue", 6),
        "news": ("topic", 2),
        "/registry/": ("keys", 2),
        "cache/": ("keys", 1),
    }


def test_a_leased_key_counts_twice(client):
    with client.lease(60) as lease:
        before = memory_of(keys_of(client))
        client.kv.put("online/ann", b"1", lease=lease.id)
        assert estimate(client)["online/"].size == memory_of(keys_of(client)) - before


def test_one_large_row_is_found_among_more_segments_than_are_kept(client, monkeypatch):
    monkeypatch.setattr(sizes, "TABLES_MAX", 20)
    monkeypatch.setattr(sizes, "SAMPLED_PAIRS", 100)
    for n in range(2_000):
        client.kv.put(f"{n}/a", bytes(20_000 if n == 1_234 else 1))
    tables = estimate(client)
    assert len(tables) <= 20
    assert next(iter(tables)) == "1234/"
    assert tables["1234/"].rows == 1


def test_large_rows_do_not_make_a_survey_unpack_more_pages(client, monkeypatch):
    monkeypatch.setattr(sizes, "SAMPLED_PAIRS", 1_200)
    for n in range(500):
        client.kv.put(f"replicated/c/{n}/photos/1", bytes(12_000))
    keys_of(client).stored_values.pack()
    unpacked, unpack = [], CompressedPage.unpack
    monkeypatch.setattr(CompressedPage, "unpack", lambda page: unpacked.append(page) or unpack(page))
    assert estimate(client)["photos"].rows == pytest.approx(500, rel=0.1)
    assert len(unpacked) < 60


def by_instance(client, span=(b"", b"\xff"), within=(b"",), for_quota=False):
    survey = InstanceSurvey(span, within, for_quota=for_quota)
    for _ in survey.steps(keys_of(client)):
        pass
    return {instance.prefix.split(b"/")[2].decode(): instance for instance in survey.largest()}


@pytest.mark.slow
@pytest.mark.parametrize("is_packed", [False, True])
def test_instances_are_measured_with_their_indexes(client, monkeypatch, is_packed):
    monkeypatch.setattr("storage.kv.state.index_maps.OPEN_MAX", 4)
    keys, rows = keys_of(client), {"a": 40, "b": 400, "c": 3, "d": 120}
    charged = {}
    for name, count in rows.items():
        before = keys.charged_bytes
        Mixed.on(client, name).use_indexes()
        Mixed.on(client, name).fill(0, count)
        keys.indexes.catch_up()
        charged[name] = keys.charged_bytes - before
    if is_packed:
        keys.stored_values.pack()
    client.kv.put("replicated/mixed/a/packed/00000000000000000001", '"rewritten"')
    in_memory, under_quota = by_instance(client), by_instance(client, for_quota=True)
    assert [*in_memory] == [*under_quota] == ["b", "d", "a", "c"]
    for name in rows:
        prefix = f"replicated/mixed/{name}".encode()
        assert in_memory[name].keys == keys.count((prefix + b"/", prefix + b"0"))
        assert 0 < in_memory[name].index_size < in_memory[name].size
    for name in "bd":
        assert under_quota[name].size == pytest.approx(charged[name], rel=0.2)


def test_the_largest_instances_are_found_among_more_than_are_kept_and_within_the_rights(client, monkeypatch):
    monkeypatch.setattr(instance_sizes, "INSTANCES_MAX", 20)
    for number in range(1_500):
        client.kv.put(f"replicated/c/{number}/note", bytes({7: 30_000, 1_234: 20_000}.get(number, 1)))
    client.kv.put("replicated/c/erased/.keys/rows", bytes(90_000))
    keys_of(client).stored_values.pack()
    assert [*by_instance(client)][:2] == ["7", "1234"]
    assert len(by_instance(client)) <= 20
    assert {*by_instance(client, within=(b"replicated/c/3/", b"replicated/c/7/no", b"replicated/c/999"))} == {
        "3",
        "999",
    }
    assert {*by_instance(client, span=(b"replicated/c/70/", b"replicated/c/7010"))} == {"70", "700", "701"}
    assert by_instance(client, within=()) == {}


def test_the_store_may_shrink_between_steps(client):
    doomed = [f"a/{n}" for n in range(3_000)]
    for key in (*doomed, *(f"b/{n}" for n in range(2_000))):
        client.kv.put(key, b"1")
    survey = SizeEstimate(for_quota=False)
    for step, _ in enumerate(survey.steps(keys_of(client))):
        for key in doomed[step * 150 : (step + 1) * 150]:
            client.kv.delete(key)
    assert (survey.largest()[0].prefix, survey.largest()[0].rows) == (b"b/", 2_000)
