"""Replicated classes as the status page and the metrics get them: from the keys alone, and within the rights."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime
from hashlib import sha256
from typing import Any, cast
from urllib.parse import urlencode
from uuid import UUID

import pytest
from aiohttp import ClientSession
from aiohttp.test_utils import TestServer

from actors.edge.gateway.admission.admission import Admission
from actors.edge.gateway.admission.permissions import why_refused
from actors.edge.gateway.admission.tokens import TokenGrant, Tokens
from actors.edge.gateway.operations.metrics import QUEUE_SERIES_MAX
from actors.shared.app import STORE
from actors.web.http import backlog
from actors.web.http.app import make_app
from actors.web.http.replicated import readable_keys, stored_key
from quorate.replicated.encoding.layout import KeyCodec, instance_prefix
from storage.kv.messages.catalog_protocol import Browse, Catalog, CatalogRow
from storage.kv.messages.commit_protocol import appended_key
from storage.kv.messages.layout import ROOT
from storage.kv.messages.protocol import encode
from storage.kv.state.claims import state_prefix
from storage.kv.state.keyspace import Keyspace
from storage.kv.tables.catalog import browse
from tests.unit.actors.web.http.fakes import Gateway, Http
from transport.address import parse_address
from transport.protocol import STALE, Request, encode_payload

MAIN, OTHER = instance_prefix("site", "main"), instance_prefix("site", "a/b c")
RIGHTS = {"all": "", "main": MAIN, "users": MAIN + "users/", "ready": MAIN + "outbox/", "none": "metrics-only/"}
RIGHTS |= {"tenant": "shop/", "shorter": "m", "longer": "metrics-only/a"}


class Viewer:
    """The API with a token for each of RIGHTS, and its store."""

    def __init__(self, http: Http, session: ClientSession) -> None:
        self.http = http
        self._session = session
        http.gateway.store.at_cluster_level(4)
        http.gateway.metrics = {"store_keys": [[[], 1]]}
        self.keys = http.gateway.store.keyspace

    def put(self, key: str, value: str = "1", deadline: int = 0) -> None:
        """Store a key."""
        self.keys.put(self.keys.revision + 1, key.encode(), value.encode(), deadline=deadline)

    def append(self, prefix: str, *values: str) -> None:
        """Store items as a commit does."""
        for value in values:
            self.put(appended_key(prefix, self.keys.revision + 1, 0), value)

    async def ask(self, what: str, token: str = "all", **parameters: str) -> tuple[int, Any]:
        """The status and the JSON of a route."""
        path = f"/v1/replicated/{what}?{urlencode(parameters)}"
        return await self.http("GET", path, headers={"Authorization": f"Bearer {token}"})

    async def get(self, what: str, token: str = "all", **parameters: str) -> Any:
        """The JSON of a route that answers."""
        status, body = await self.ask(what, token, **parameters)
        assert status == 200, body
        return body

    async def metrics(self, token: str) -> list[str]:
        """The samples about queues."""
        url = f"http://127.0.0.1:{self.http.port}/metrics"
        async with self._session.get(url, headers={"Authorization": f"Bearer {token}"}) as answer:
            return [line for line in (await answer.text()).splitlines() if line.startswith("quorate_queue")]


@pytest.fixture
async def viewer(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Viewer]:
    """Two instances of a site, and a shop."""
    monkeypatch.setattr(backlog, "WAIT_S", 30)
    tokens = Tokens(
        [TokenGrant(name, sha256(name.encode()).hexdigest(), "read", [one]) for name, one in RIGHTS.items()]
    )
    gateway = Gateway()
    app = make_app(cast("Any", gateway), parse_address("127.0.0.1:7947"), Admission(tokens))
    async with TestServer(app) as server, ClientSession() as session:
        viewer = Viewer(Http(gateway, server, session), session)
        viewer.put(MAIN + "title", '"Home"')
        for number in range(120):
            viewer.put(f"{MAIN}users/{number:020}", f'{{"age":{number}}}')
        viewer.append(MAIN + "outbox/", '"first"', '"second"')
        viewer.put(state_prefix(MAIN + "outbox/", "delayed") + "t/~failures=2", deadline=int(time.time() + 600) * 1000)
        viewer.put(state_prefix(MAIN + "outbox/", "failed") + "7", '"bad"')
        viewer.put(state_prefix(MAIN + "outbox/", "errors") + "7", '{"error":"KeyError","attempts":3}')
        for hidden in (MAIN + "~turns", MAIN + "~index/users/d", ROOT + "stray", ROOT + "site/stray"):
            viewer.put(hidden)
        viewer.append(OTHER + "outbox/", "1")
        viewer.put(instance_prefix("shop", "default") + "sold")
        yield viewer


def names(page: Any) -> list[str]:
    """The names on a page."""
    return [item["name"] for item in page["items"]]


def counts(queue: Any) -> list[int | None]:
    """A queue's ready, delayed, claimed and failed items."""
    return [queue[state]["count"] for state in ("ready", "delayed", "claimed", "failed")]


