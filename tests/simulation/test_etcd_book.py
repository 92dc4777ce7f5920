"""The simulator sees a store that gets etcd's data model wrong."""

from unittest import mock

import pytest

from storage.kv.state.stored_values import next_stored
from tests.simulation.etcd_book import has_etcd
from tests.simulation.runner import run_seeds


@pytest.mark.slow
def test_a_store_that_forgets_versions_is_found_out():
    """All servers make the same mistake, so only the model can tell."""

    def forgetful(_before, *rest, **options):
        return next_stored(None, *rest, **options)

    with (
        mock.patch("storage.kv.state.keyspace.next_stored", forgetful),
        mock.patch("storage.kv.state.stored_values.next_stored", forgetful),
    ):
        found = next(outcome for outcome in run_seeds([*filter(has_etcd, range(60))]) if not outcome.held)

    assert "a command of etcd answered" in found.message
