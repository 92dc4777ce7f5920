"""The recipes for Flask and Celery under load, while leaders are killed: every write counts, and counts once."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.recipes.recipe import FRAMEWORKS, Recipe
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.recipes, pytest.mark.long, pytest.mark.timeout(900)]

KEYS = 5_000
"""Of each recipe."""
CALLERS = 48
DEADLINE_S = 300.0


def test_ten_thousand_keys_are_written_once_while_leaders_are_killed(cluster: Cluster, tmp_path: Path) -> None:
    """By four gunicorn workers with eight threads each, and by Celery's pool, with clients made before the fork."""
    one, two = cluster.form(3).servers[:2]
    port = free_ports(1)
    ports = {'7956")': f'{two.port}", timeout_s=60)', "7946": str(one.port)}
    flask = Recipe("Flask with a cluster elsewhere", tmp_path / "flask", {**ports, "8000": str(port)}, FRAMEWORKS)
    celery = Recipe("Celery", tmp_path / "celery", ports, FRAMEWORKS)
    (serve, _), visit = flask.lines
    (prepare, _), (work, _), _ = celery.lines
    celery.said(prepare)

    counts: Counter[bytes] = Counter()
    numbers, taking = iter(range(KEYS)), threading.Lock()

    def call() -> None:
        with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
            while True:
                with taking:
                    number = next(numbers, None)
                if number is None:
                    return
                connection.request("POST", f"/visits/page-{number}")
                counts[connection.getresponse().read()] += 1

    with flask.running(serve), celery.running(work), ThreadPoolExecutor(CALLERS) as pool:
        flask.wait_said(*visit)
        assert celery.said(f"python -c 'import orders; [orders.ship.delay(str(n)) for n in range({KEYS})]; print(1)'")
        callers = [pool.submit(call) for _ in range(CALLERS)]
        for part in (KEYS // 3, 2 * KEYS // 3):
            wait_until("a part is done", partial(lambda count: counts.total() >= count, part), DEADLINE_S)
            leader = cluster.leader()
            leader.kill()
            cluster.leader()
            leader.start()
            cluster.agree()
        for caller in callers:
            caller.result()
        wait_until("Celery is done", lambda: celery.log.count("succeeded in") == KEYS, DEADLINE_S)

    assert counts == {b'{"visits":1}\n': KEYS}
    assert celery.log.count("shipping ") == KEYS
    state = cluster.same_state()
    assert {key for key in state if key.startswith("visits/page-")} == {f"visits/page-{n}" for n in range(KEYS)}
    shipped = "replicated/orders/default/shipped/"
    assert {key for key in state if key.startswith(shipped)} == {f"{shipped}{n}" for n in range(KEYS)}
    assert max(revision for _, revision in state.values()) == len(state), "each key has taken one revision"
