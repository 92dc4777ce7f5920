"""All kinds of commands at once: replicas agree, an index shows its table, and no item is lost or doubled."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from storage.backup.staging import StorePlan
from storage.backup.store_draft import PartContent, StoreDraft
from storage.kv import store as store_module
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.claim_protocol import Claim, Claimed, ClaimOutcome
from storage.kv.messages.commit_protocol import Commit, Fetch, Fetched, Ticket, TimedCommit, WideTicket
from storage.kv.messages.index_entries import IndexDefinition, IndexPart, row_key
from storage.kv.messages.keys import ALL_KEYS, prefix_span
from storage.kv.state import indexes, keyspace
from storage.kv.state.claims import state_prefix
from storage.kv.state.stored_values import leases_in, value_of
from storage.kv.store import KeyValueStore
from tests.support.tiny_pages import use_tiny_pages
from tests.unit.storage.kv.harness import read

INSTANCES = "replicated/site/a/", "replicated/site/b/"
DEFINITIONS = (
    IndexDefinition([IndexPart("plan")]),
    IndexDefinition([IndexPart("age", default=b"0")]),
    IndexDefinition([IndexPart("plan"), IndexPart("age")]),
)
ITEM = b'"item '


def at_level(level: int) -> KeyValueStore:
    store = KeyValueStore()
    store.at_cluster_level(level)
    return store


def all_of(prefix: str) -> tuple[str, str]:
    return prefix, prefix[:-1] + "0"


class Replicas:
    """Two stores with one log. The second often starts from a snapshot."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.level, self.time_ms, self.wall_ms = 3, 0, 1_800_000_000_000
        self.stores = [at_level(3), at_level(3)]
        self.items: dict[str, Counter[bytes]] = {instance: Counter() for instance in INSTANCES}
        """Of each instance, those that were appended and are neither done nor deleted."""
        self.claims: dict[str, dict[str, bytes]] = {instance: {} for instance in INSTANCES}
        self.leases = [0]
        self.upload: tuple[StorePlan, bytes, dict[str, Counter[bytes]]] | None = None
        self.drafts: list[StoreDraft] = []
        self.seen: Counter[str] = Counter()

    @property
    def keys(self) -> keyspace.Keyspace:
        return self.stores[0].keyspace

    def apply(self, command: Any) -> bytes:
        first, second = (store.apply(kv.encode(command)) for store in self.stores)
        assert first == second, command
        return first

    def step(self) -> None:
        """One entry of the log."""
        rng = self.rng
        self.time_ms += rng.choice((1, 1, 1, 5, 200))
        self.wall_ms += rng.choice((0, 0, 1, 2, 5, 40, -30))
        for store in self.stores:
            store.advance(self.time_ms)
            if self.level >= 4:
                store.advance_wall(self.wall_ms)
        weights = {self.write: 30, self.commit: 20, self.append: 14, self.claim: 20, self.define: 5, self.lease: 4}
        weights |= {self.delete_instance: 1, self.restore: 2, self.compact: 1}
        for action in rng.choices([*weights], [*weights.values()], k=rng.randrange(4)):
            action(rng.choice(INSTANCES))
        if rng.random() < 0.1:
            self.reload()
        keys = self.keys
        states = {"overdue": keys.overdue_ms, "sweep": keys.sweeps, "build": keys.indexes.building}
        self.seen.update(name for name, holds in states.items() if holds)

    def rise(self, level: int) -> None:
        self.level = level
        for store in self.stores:
            store.at_cluster_level(level)

    def reload(self) -> None:
        other = at_level(self.rng.choice((1, self.level)))
        other.restore(self.rng.choice(self.stores).snapshot())
        other.at_cluster_level(self.level)
        self.stores[1] = other
        if self.upload:
            self.drafts[1] = self._draft(other)

    # --- commands -----------------------------------------------------------------------------------------------------

    def _row(self, instance: str) -> tuple[str, bytes]:
        rng = self.rng
        value = rng.choice((b'{"plan":%d}', b'{"plan":%d,"age":1}', b'{"age":%d}', b"%d", b"{%d")) % rng.randrange(3)
        return f"{instance}users/{rng.randrange(24):02}", value

    def write(self, instance: str) -> None:
        (key, value), lease = self._row(instance), self.rng.choice(self.leases[-3:] + [0] * 3)
        puts = etcd.PutRequest(key.encode(), value, lease), etcd.PutRequest(key.encode(), ignore_value=True)
        put, delete = self.rng.choice(puts), etcd.DeleteRangeRequest(*prefix_span(key[:-1].encode()))
        commands = [kv.Put(key, value, lease), kv.PutMany([key], [value]), kv.Cas(key, None, value), kv.Delete(key)]
        commands += [put, etcd.TxnRequest(success=[etcd.RequestOp(request_put=put)]), Commit(writes={key: 1})]
        commands += [kv.Txn([], [kv.Delete(key), kv.Put(key, value, lease), kv.Get(key)], [])]
        deletes = delete, etcd.TxnRequest(success=[etcd.RequestOp(request_delete_range=delete)])
        self.apply(self.rng.choice(deletes if self.rng.random() < 0.04 else commands))

    def commit(self, instance: str) -> None:
        rng, table = self.rng, instance + "users/"
        writes: dict[str, Any] = dict(self._row(instance) for _ in range(rng.choice((1, 3, 20))))
        revision, owner = max(0, self.keys.revision - rng.choice((0, 0, 3))), rng.randrange(3)
        count = self.keys.count(prefix_span(table.encode()))
        reads: Any = rng.choice(({}, {}, {"present": [self._row(instance)[0]]}, {"scans": [(*all_of(table), count)]}))
        if self.level < 4:
            self.apply(Commit(revision, writes=writes, ticket=Ticket(instance + "~reserved", owner, 20), **reads))
            return
        others = [other + "~reserved" for other in INSTANCES if other != instance and rng.random() < 0.3]
        ticket = rng.choice((None, WideTicket(instance + "~reserved", owner, 20, 1, others)))
        definition = rng.choice(DEFINITIONS)
        start = f"{definition.key(table)}/{definition.text([rng.randrange(4)])}"
        lookups = [(start, start[:-1] + "$", rng.randrange(2))] if rng.random() < 0.2 else []
        expiries = dict.fromkeys(writes, rng.choice((0, 3, 30, 30, 500)))
        self.apply(TimedCommit(revision, writes=writes, ticket=ticket, expiries=expiries, lookups=lookups, **reads))

    def append(self, instance: str) -> None:
        queue, rng = instance + "jobs/", self.rng
        values = [b'%s%d"' % (ITEM, rng.getrandbits(48)) for _ in range(rng.choice((1, 2, 8)))]
        command = Commit(appends=[(queue, value) for value in values])
        if self.level >= 4 and rng.random() < 0.6:
            writes: Any = {f"{state_prefix(queue, 'delayed')}{rng.getrandbits(48)}/": value for value in values}
            command = TimedCommit(writes=writes, expiries=dict.fromkeys(writes, rng.choice((2, 20, 300))))
        if isinstance(kv.decode_result(self.apply(command)), kv.Changed):
            self.items[instance].update(values)

    def claim(self, instance: str) -> None:
        rng, held = self.rng, self.claims[instance]
        names = rng.sample([*held][-8:], min(len(held), rng.randrange(5)))
        ways: Any = "done", "done", "give_back", "retry", "set_aside"
        endings = [ClaimOutcome(name, rng.choice(ways), rng.choice((0, 10))) for name in names[:3]]
        tokens = [str(rng.getrandbits(48)) for _ in range(rng.randrange(5))]
        claim = Claim(instance + "jobs/", rng.choice((5, 50, 500)), tokens, endings, names[3:])
        result = kv.decode_result(self.apply(rng.choice((claim, TimedCommit(claims=[claim])))))
        if isinstance(result, Claimed):
            for ending in endings:
                value = held.pop(ending.claim)
                if ending.claim not in result.lost:
                    assert self.items[instance][value], "a claim of an item that is gone has held"
                    self.items[instance][value] -= ending.how == "done"
            assert all(self.items[instance][value] for _, value in result.items.values())
            held.update(result.items.values())
            self.seen["claim"] += len(result.items)

    def define(self, instance: str) -> None:
        definition = self.rng.choice(DEFINITIONS)
        key = definition.key(instance + "users/")
        put = kv.Put(key, definition.value, self.rng.choice((0, 0, self.leases[-1])))
        timed = TimedCommit(writes={key: definition.value}, expiries={key: 50})
        self.apply(self.rng.choice((put, put, put, timed, kv.Put(key, b"[]"), kv.Delete(key))))

    def lease(self, _instance: str) -> None:
        command = self.rng.choice((kv.Grant(2_000), kv.Revoke(self.leases[-1])))
        if isinstance(result := kv.decode_result(self.apply(command)), kv.Leased):
            self.leases.append(result.lease)

    def compact(self, _instance: str) -> None:
        self.apply(etcd.CompactionRequest(self.keys.revision - self.rng.randrange(3)))

    def delete_instance(self, instance: str) -> None:
        if self.level >= 4:  # below, a commit does not wait for the steps
            self.apply(etcd.DeleteRangeRequest(*prefix_span(instance.encode())))
            self.items[instance].clear()

    def restore(self, _instance: str) -> None:
        """Take a backup and upload it, or install the one that was uploaded."""
        if self.upload is None and not self.keys.sweeps and len(self.keys.stored_values):
            keys, records = map(list, zip(*self.keys.stored_values.pairs(*ALL_KEYS), strict=True))
            part = kv.encode(PartContent(keys, records, dict.fromkeys(leases_in(keys, records).values(), 2_000)))
            first = self.keys.revision + 100_000
            plan = StorePlan(self.rng.choice(("replace", "replace", "overwrite")), 0, first, first)
            self.upload = plan, part, {instance: +items for instance, items in self.items.items()}
            self.drafts = [*map(self._draft, self.stores)]
        elif self.upload:
            first, second = (draft.install() for draft in self.drafts)
            assert first == second
            if isinstance(first, int):
                self.items = self.upload[2] if self.upload[0].mode == "replace" else self._stored_items()
                self.seen["restore"] += 1
            self.upload = None

    def _draft(self, store: KeyValueStore) -> StoreDraft:
        assert self.upload is not None
        draft = StoreDraft(store.keyspace, self.upload[0])
        assert draft.add(self.upload[1], self.level) == ""
        return draft

    # --- checks -------------------------------------------------------------------------------------------------------

    def _stored_items(self) -> dict[str, Counter[bytes]]:
        pairs = {instance: self.keys.stored_values.pairs(*prefix_span(instance.encode())) for instance in INSTANCES}
        values = {instance: (value_of(record) for _, record in its) for instance, its in pairs.items()}
        return {instance: Counter(one for one in its if one.startswith(ITEM)) for instance, its in values.items()}

    def check(self) -> None:
        first, second = (b"".join(store.compared_state()) for store in self.stores)
        assert first == second
        assert len({(store.next_deadline_ms, store.next_end_ms, store.keyspace.size) for store in self.stores}) == 1
        if not self.keys.sweeps:
            assert self._stored_items() == self.items
        table, definition = self.rng.choice(INSTANCES) + "users/", self.rng.choice(DEFINITIONS)
        revision = max(1, self.keys.revision - self.rng.choice((0, 0, 1, 2, 9)))
        scan = Fetch([], [(*all_of(table), False, 99)], [all_of(table)], revision)
        lookup = Fetch([], [(*all_of(definition.key(table) + "/"), False, 99)], [], revision, self.rng.randrange(2))
        answers = [(read(store, kv.encode(scan)), read(store, kv.encode(lookup))) for store in self.stores]
        scans = [one for one, _ in answers if isinstance(one, Fetched)]
        assert all(one.counts == [len(one.pages[0][0])] for one in scans)
        for rows, found in answers:
            if isinstance(rows, Fetched) and isinstance(found, Fetched):
                wanted = sorted((entry, *row) for row in rows.pages[0][0] for entry in definition.entries(row[1]) or ())
                assert [(row_key(definition, key), value) for key, value in found.pages[0][0]] == [
                    one[1:] for one in wanted
                ]
                self.seen["lookup"] += 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
def test_replicas_agree_under_all_commands(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limits are so low that expiries, builds and deletes take many steps, and meet."""
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 2)
    use_tiny_pages(monkeypatch)
    monkeypatch.setattr(etcd, "VISITS_MAX", 40)
    monkeypatch.setattr(store_module, "SWEPT_KEYS_MAX", 3)
    for name, value in (("AT_ONCE_ROWS", 2), ("STEP_ROWS_MAX", 3), ("INDEXES_MAX", 2)):
        monkeypatch.setattr(indexes, name, value)
    replicas = Replicas(seed)
    for number in range(600):
        if level := {40: 4, 300: 6}.get(number):
            replicas.rise(level)
        replicas.step()
        replicas.check()
    assert {*+replicas.seen} >= {"overdue", "build", "claim", "lookup", "restore"} | ({"sweep"} if seed == 0 else set())
