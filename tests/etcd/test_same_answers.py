"""The same random requests get the same answers from etcd and from Quorate, but for ids and times."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import cycle
from typing import Any

import pytest

from tests.etcd.random_requests import Requests
from tests.etcd.servers import Message, endpoint, form
from tests.etcd.wires import Grpc, Json
from tests.support.cluster import Cluster
from tests.support.tiny_pages import TINY_PAGES

pytestmark = pytest.mark.etcd

WATCHES = 100
CALLS_PER_WATCH, CALLS_IN_WATCH = 20, 10
IDS = {"cluster_id", "member_id", "raft_term"}

Wire = Json | Grpc


def plain(answer: Any) -> Any:
    """An answer without ids and the time that a lease has left. Lists that have no order in etcd are sorted."""
    if isinstance(answer, list):
        return [plain(each) for each in answer]
    if not isinstance(answer, dict):
        return answer
    vague = IDS | {"TTL"} if "grantedTTL" in answer else IDS
    return {
        name: "some" if name in vague else sorted(value, key=str) if name in ("keys", "leases") else plain(value)
        for name, value in answer.items()
    }


def told(answers: Iterator[Message], revision: int) -> list[Message]:
    """A watch's events up to a revision, or its cancellation. A server may group events as it likes."""
    events: list[Message] = []
    for answer in answers:
        if answer.get("canceled"):
            return [*events, answer]
        events += [event | {"watch_id": answer.get("watch_id")} for event in answer["events"]]
        if int(events[-1]["kv"]["mod_revision"]) >= revision:
            break
    return events


class Comparison:
    """Asks etcd, and Quorate's servers round-robin. seen: how often each kind of answer came."""

    def __init__(self, seed: int, etcd: Wire, leader: Wire, *followers: Wire) -> None:
        self.seen: Counter[str] = Counter()
        self._requests = Requests(seed)
        self._compacted = -1
        self._etcd = etcd
        self._leader = leader
        self._servers = cycle([leader, *followers])

    def call(self) -> None:
        """Compare the answers to one random request."""
        self.ask(*self._requests.unary())

    def watch(self, request: Message | None = None) -> None:
        """Compare what this or a random watch tells of the past, and of some changes while it runs."""
        request = request or self._requests.watch()
        if request.get("start_revision") == self._compacted:
            # As docs/operations/etcd.md says, only etcd has lost this revision's deletes and prev_kv.
            request["start_revision"] += 1
        with closing(self._etcd.watch(request)) as theirs, closing(next(self._servers).watch(request)) as ours:
            created = next(theirs)
            self._same("watch", request, next(ours), created)
            if created.get("canceled"):
                return
            for path, other in (self._requests.unary() for _ in range(CALLS_IN_WATCH)):
                if path != "kv/compaction":  # it would race with a watcher that catches up
                    self.ask(path, other)
            # The key is in the range, and a filter lets one of these two through. That event is the last.
            for _ in range(2):
                self.ask("kv/put", {"key": request["key"]})
                self.ask("kv/deleterange", {"key": request["key"]})
            last = self._requests.revision - (request.get("filters") == ["NODELETE"])
            events = told(theirs, last)
            self._same("watch", request, told(ours, last), events)
            self.seen.update("watch compacted" if "canceled" in event else "event" for event in events)

    def ask(self, path: str, request: Message) -> None:
        """Compare the answers to this request."""
        # A follower may lag, which a serializable read is allowed to show.
        server = self._leader if "serializable" in str(request) else next(self._servers)
        theirs = self._etcd.ask(path, request)
        self._same(path, request, server.ask(path, request), theirs)
        self.seen[theirs.get("message", path)] += 1
        if "header" in theirs:
            self._requests.revision = int(theirs["header"]["revision"])
            if path == "kv/compaction":
                self._compacted = request.get("revision", 0)

    def _same(self, path: str, request: Message, ours: object, theirs: object) -> None:
        assert plain(ours) == plain(theirs), f"{path} at revision {self._requests.revision}: {request!s:.5000}"


@pytest.fixture(params=[Json, Grpc])
def comparison(request: pytest.FixtureRequest, cluster: Cluster, etcd: str, seed: int) -> Iterator[Comparison]:
    """Of two empty stores. Behind gRPC, Quorate keeps its keys in pages."""
    cluster.program = TINY_PAGES if request.param is Grpc else cluster.program
    three = form(cluster)
    addresses = [etcd, *map(endpoint, [three.leader(), *three.followers()])]
    with ExitStack() as stack:
        yield Comparison(seed, *(stack.enter_context(closing(request.param(address))) for address in addresses))


def test_random_requests_get_etcds_answers(comparison: Comparison) -> None:
    """Ranges, sorting, nested transactions, leases, compaction, watches from old revisions, and errors."""
    for _ in range(WATCHES):
        for _ in range(CALLS_PER_WATCH):
            comparison.call()
        comparison.watch()

    print(comparison.seen)
    assert len(comparison.seen) >= 22, "nearly every method and every error has to come up"


def test_locks_elections_and_corners_get_etcds_answers(comparison: Comparison) -> None:
    """Random requests leave these out."""
    every_key: Message = {"key": b"\0", "range_end": b"\0"}
    leader = {"name": b"e", "key": b"e/9", "rev": 2, "lease": 9}
    requests: list[tuple[str, Message]] = [
        *[("kv/compaction", {})] * 2,
        *[("lease/grant", {"ID": lease, "TTL": 3_600}) for lease in (9, -26)],
        ("election/leader", {"name": b"e"}),
        ("election/campaign", {"name": b"e", "lease": 9, "value": b"first"}),
        ("election/proclaim", {"leader": leader, "value": b"second"}),
        ("election/proclaim", {"leader": leader | {"rev": 1}}),
        ("election/proclaim", {}),
        ("election/leader", {"name": b"e"}),
        *[("election/resign", {"leader": leader})] * 2,
        ("lock/lock", {"name": b"l", "lease": -26}),
        *[("lock/unlock", {"key": b"l/-1a"})] * 2,
        ("kv/put", {"key": b"a", "value": None}),
        ("kv/put", {"key": b"a", "value": bytes(1_600_000)}),
        ("kv/range", {"key": b"\0", "rangeEnd": b"\0", "revision": -3}),
        ("kv/txn", {"success": [{}]}),
        ("kv/txn", {"compare": [{"key": b"a", "target": "MOD", "version": 99, "result": "GREATER"}]}),
        ("auth/authenticate", {"name": "a", "password": "b"}),
        ("kv/txn", {"success": [{"request_put": {"key": b"a"}}, {"request_delete_range": every_key}]}),
    ]
    for path, request in requests:
        comparison.ask(path, request)
    comparison.watch(every_key | {"start_revision": 1, "prev_kv": True})
    comparison.ask("lease/grant", {"ID": 20, "TTL": -4})
