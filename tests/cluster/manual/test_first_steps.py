"""The advice that a beginner gets for a mistake works when it is followed."""

import shlex

import pytest

from tests.ports import HOST, free_ports
from tests.support.command import PROGRAM, environment, run, typed
from tests.support.process import Process

pytestmark = pytest.mark.cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    "mistake",
    [
        "--bind {address} --peer {address} --data-dir {data}-new",
        pytest.param("--bind={address} --data-dir {data}-new", marks=pytest.mark.slow),
        pytest.param("--bind {address} --data-dir {data}", marks=pytest.mark.slow),
        pytest.param("--bind {address} --peer {address} --data-dir {data}", marks=pytest.mark.slow),
        pytest.param("--bind {free} --peer {address} --data-dir {data}", marks=pytest.mark.slow),
    ],
)
def test_a_second_server_is_told_a_command_that_joins_the_first(cluster, tmp_path, mistake):
    (first,) = cluster.form(1).running
    line = mistake.format(address=first.address, data=first.data_dir, free=f"{HOST}:{free_ports(2)}")

    refused = run("start", "--name", "second", *line.split())

    assert refused.code
    advised = shlex.split(refused.err.partition("run: python cli.py ")[2])
    with Process(tmp_path, "second", *PROGRAM, *advised, env=environment()):
        first.wait_status("the second server has joined", lambda status: status["members"].get("alive") == 2)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("start --bind 7976", "127.0.0.1:7976"),
        ("start --bind :7976", "127.0.0.1:7976"),
        ("status --address 7976", "127.0.0.1:7976"),
        ("--address 127.0.0.1:7976 status", "Put options after the command"),
    ],
)
def test_a_wrong_command_line_gets_advice_that_fits(line, advice):
    refused = typed(*line.split())

    assert refused.code == 2
    assert advice in refused.err


def test_a_new_key_is_not_called_a_cluster_key_because_it_may_be_for_backups(tmp_path):
    assert "--key or --backup-key" in typed("keys", "generate", str(tmp_path / "backup.key")).err
