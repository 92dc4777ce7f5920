"""Tombstones are bounded in number and never hide a removal."""

import random

from storage.kv.state import tombstones
from storage.kv.state.tombstones import Tombstones


def test_only_later_removals_within_the_span_count():
    """A key keeps its latest removal, and a span excludes its end."""
    stones = Tombstones(0).plus([(b"b", 5), (b"b", 3)])
    assert stones.any_after((b"b", b"c"), 4)
    assert not stones.any_after((b"b", b"c"), 5)
    assert not stones.any_after((b"a", b"b"), 0)


def test_joined_rows_and_long_keys_hide_no_removal(monkeypatch):
    """A hidden removal would be a gap in a watch."""
    monkeypatch.setattr(tombstones, "TOMBSTONES_MAX", 8)
    rng, stones, removals = random.Random(1), Tombstones(0), []
    for revision in range(1, 100):
        removals.append((rng.randbytes(rng.choice((1, 3, 200))), revision))
        stones = stones.plus(removals[-1:])
        assert len(stones.rows) <= 8
        assert all(stones.any_after((key, key + b"\0"), at - 1) for key, at in removals)
