"""A sorter gives what a dict would, in order and in steps of a bounded size."""

from random import Random

import pytest

from storage.kv.state import sorter


@pytest.mark.parametrize("run_bytes", [500, 20_000, 1 << 20])
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_pairs_come_in_order_with_the_changes_made_meanwhile(run_bytes, is_shuffled, monkeypatch):
    monkeypatch.setattr(sorter, "RUN_BYTES", run_bytes)
    rng, sorting, taken = Random(1), sorter.Sorter(b"usual"), []
    pairs = [(b"%05d" % number, b"usual" if number % 7 else b"%d" % number) for number in range(0, 9_000, 3)]
    if is_shuffled:
        rng.shuffle(pairs)
    for first in range(0, len(pairs), 70):
        some = dict(pairs[first : first + 70])
        sorting.add([*some], {key: value for key, value in some.items() if value != b"usual"})
    expected = dict(pairs)

    while not sorting.is_done:
        for key in (b"%05d" % rng.randrange(12_000) for _ in range(30)):
            if key >= sorting.next_key:
                expected[key] = rng.choice((b"changed", None))
                sorting.change(key, expected[key])
        keys, values = sorting.take(count := rng.choice((1, 20, 300)))
        taken += zip(keys, values, strict=True)
        assert len(keys) <= 2 * count

    assert taken == sorted(pair for pair in expected.items() if pair[1])
