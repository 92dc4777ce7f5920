"""Cold pairs lie in compressed pages, and nothing but the memory shows it."""

import random
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import pytest

from storage.kv.state.pages import NOTED_PART, CompressedPage, weight_of
from storage.kv.state.sorted_map import HotBudget, LargeChange, SortedMap
from tests.support.tiny_pages import use_tiny_pages


def rows(count):
    return ((b"orders/%08d" % number, b'{"status":"paid","cents":%d}' % number * 8) for number in range(count))


def hot_bytes(*maps):
    return sum(weight_of(block.hot) for one in maps for _, block in one.frozen_segments())


@pytest.fixture
def budget(monkeypatch):
    monkeypatch.setattr(SortedMap, "budget", HotBudget(200_000))
    return SortedMap.budget


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(8))
def test_a_map_with_tiny_pages_and_its_copies_behave_as_dicts(monkeypatch, seed):
    rng = random.Random(seed)
    use_tiny_pages(monkeypatch, hot_bytes=(0, 600, 3000, 12_000)[seed % 4])
    twins = [(SortedMap(), dict[bytes, bytes]())]

    def any_key():
        return b"%03d" % rng.randrange(150) + rng.choice([b"", b"", NOTED_PART])

    for step in range(2000):
        paged, model = rng.choice(twins[:1] * 4 + twins)
        key, value = any_key(), rng.choice([b"", b"a", b"b" * 90, b"c" * 700, b"%d" % step])
        if step % 7 == 0:
            removed = {one: model.pop(one) for one in rng.sample([*model], min(len(model), rng.randrange(12)))}
            added = dict.fromkeys({any_key() for _ in range(rng.randrange(12))} - model.keys(), value)
            paged.exchange(removed, added)
            model |= sorted(added.items())
        elif rng.random() < (0.2, 0.8)[step // 500 % 2]:
            key = rng.choice([key, *model])
            assert paged.delete(key) == model.pop(key, None)
        elif step % 50:
            assert paged.put(key, value) == model.get(key)
            model[key] = value
        else:
            keys = [max(model, default=b"") + b"%02d" % number for number in range(12)]
            paged.update(keys, [value] * 12)
            model |= dict.fromkeys(keys, value)
        start, end = any_key(), any_key()
        within = sorted(pair for pair in model.items() if start <= pair[0] < end)
        assert [*paged.pairs(start, end)] == [*paged.pairs(start, end, reverse=True)][::-1] == within
        assert (paged.count(start, end), paged.get(start), len(paged)) == (len(within), model.get(start), len(model))
        if step % 23 == 0:
            other, its_model = rng.choice(twins)
            assert paged.changed_since(other) == {key for key, _ in model.items() ^ its_model.items()}
            noted = sorted(key for key in model if NOTED_PART in key)
            assert paged.keys_with(NOTED_PART) == noted
            assert paged.keys_with(NOTED_PART, start, 2) == [one for one in noted if one >= start][:2]
            assert [*paged.freeze()] == sorted(model.items())
            assert paged.size() == sum(map(len, [*model, *model.values()]))
            paid = (
                block for first, block in zip(paged._firsts, paged._segments, strict=True) if first in paged._written
            )
            assert paged._hot_bytes == sum(block.weight() for block in paid)
            twins = [*rng.sample(twins, min(2, len(twins))), (paged.copy(), dict(model))]


def test_a_small_map_has_no_pages(budget):
    assert hot_bytes(SortedMap.of_sorted(rows(200))) == weight_of(dict(rows(200)))


def test_many_maps_keep_to_one_budget_and_return_it(budget):
    maps = [SortedMap() for _ in range(100)]
    for number in range(100):
        for pair in rows(30):
            maps[number].put(*pair)
    assert 0 < hot_bytes(*maps) == 200_000 - budget.left <= 200_000

    maps = [one.copy() for one in maps]
    assert budget.left == 200_000
    for one in maps:
        one.put(b"orders/00000001", b"has grown" * 1000)
    assert hot_bytes(*maps) == 200_000 - budget.left <= 200_000


def test_cold_rows_take_a_fraction_of_their_size(budget):
    tracemalloc.start()
    try:
        filled = SortedMap.of_sorted(rows(10_000))
        assert tracemalloc.get_traced_memory()[0] < filled.size() / 4
    finally:
        tracemalloc.stop()


def test_deletes_free_pages(budget):
    filled = SortedMap.of_sorted(rows(4000))
    for key, _ in random.Random(1).sample([*rows(4000)], 3600):
        filled.delete(key)
    pages = [page for _, block in filled.frozen_segments() for page in block.pages]
    assert sum(page.count for page in pages) <= 450
    assert len(pages) < 80


def test_questions_about_a_whole_map_unpack_only_a_few_pages(budget, monkeypatch):
    filled, checked = SortedMap.of_sorted(rows(20_000)), list[CompressedPage]()
    monkeypatch.setattr(CompressedPage, "check", lambda page: checked.append(page))  # noqa: PLW0108 - a method needs a function
    before = filled.copy()
    filled.put(b"orders/00000777", b"")

    assert filled.count(b"orders/00000100", b"orders/00019000") == 18_900
    assert filled.changed_since(before) == {b"orders/00000777"}
    assert filled.keys_with(NOTED_PART) == []
    assert filled.size() < before.size()
    assert 0 < len(checked) < 10


def test_threads_pack_and_read_their_maps_at_once(budget):
    with ThreadPoolExecutor(4) as threads:
        read = threads.map(lambda count: [*SortedMap.of_sorted(rows(count)).freeze()], [5000] * 4)
        assert [*read] == [[*rows(5000)]] * 4


def test_an_exchange_unpacks_no_page(budget, monkeypatch):
    filled, pairs = SortedMap.of_sorted(rows(20_000)), dict(random.Random(1).sample([*rows(20_000)], 100))
    budget.left += 1 << 20
    with monkeypatch.context() as patch:
        patch.delattr(CompressedPage, "unpack")
        patch.delattr(CompressedPage, "read")
        filled.exchange(pairs, {})

    assert dict(filled.freeze()) == {key: value for key, value in rows(20_000) if key not in pairs}


def test_a_large_change_overdraws_the_budget_only_so_far_and_is_packed_afterwards(budget):
    filled, large = SortedMap.of_sorted(rows(20_000)), LargeChange()
    budget.overdraft = 100_000
    lowest = 0

    with large.of(filled):
        for pair in random.Random(1).sample([*rows(20_000)], 3_000):
            filled.put(*pair)
            lowest = min(lowest, budget.left)
    while large.has_work:
        large.pack_some()

    assert -100_000 < lowest < -90_000
    assert hot_bytes(filled) <= budget.left
    assert [*filled.freeze()] == [*rows(20_000)]


def test_an_exchange_frees_large_values_at_once(budget):
    pairs = {b"%03d" % number: bytes(20_000) for number in range(200)}
    filled = SortedMap.of_sorted(iter(pairs.items()))

    filled.exchange({b"007": pairs[b"007"]}, {})

    assert sum(page.count for _, block in filled.frozen_segments() for page in block.pages) == 199
