"""Every invariant holds when the stores keep their keys in pages."""

from unittest import mock

import pytest

from storage.kv import snapshot
from storage.kv.state.map_snapshot import read_map
from tests.simulation.runner import run_seeds
from tests.support.tiny_pages import use_tiny_pages


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 30), marks=pytest.mark.long)], ids=["few", "many"])
def test_storms_with_tiny_pages(monkeypatch, seeds):
    """A storm's store has only a few short keys, and not every storm loads a snapshot."""
    use_tiny_pages(monkeypatch, hot_bytes=40)
    with mock.patch.object(snapshot, "read_map", wraps=read_map) as loads:
        assert [(one.seed, one.message) for one in run_seeds(seeds) if not one.held] == []
    assert loads.called