async def test_classes_instances_and_fields_follow_from_the_keys(viewer: Viewer) -> None:
    """Stray keys, reservations and the definitions of indexes are none of them."""
    assert names(await viewer.get("names")) == ["shop", "site"]
    assert names(await viewer.get("names", prefix=ROOT + "site/")) == ["a/b c", "main"]
    outbox, title, users = (await viewer.get("fields", prefix=MAIN))["items"]
    assert (outbox["kind"], counts(outbox), outbox["first"]["value"]) == ("queue", [2, 1, 0, 1], '"first"')
    assert (title["kind"], title["first"]["value"]) == ("value", '"Home"')
    assert (users["kind"], users["rows"]) == ("table", 120)

    (failed,) = (await viewer.get("rows", prefix=outbox["failed"]["prefix"]))["items"]
    assert (failed["value"], failed["error"], failed["failures"], failed["left_s"]) == ('"bad"', "KeyError", 3, None)
    (delayed,) = (await viewer.get("rows", prefix=outbox["delayed"]["prefix"]))["items"]
    assert (delayed["failures"], 0 < delayed["left_s"] <= 600) == (2, True)


@pytest.mark.parametrize("what", ["rows", "names"])
async def test_pages_go_forth_back_and_to_a_key(viewer: Viewer, what: str) -> None:
    """Of a table's rows, and of a class's instances."""
    for number in range(120):
        viewer.put(f"{ROOT}room/{number:03}/topic")
    prefix = MAIN + "users/" if what == "rows" else ROOT + "room/"

    async def page(first: int, last: int, **parameters: str) -> Any:
        found = await viewer.get(what, prefix=prefix, **parameters)
        assert [int(item.get("key") or item["name"]) for item in found["items"]] == [*range(first, last + 1)]
        assert (bool(found["previous"]), bool(found["next"])) == (first > 0, last < 119)
        assert (found.get("before", first), found.get("total", 120)) == (first, 120)
        return found

    second = await page(50, 99, start=(await page(0, 49))["next"])
    await page(100, 119, start=second["next"])
    await page(0, 49, start=second["previous"], reverse="true")
    await page(20, 69, start=(await page(70, 119, reverse="true"))["previous"], reverse="true")
    await page(99, 119, find="099")


@pytest.mark.parametrize(
    ("kind", "key", "shown"),
    [
        (int, -5, "-5"),
        (int, 10**19 + 1, "10000000000000000001"),
        (str, "a b/\ufffd", "a b/\ufffd"),
        (str, "no # tuple", "no # tuple"),
        (tuple[str, int], ('a, "b" #%', -7), r'("a, \"b\" #%", -7)'),
        (tuple[str, int], ("\ufffd", 1), '("\ufffd", 1)'),
        (tuple[date, UUID], (date(2026, 1, 2), UUID(int=1)), f"(2026-01-02, {UUID(int=1)})"),
        (tuple[int, datetime], (1, datetime(2026, 1, 2, tzinfo=UTC)), "(1, 2026-01-02T00:00:00.000000Z)"),
    ],
)
def test_a_key_is_shown_readably_and_found_as_shown(kind: Any, key: Any, shown: str) -> None:
    """The spelling is the client's."""
    text = KeyCodec(kind, "table").encode(key)
    assert readable_keys([text]) == [shown]
    assert stored_key(shown, [text]) == text


async def test_a_token_sees_what_its_prefix_covers(viewer: Viewer) -> None:
    """Also in counts, and whatever `start` says."""
    assert names(await viewer.get("names", "main")) == ["site"]
    assert (await viewer.get("names", "users", prefix=ROOT + "site/"))["items"] == [
        {"name": "main", "prefix": MAIN, "keys": 120}
    ]
    assert names(await viewer.get("fields", "users", prefix=MAIN, start=ROOT)) == ["users"]
    assert [one["instance"] for one in (await viewer.get("queues"))["items"]] == ["main", "a/b c"]
    assert [counts(one) for one in (await viewer.get("queues", "main"))["items"]] == [[2, 1, 0, 1]]
    assert [counts(one) for one in (await viewer.get("queues", "ready"))["items"]] == [[2, None, None, None]]
    for token, what, prefix in [
        ("none", "names", ROOT),
        ("none", "queues", ROOT),
        ("main", "fields", OTHER),
        ("users", "rows", MAIN + "outbox/"),
        ("ready", "rows", state_prefix(MAIN + "outbox/", "failed")),
    ]:
        assert (await viewer.ask(what, token, prefix=prefix))[0] == 403


