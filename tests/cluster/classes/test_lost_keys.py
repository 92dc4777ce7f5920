"""`Table.add` gives no key twice, whichever way a cluster has lost writes."""

import shutil

import pytest

from actors.edge.backups.lease import NAME
from quorate import Replicated, SyncClient, Table, command
from tests.support.command import run, typed
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class Shop(Replicated, name="shop"):
    orders: Table[int, str]

    @command
    def order(self) -> int:
        return self.orders.add("tea")


def order(server, instance="default"):
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        return Shop.on(client, instance).order()


def alone(cluster, *options):
    """The first server of another cluster."""
    number = len(cluster.servers)
    cluster.servers.append(server := Server(cluster.folder, f"s{number}", cluster.port(number), *options))
    server.start()
    server.wait_ready()
    return server


def test_founders_skip_keys_unless_nothing_was_lost_and_no_later_restore_takes_that_back(cluster, tmp_path):
    (target := tmp_path / "target").mkdir()

    def successor_of(server):
        wait_until("all is shipped", lambda: (saved := server.ask("backup.ship")) and not saved["why_not"])
        server.kill()
        (target / NAME).unlink()  # so that founders need not wait until it is stale
        return alone(cluster, "--backup-to", str(target))

    first = alone(cluster, "--backup-to", str(target))
    assert order(first) == 1
    assert first.stop() == 0
    second = alone(cluster, "--backup-to", str(target))
    assert order(second) == 33
    # The third adds no order that the target hears of, but it may have acknowledged some.
    fourth = successor_of(successor_of(second))
    assert 2_000_000 < order(fourth) < 2_200_000


@pytest.mark.parametrize("in_batches", [False, True])
def test_a_restore_skips_keys_only_in_another_cluster(cluster, tmp_path, monkeypatch, in_batches):
    first, other, file = alone(cluster), alone(cluster), str(tmp_path / "b")
    assert order(first) == 1
    assert first.cli("backup", file).code == 0
    assert order(first) == 2
    if in_batches:
        monkeypatch.setattr("commands.restore.command.restore_keys", lambda *_, **__: None)
    for server in first, other:
        assert typed("restore", file, "--replace", "--address", server.address).code == 0
    assert (order(first), order(other)) == (33, 1_000_036)


def test_a_restore_of_a_final_backup_skips_the_keys_that_its_cluster_gave_out_after_a_restart(cluster, tmp_path):
    (target := tmp_path / "target").mkdir()
    first, other = alone(cluster, "--backup-to", str(target)), alone(cluster)
    assert order(first) == 1
    assert first.stop() == 0
    (final,) = target.glob("*-final.backup")
    first.start()
    given = [order(first) for _ in range(40)]

    assert typed("restore", str(final), "--address", other.address).code == 0
    assert order(other) > max(given)


def test_a_recovered_survivor_skips_the_keys_of_every_instance(cluster, tmp_path):
    """This process still has blocks of keys in the survivor's copy."""
    server = alone(cluster)
    for key in "replicated/shop/b", "replicated/shop/b0", "replicated/zoo":  # They belong to no instance.
        server.put(key, "")
    assert [order(server, name) for name in "abc"] == [1, 1, 1]
    assert server.stop() == 0
    shutil.copytree(server.data_dir, tmp_path / "behind")
    server.start()
    assert [order(server, name) for name in "abc"] == [2, 2, 2]
    server.kill()
    shutil.rmtree(server.data_dir)
    (tmp_path / "behind").rename(server.data_dir)

    assert run("recover", "--data-dir", str(server.data_dir), "--yes").code == 0
    server.start()
    assert [order(server, name) for name in "abcd"] == [1_000_036, 1_000_036, 1_000_036, 1]
