"""Real servers answer random writes, lookups, counts and pages as SQLite does, also to a key that only reads."""

from __future__ import annotations

from contextlib import closing
from contextvars import Context
from pathlib import Path
from threading import Thread

import pytest

from quorate import SyncClient
from tests.cluster.harness import generate
from tests.support.cluster import Cluster
from tests.support.sql_twin import Shop, Twin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_answers_are_right_across_a_killed_leader(cluster: Cluster, tmp_path: Path) -> None:
    cluster.key = generate(tmp_path / "cluster.key")
    rights = "--client-of", str(cluster.key), "--prefix", "replicated/shop/default/", "--role"
    reads, writes = (generate(tmp_path / f"{role}.key", *rights, role) for role in ("read", "write"))
    addresses = [one.address for one in cluster.form().running]
    with (
        closing(Twin(0)) as twin,
        SyncClient(*addresses, key=reads, timeout_s=60) as reader,
        SyncClient(*addresses, key=writes, timeout_s=60) as writer,
    ):
        read = Shop.on(reader).read
        watched = [twin.draw_read() for _ in range(8)]
        watches = [iter(read.watch(one)) for one in watched]
        shown = [*map(next, watches)]
        killer = Thread(target=lambda: cluster.leader().kill())
        for turn in range(30):
            if turn == 12:
                killer.start()
            elif turn == 20:
                killer.join()
                assert len([*cluster.running]) == 2
            Context().run(twin.compare, Shop.on(writer))
            for at, one in enumerate(watched):
                if (expected := twin.read(one)) != shown[at]:
                    shown[at] = next(watches[at])
                assert shown[at] == read(one) == expected, one
            one = twin.draw_read()
            wait_until(f"the copy answers {one}", lambda: read.stale(one).answer == twin.read(one))  # noqa: B023