def test_a_key_file_needs_the_right_to_what_it_browses() -> None:
    """At the server's own port."""

    def refusal(*within: str) -> str:
        payload = encode_payload([encode(Browse("names", ROOT, [*within])), STALE])
        return why_refused("read", [MAIN], Request(0, "read", payload, 1000), STORE)

    assert (bool(refusal(MAIN)), bool(refusal(MAIN, OTHER)), bool(refusal(ROOT))) == (False, True, True)


@pytest.mark.parametrize(
    ("what", "parameters"),
    [("names", {"prefix": MAIN}), ("fields", {}), ("rows", {"prefix": MAIN + "users/", "find": "ann"})],
)
async def test_a_wrong_prefix_or_key_is_refused(viewer: Viewer, what: str, parameters: dict[str, str]) -> None:
    """As a bad request."""
    assert (await viewer.ask(what, **parameters))[0] == 400


async def test_metrics_name_a_class_only_for_its_readers_and_for_prometheus(viewer: Viewer) -> None:
    """The sums are the same for every token, and no instance is named."""
    named = await viewer.metrics("all")
    assert 'quorate_queue_items{class="site",queue="outbox",state="ready"} 3.0' in named
    assert "main" not in "".join(named)
    assert 'quorate_queue_items{class="site",queue="outbox",state="ready"} 3.0' in await viewer.metrics("none")
    for token in ("main", "tenant", "shorter", "longer"):
        unnamed = await viewer.metrics(token)
        assert 'quorate_queue_items{class="",queue="",state="ready"} 3.0' in unnamed
        assert 'quorate_queue_items{class="",queue="",state="failed"} 1.0' in unnamed
        assert "site" not in "".join(unnamed)


async def test_metrics_of_many_queues_are_bounded_and_miss_no_item(viewer: Viewer) -> None:
    """The count takes several steps, some of which end inside an instance."""
    for number in range(700):
        prefix = f"{ROOT}class{number % 150}/{number}/jobs/"
        viewer.append(prefix, "1")
        for state in ("claimed", "failed"):
            viewer.put(state_prefix(prefix, state) + "1")
    lines = await viewer.metrics("all")
    assert len(lines) == 5 * (QUEUE_SERIES_MAX + 1)
    assert sum(float(line.split()[-1]) for line in lines if '"ready"' in line) == 703
    queues = await viewer.get("queues")
    assert (queues["total"], len(queues["items"])) == (702, backlog.FULLEST)


async def test_the_wait_of_an_item_grows_until_it_is_taken(viewer: Viewer) -> None:
    """Newer items do not inherit it."""
    await viewer.get("queues")
    await asyncio.sleep(0.01)
    assert (await viewer.get("fields", prefix=MAIN))["items"][0]["oldest_s"] >= 0.01
    for row in (await viewer.get("rows", prefix=MAIN + "outbox/"))["items"]:
        viewer.keys.remove(viewer.keys.revision + 1, row["stored_key"].encode())
    viewer.append(MAIN + "outbox/", "3")
    assert (await viewer.get("fields", prefix=MAIN))["items"][0]["oldest_s"] == 0


def test_ages_stay_close_over_days_of_scrapes() -> None:
    """They are never too high."""
    ages = backlog.Ages()
    for now in range(15, 300_001, 15):
        ages.note(now, now)
    ages.note(299_990, 300_000)  # a late answer
    for age in (900, 9_000, 290_000):
        assert 0.95 * age <= ages.of(CatalogRow("", b"", 0, 300_000 - age), 300_000) <= age


def test_an_answer_visits_few_keys_however_many_there_are(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large table is skipped, and a walk over many instances ends early."""
    keys = Keyspace()
    rows = [f"{MAIN}users/{n:020}".encode() for n in range(30_000)]
    rows += [f"{ROOT}user/{n:05}/name".encode() for n in range(30_000)]
    keys.put_all([1] * len(rows), rows, [b"1"] * len(rows))
    visited, pairs = [], Keyspace.pairs
    monkeypatch.setattr(Keyspace, "pairs", lambda *a, **k: (visited.append(1) or one for one in pairs(*a, **k)))
    asked: list[Any] = [("names", ROOT), ("names", ROOT + "user/"), ("queues", ROOT), ("rows", MAIN + "users/")]
    for of, prefix in asked:
        for reverse in (False, True):
            visited.clear()
            assert isinstance(browse(keys, Browse(of, prefix, [ROOT], "", reverse)), Catalog)
            assert 0 < len(visited) < 2_000


def test_a_wait_has_an_upper_bound_only_if_the_store_was_seen_without_the_item():
    ages = backlog.Ages()
    for revision, now in ((5, 0), (5, 1000), (6, 1005)):
        ages.note(revision, now)
    old, new = (CatalogRow("item", b"", 0, revision, 0, None) for revision in (5, 6))
    assert [ages.at_most(row, 1010) for row in (old, new, None)] == [None, 10, 0]
