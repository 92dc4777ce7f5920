"""Stores whose few keys lie in many pages."""

import runpy
import sys

import pytest

from storage.kv.state import index_maps, keyspace, pages, sorted_map
from storage.kv.state.sorted_map import HotBudget, SortedMap

TINY_PAGES = (sys.executable, "-mtests.support.tiny_pages")
"""For `Cluster.program`: servers with such stores."""


def use_tiny_pages(patch: pytest.MonkeyPatch, hot_bytes: int = 600) -> None:
    """Give each new map pages of about three pairs, and a budget of its own, so that a seed repeats its run.

    Only one index stays open, and a change of a few keys counts as large.
    """
    patch.setattr(sorted_map, "SEGMENT_PAIRS_MAX", 8)
    patch.setattr(pages, "PAGE_BYTES", 600)
    patch.setattr(pages, "LARGE_BYTES", 600)
    patch.setattr(SortedMap, "budget", property(lambda _: HotBudget(2 * hot_bytes, hot_bytes)))
    patch.setattr(index_maps, "OPEN_MAX", 1)
    patch.setattr(keyspace, "LARGE_CHANGE_KEYS", 4)


def damage(records: SortedMap) -> None:
    """Flip a bit in each page of a map."""
    pages._cached.cache_clear()
    for _, block in records.frozen_segments():
        for page in block.pages:
            page.data = page.data[:-1] + bytes([page.data[-1] ^ 1])


if __name__ == "__main__":
    use_tiny_pages(pytest.MonkeyPatch())
    runpy.run_module("cli", run_name="__main__")
