"""The released Patroni keeps PostgreSQL available with Quorate as its store (docs/operations/etcd.md)."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from time import monotonic

import pytest
import yaml

from tests.etcd.servers import form, real_etcd
from tests.patroni.databases import TTL_S, Database, settled
from tests.patroni.shop import Shop
from tests.support.cluster import Cluster
from tests.support.command import run, typed
from tests.support.pages import blocks
from tests.support.terminal import Terminal
from tests.support.waiting import pass_time

pytestmark = pytest.mark.patroni

ROUNDS = int(os.environ.get("QUORATE_PATRONI_ROUNDS", "1"))


def token(cluster: Cluster, name: str, *options: str) -> str:
    """A new token that may write."""
    file = str(cluster.folder / "tokens.toml")
    return typed("tokens", "generate", file, "--name", name, "--role", "write", *options).out.strip()


def start_store(cluster: Cluster) -> dict[str, str]:
    """Start three servers as the docs say. Returns Patroni's section `etcd3`."""
    password = token(cluster, "patroni", "--prefix", "/service/")
    form(cluster, "--http-tokens", str(cluster.folder / "tokens.toml"))
    _, config = blocks("docs/operations/etcd.md", "Run Patroni")
    return yaml.safe_load(Terminal(cluster.folder, cluster).local(config.text).replace("TOKEN", password))["etcd3"]


@pytest.mark.parametrize("number", range(1, ROUNDS + 1))
def test_kills_leave_one_primary_and_every_row(cluster: Cluster, databases: list[Database], number: int) -> None:
    """The primary's machine dies, then Quorate's leader, then both at once. Each comes back before the next."""
    print(f"\nround {number} of {ROUNDS}: starting three Quorate servers and three PostgreSQL under Patroni")
    etcd3 = start_store(cluster)
    for database in databases:
        database.start(etcd3)

    with Shop(databases) as shop:
        first, began = settled(databases), monotonic()
        first.kill()
        shop.goes_on()
        first.start(etcd3)
        second = settled(databases)
        print(f"killed the primary {first}: {shop.check(began)}")

        leader, began = cluster.leader(), monotonic()
        leader.kill()
        pass_time(TTL_S + 5)  # a lease that could not be renewed has ended by then
        leader.start()
        cluster.agree()
        assert settled(databases) is second
        print(f"killed Quorate's leader {leader}: {shop.check(began)}")

        leader, began = cluster.leader(), monotonic()
        leader.kill()
        second.kill()
        shop.goes_on()
        leader.start()
        second.start(etcd3)
        third = settled(databases)
        print(f"killed both {second} and {leader}: {shop.check(began)}")

    assert [reign.database for reign in shop.reigns] == [first, second, third]


@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed; on Debian: apt-get install etcd-server")
def test_a_running_patroni_moves_from_etcd(cluster: Cluster, databases: list[Database], tmp_path: Path) -> None:
    """By the steps of the docs. No connection to the primary breaks, and a failover works afterwards."""
    print("\nstarting three PostgreSQL under Patroni on etcd")
    admin = token(cluster, "admin")
    etcd3 = start_store(cluster)
    with real_etcd(tmp_path / "etcd") as etcd:
        for database in databases:
            database.start({"hosts": [etcd]})

        with Shop(databases) as shop:
            first, began = settled(databases), monotonic()
            first.patronictl("pause", "--wait")
            for database in databases:
                database.stop_patroni()
            moved = run("move", etcd, etcd3["hosts"], "--target-user", f"admin:{admin}")
            assert moved.code == 0, moved
            for database in databases:
                database.start(etcd3)
            settled(databases)
            first.patronictl("resume", "--wait")
            pass_time(TTL_S + 5)  # the leases that were moved have ended by then
            assert settled(databases) is first
            print(f"moved to Quorate: {shop.check(began)}")

            began = monotonic()
            first.kill()
            shop.goes_on()
            first.start(etcd3)
            second = settled(databases)
            print(f"killed the primary {first}: {shop.check(began)}")

    assert [reign.database for reign in shop.reigns] == [first, second]
