"""`consume` in a program that gevent has patched."""

import pytest

from quorate import SyncClient
from quorate.testing import Servers
from tests.support.consumer import Tally, consumer
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.recipes


def test_greenlets_handle_items_and_make_calls():
    """The program has forked once, too."""
    with (
        Servers() as servers,
        SyncClient(*servers.addresses, timeout_s=DEADLINE_S) as client,
        consumer(servers.addresses[0], "60", "gevent"),
    ):
        Tally.on(client).add(1, 2, 3, 4)
        wait_until("all are counted", lambda: Tally.on(client).counted() == 10)
