"""Every invariant holds when the stores keep their keys in pages."""

from unittest import mock

import pytest

from storage.kv import snapshot
from storage.kv.map_snapshot import read_map
from tests.simulation.runner import run_seeds
from tests.support.tiny_pages import use_tiny_pages


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, *(pytest.param(first, marks=pytest.mark.long) for first in range(5, 30, 5))])
def test_storms_with_tiny_pages(monkeypatch, first):
    use_tiny_pages(monkeypatch, hot_bytes=300)
    with mock.patch.object(snapshot, "read_map", wraps=read_map) as loads:
        assert [(one.seed, one.message) for one in run_seeds(range(first, first + 5)) if not one.held] == []
    assert loads.called
