"""Replicated calls are strictly serializable on a store in memory, and the checker notices each weakened safeguard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from quorate import Client, NoLeader, OutcomeUnknown
from quorate.replicated import batch, contention, links
from quorate.replicated import call as calls
from quorate.replicated.fetcher import Fetcher
from quorate.replicated.snapshot import Snapshot
from quorate.replicated.transaction import Pending
from storage.kv import commits
from storage.kv.commit_protocol import Commit, Retry
from storage.kv.keyspace import Keyspace
from storage.kv.protocol import Changed, encode
from storage.kv.store import KeyValueStore
from tests.serializability.callers import Caller
from tests.serializability.checker import AnomalyError, Call, check
from tests.serializability.venue import Venue


async def pause(iterations: int) -> None:
    """Let other tasks run."""
    for _ in range(iterations):
        await asyncio.sleep(0)


class FlakyClient(Client):
    """Delays and loses requests and answers."""

    def __init__(self, store: KeyValueStore, rng: Random, loss: float) -> None:
        super().__init__()
        self.store, self.rng, self.loss = store, rng, loss

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._exchange(self.store.read, query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._exchange(self.store.apply, command)

    async def _exchange(self, serve: Callable[[bytes], bytes], request: bytes) -> bytes:
        await pause(self.rng.choice([0, 1, 1, 2, 20]))
        if self.rng.random() < self.loss:
            raise self.rng.choice([NoLeader, OutcomeUnknown])("the request was lost")
        self.store.advance(self.store.time_ms + 10)
        answer = serve(request)
        await pause(self.rng.randrange(3))
        if self.rng.random() < self.loss:
            raise OutcomeUnknown("the answer was lost")
        return answer


@pytest.fixture(autouse=True)
def without_real_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The order of tasks follows from the seed alone."""
    monkeypatch.setattr(links.LoopLink, "sleep", lambda *_: pause(3))
    for module in (batch, calls, contention):
        monkeypatch.setattr(module, "monotonic", lambda: 1e12)


async def run_and_check(*seeds: int) -> None:
    """Five clients call, alone and in batches, and some of their tasks are cancelled."""
    for seed in seeds:
        print("seed", seed)
        rng, store, history = Random(seed), KeyValueStore(), list[Call]()
        store.at_cluster_level(3)
        venues = [venue for tasks in (1, 1, 1, 3, 6) for venue in [Venue.on(FlakyClient(store, rng, 0.02))] * tasks]
        async with asyncio.TaskGroup() as group:
            callers = [Caller(venue, f"{seed}/{number}", history.append) for number, venue in enumerate(venues)]
            for task in rng.sample([group.create_task(caller.run_async(15)) for caller in callers], 3):
                await pause(rng.randrange(100))
                task.cancel()
        journal, final = await Venue.on(FlakyClient(store, rng, 0)).ending.aio()
        check(history, journal, final)
        assert len(journal) > 30


async def test_calls_are_strictly_serializable(seed: int) -> None:
    """No update is lost, and there is no write skew, phantom or torn read."""
    await run_and_check(*range(seed, seed + 5))


@pytest.mark.long
@pytest.mark.chaos
@pytest.mark.timeout(900)
async def test_calls_are_strictly_serializable_with_many_seeds(seed: int) -> None:
    """The same holds in rarer orders."""
    await run_and_check(*range(seed, seed + 300))


def recounted(keys: Keyspace, commit: Commit) -> Commit:
    """A commit whose ranges expect as many rows as there are now."""
    scans = [(start, end, keys.records.count(start.encode(), end.encode())) for start, end, _ in commit.scans]
    return replace(commit, scans=scans)


UNVALIDATED: dict[str, Callable[[Keyspace, Commit], Commit]] = {
    "changed keys": lambda keys, it: replace(it, present=[key for key in it.present if not keys.record(key.encode())]),
    "deleted keys": lambda keys, it: replace(it, present=[key for key in it.present if keys.record(key.encode())]),
    "keys that are only read": lambda _, it: replace(it, present=[key for key in it.present if key in it.writes]),
    "absent keys": lambda _, it: replace(it, absent=[]),
    "ranges": lambda _, it: replace(it, scans=[]),
    "changes in ranges": lambda _, it: replace(it, scans=[], counts=it.counts + it.scans),
    "deletions in ranges": recounted,
    "len": lambda _, it: replace(it, counts=[]),
}


@pytest.mark.parametrize("kind", UNVALIDATED)
async def test_weakened_validation_is_found(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The store overlooks one kind of outdated read."""
    outdated = commits._outdated
    monkeypatch.setattr(commits, "_outdated", lambda keys, commit: outdated(keys, UNVALIDATED[kind](keys, commit)))
    with pytest.raises(AnomalyError):
        await run_and_check(*range(100))


async def test_a_torn_read_is_found_in_a_run_that_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call first runs on old and new rows mixed. That run is dropped, so all results are right."""
    run, old = calls.Call.run, dict[Any, Any]()

    def run_twice(call: calls.Call, snapshot: Snapshot, pending: Pending) -> bool:
        old.update(snapshot._known)
        mixed = Snapshot()
        mixed._known = old
        run(call, mixed, Pending())
        return run(call, snapshot, pending)

    monkeypatch.setattr(calls.Call, "run", run_twice)
    with pytest.raises(AnomalyError, match="torn read"):
        await run_and_check(0)


async def test_an_answer_from_an_old_revision_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients read at the revision of their cache until a commit loses."""
    fetch = Fetcher.fetch

    async def fetch_old(self: Fetcher, waiting: list[calls.Call]) -> bool:
        self.is_fresh |= self._snapshot.revision > 0 and not any(call.losses for call in waiting)
        return await fetch(self, waiting)

    monkeypatch.setattr(Fetcher, "fetch", fetch_old)
    with pytest.raises(AnomalyError, match="fits no state"):
        await run_and_check(*range(100))


@pytest.mark.parametrize(
    ("answer", "anomaly"), [(Retry(), "applied twice|applied after an error"), (Changed(1), "lost|torn read")]
)
async def test_a_guessed_outcome_is_found(answer: Any, anomaly: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients take an unknown outcome for a conflict, or for a success."""
    propose = FlakyClient.propose

    async def guess(client: FlakyClient, command: bytes) -> bytes:
        with suppress(OutcomeUnknown):
            return await propose(client, command)
        return encode(answer)

    monkeypatch.setattr(FlakyClient, "propose", guess)
    with pytest.raises(AnomalyError, match=anomaly):
        await run_and_check(*range(100))
