"""The recipes for FastAPI, Flask and Celery, each with the software that it is for.

`python -m pytest tests/recipes -m long` writes 10,000 keys through them while leaders are killed, in four minutes.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.recipes.recipe import FRAMEWORKS, Recipe
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.recipes, pytest.mark.timeout(600)]


@pytest.fixture
def server(cluster: Cluster) -> Server:
    """The server that a recipe asks."""
    one = cluster.add()
    one.start()
    cluster.agree()
    return one


def test_a_price_survives_the_program_that_took_it(tmp_path: Path) -> None:
    """Three uvicorns with a node in each, and a key: what one is told the others know when it is killed."""
    key = tmp_path / "cluster.key"
    assert run("keys", "generate", str(key)).code == 0
    first = free_ports(9)
    binds = [f"127.0.0.1:{first + 3 * number}" for number in range(3)]
    recipes = []
    for number, bind in enumerate(binds):
        peers = [other for other in binds if other != bind]
        changes = {
            "127.0.0.1:7946": bind,
            "peers=[]": f"peers={peers}, bootstrap_expect=3, key_file='{key}'",
            "8000": str(first + 3 * number + 2),
        }
        recipes.append(Recipe("FastAPI with a server in its event loop", tmp_path / str(number), changes, FRAMEWORKS))

    with ExitStack() as stack:
        programs = [stack.enter_context(recipe.running(recipe.lines[0][0])) for recipe in recipes]
        recipes[0].wait_said(*recipes[0].lines[1])
        programs[0].kill()
        programs[0].wait()
        for recipe in recipes[1:]:
            recipe.wait_said(*recipe.lines[2])


def test_workers_share_the_prices_of_a_cluster(server: Server, tmp_path: Path) -> None:
    """Two uvicorn workers with a client each, of whose two servers one is not there."""
    ports = {"7946": str(server.port), "7956": str(free_ports(1)), "8000": str(free_ports(1))}
    recipe = Recipe("FastAPI with a server in its event loop", tmp_path / "fastapi", ports, FRAMEWORKS)
    (part,) = recipe.parts
    recipe.put_in(part)
    (serve, _), put, get = recipe.lines

    with recipe.running(f"{serve} --workers 2"):
        recipe.wait_said(*put)
        recipe.wait_said(*get)

    assert server.get("price/apple") == b"25"


@pytest.mark.parametrize("concurrency", ["--threads 8", "--worker-class gevent"])
def test_workers_count_every_visit(server: Server, tmp_path: Path, concurrency: str) -> None:
    """Four gunicorn workers with threads or greenlets, whose client was made before the fork: no count is lost."""
    changes = {"7946": str(server.port), "7956": str(free_ports(1)), "8000": str(free_ports(1))}
    changes["--threads 8"] = concurrency
    recipe = Recipe("Flask with a cluster elsewhere", tmp_path / "flask", changes, FRAMEWORKS)
    (serve, _), (visit, _) = recipe.lines

    with recipe.running(serve), ThreadPoolExecutor(8) as callers:
        recipe.wait_said(*recipe.lines[1])
        answers = list(callers.map(recipe.said, [visit] * 24))

    assert sorted(answers) == sorted(f'{{"visits":{count}}}\n' for count in range(2, 26))


def test_an_order_is_shipped_by_one_task(server: Server, tmp_path: Path) -> None:
    """Two tasks for one order, while the server is down: both are tried again when it is back, and one ships it."""
    recipe = Recipe("Celery", tmp_path / "celery", {"7946": str(server.port), "7956": str(free_ports(1))}, FRAMEWORKS)
    (prepare, _), (work, _), (order, _) = recipe.lines
    recipe.said(prepare)
    server.kill()

    with recipe.running(work):
        recipe.said(order)
        wait_until("both tasks wait for another try", lambda: recipe.log.count("Retry in") >= 2)
        assert "shipping" not in recipe.log
        server.start()
        wait_until("both tasks are done", lambda: recipe.log.count("succeeded in") == 2)

    assert recipe.log.count("shipping A7") == 1
