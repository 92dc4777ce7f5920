"""What releases from 0.6.0 on have left is opened whole: pages, their indexes, counters of keys and schedules."""

import pytest

from quorate import Duplicate, SyncClient
from quorate.testing import check_shape
from storage.kv.messages.layout import is_rule
from tests.releases.make import make_market
from tests.releases.market import Market, reporting
from tests.support.command import typed
from tests.support.fixtures import made
from tests.support.releases import SINCE_LEVEL_6, unpack
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module", params=[*SINCE_LEVEL_6, pytest.param("unreleased", marks=pytest.mark.long)])
def left(request, tmp_path_factory):
    """A folder, and what is in it. No test changes the files of another."""
    folder = tmp_path_factory.mktemp("left")
    is_released = request.param in SINCE_LEVEL_6
    return folder, unpack(folder, request.param)["market"] if is_released else make_market(folder / "market")


def assert_goes_on(server, expected):
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        market = Market.on(client)
        assert market.content() == expected["content"]
        with reporting(market):
            wait_until("a report is due", lambda: market.content() != expected["content"])
        # An index or a schedule that this code named in another way would be a further key.
        # Only `ignore_case` needs another index than at level 6. A mark, a rule and a last run are new kinds.
        state = {key: value for key, (value, _) in server.state().items() if not key.endswith((".unique", ".last"))}
        further = [
            value for key, value in state.items() if "/~" in key and not (key in expected["keys"] or is_rule(key))
        ]
        assert [b"caseless" in value for value in further] in ([], [True])
        with pytest.raises(Duplicate):
            market.offer("ÄPFEL 1", 1)
        assert market.offer("new", 1) > expected["withdrawn"]


@pytest.mark.parametrize("disk", ["market", "market-restored"])
def test_a_killed_server_goes_on(left, disk):
    folder, expected = left
    for cluster in made(folder / disk):
        assert_goes_on(cluster.form(1).leader(), expected)


@pytest.mark.parametrize("line", ["restore market.backup", "restore market.target", "import market.jsonl --jobs"])
def test_a_new_cluster_takes_the_data(left, line, cluster):
    (folder, expected), (command, file, *options) = left, line.split()
    server = cluster.form(1).leader()
    done = typed(command, str(folder / file), *options, "--address", server.address)
    assert done.code == 0, done
    assert_goes_on(server, expected)


def test_the_samples_of_the_shape_file_mean_the_same(left, monkeypatch):
    monkeypatch.setenv("CI", "true")
    check_shape(Market, left[0] / "market.shape.json")
