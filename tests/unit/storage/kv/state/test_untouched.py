"""Whether a watch from before the history has missed a change, in a store of many blocks."""

from random import Random

import pytest

from storage.kv.state.history import History
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.tombstones import Tombstones


@pytest.mark.parametrize("packing", ["never", "before", "after"])
@pytest.mark.parametrize("changed", [b"1500", b"1500 new"])
def test_one_change_is_found_exactly_in_the_ranges_that_have_it(packing, changed):
    keys, rng = Keyspace(has_versions=True), Random(0)
    keys.put_all([1] * 3_000, [b"%04d" % number for number in range(3_000)], [b"old"] * 3_000)
    if packing == "before":
        keys.stored_values.pack()
    keys.put(2, changed, b"new")
    if packing == "after":
        keys.stored_values.pack()
    keys.history = History(2)
    keys.history.tombstones = Tombstones(0)
    for bounds in (0, 1_500), (1_501, 3_000), (0, 3_000), *(sorted(rng.sample(range(3_000), 2)) for _ in range(10)):
        start, end = span = tuple(b"%04d" % bound for bound in bounds)
        assert keys.is_untouched(span, 1) is not (start <= changed < end)
