"""The ownership lease's rules, one by one and among clusters that race, pause, lose answers, elect, recover and end."""

import random
from collections import Counter
from contextlib import suppress
from itertools import count

import pytest
from attrs import evolve
from msgspec.structs import replace

from actors.edge.backups.lease import (
    Claimant,
    LeaseRefusedError,
    LeaseWatch,
    MustWaitError,
    OwnershipLease,
    claim,
    decode,
    needs_listing,
    numbered,
    recorded,
    released,
)
from storage.backup.catalog import backups_in, name_of, surplus
from storage.backup.file_format import Head
from storage.backup.target import Entry

STALE_S = 30.0
LEASE_0_4_0 = (
    b'{"cluster_id":"a","term":3,"servers":["s1"],"keys":["k"],"app":"App","renewals":4,"number":5,'
    b'"latest":"x.backup","latest_number":2,"restoring":true,"released":true,"ended":true}\n5ccb2f77\n'
)
OLD = Claimant("aaaaaaaa", 3, ("s1", "s2", "s3"), ("key1",), "KeyValueStore")
FOUNDERS = Claimant("bbbbbbbb", 0, (), ("key1",), "KeyValueStore", is_empty=True)


def backup(number, cluster_id=OLD.cluster_id, **marks):
    """A backup as a listing shows it."""
    return backups_in([Entry(name_of(Head(1, cluster_id, 0.0, "", **marks), number, "0f"), 1, 0.0)])[0]


FIRST, SECOND = backup(1), backup(2)
BOTH = [FIRST, SECOND]
HELD = recorded(claim(OLD, None, [], "there", is_stale=False, stale_s=STALE_S), SECOND)


def take(me, found=HELD, backups=BOTH, *, is_stale=True):
    """A claim, of the old cluster's stale ownership lease unless said otherwise."""
    return claim(me, found, backups, "there", is_stale=is_stale, stale_s=STALE_S)


def test_only_the_cluster_that_served_last_takes_the_lease_back_although_it_has_no_backup_of_its_own():
    successor = evolve(FOUNDERS, term=1, ships=True)
    serving = take(evolve(successor, restored=SECOND.name), take(successor))
    abandoned = decode(take(evolve(FOUNDERS, cluster_id="cccccccc"), serving).encode(), "there")
    assert take(evolve(successor, is_empty=False), abandoned).cluster_id == successor.cluster_id
    with pytest.raises(LeaseRefusedError):
        take(OLD, abandoned)


def test_founders_wait_until_the_lease_is_released_or_stale():
    """The ownership lease that they write keeps naming the latest backup."""
    with pytest.raises(MustWaitError, match=r"has not been renewed for 30 s\."):
        take(FOUNDERS, is_stale=False)
    for lease in take(FOUNDERS), take(FOUNDERS, replace(HELD, released=True), is_stale=False):
        assert (lease.cluster_id, lease.restoring, lease.released, lease.latest) == (
            "bbbbbbbb",
            True,
            False,
            SECOND.name,
        )


def test_founders_wait_for_a_missing_lease_only_beside_backups():
    """A living cluster would write it again."""
    assert take(FOUNDERS, None, [], is_stale=False).restoring
    with pytest.raises(MustWaitError, match="waiting 30 s to see"):
        take(FOUNDERS, None, is_stale=False)
    assert take(FOUNDERS, None).latest == SECOND.name


@pytest.mark.parametrize(
    ("theirs", "ours", "retired", "is_taken"),
    [
        ((), (), (), True),
        (("key1",), ("key2",), (), False),
        (("key1",), (), (), False),
        ((), ("key1",), (), False),
        (("key1", "key2"), ("key1",), (), True),
        (("key1", "key2"), ("key2",), (), True),
        (("key1",), ("key2",), ("key1",), True),
    ],
)
def test_founders_take_only_the_lease_of_their_key(theirs, ours, retired, is_taken):
    """During a rotation either key will do."""
    me, found = evolve(FOUNDERS, keys=ours, retired_keys=retired), replace(HELD, keys=theirs)
    if is_taken:
        assert take(me, found).keys == ours
    else:
        with pytest.raises(LeaseRefusedError, match="belong to a cluster with"):
            take(me, found)


def test_the_owner_writes_its_new_key_into_the_lease():
    """A rotation does not cost it the ownership lease."""
    assert take(evolve(OLD, keys=("key2",)), is_stale=False).keys == ("key2",)


@pytest.mark.parametrize(
    ("me", "backups", "why"),
    [
        (FOUNDERS, [FIRST], "is missing from"),
        (FOUNDERS, [], "is missing from"),
        (FOUNDERS, [*BOTH, backup(3, doubt="it differs")], "in doubt"),
        (evolve(FOUNDERS, app="Guests"), BOTH, "belong to the app 'KeyValueStore'"),
        (evolve(OLD, term=2), BOTH, "a leader of term 3"),
        (evolve(OLD, cluster_id="cccccccc", term=9, servers=("s4",)), BOTH, "belongs to cluster aaaaaaaa"),
    ],
)
def test_an_unfit_claimant_is_refused_even_a_stale_lease(me, backups, why):
    """Waiting longer would not help."""
    with pytest.raises(LeaseRefusedError, match=why) as refusal:
        take(me, backups=backups)
    assert not isinstance(refusal.value, MustWaitError)


def test_a_recovered_cluster_inherits_the_lease_for_good():
    """The cluster from before the recovery cannot take it back."""
    successor = evolve(OLD, cluster_id="cccccccc", term=1_000_003, servers=("s2",))
    with pytest.raises(MustWaitError):
        take(successor, is_stale=False)
    with pytest.raises(LeaseRefusedError, match="belongs to cluster cccccccc"):
        take(OLD, take(successor))


def test_a_cluster_takes_its_lease_back_only_from_founders_that_never_served():
    """Once they have served, its state is the older one."""
    claimed = take(FOUNDERS)
    assert not take(OLD, claimed).restoring
    with pytest.raises(LeaseRefusedError, match="belongs to cluster bbbbbbbb"):
        take(OLD, take(evolve(FOUNDERS, restored=SECOND.name), claimed))


def test_a_cluster_that_began_without_the_backup_writes_none():
    """Its empty store would become the latest backup."""
    with pytest.raises(LeaseRefusedError, match="started without the latest backup"):
        take(evolve(FOUNDERS, term=1, is_empty=False), take(FOUNDERS))


def test_a_restore_counts_only_if_its_backup_is_still_the_latest():
    """The leader may have been paused between its commit and its put."""
    restored = evolve(FOUNDERS, restored=SECOND.name)
    for found, backups in (take(FOUNDERS), [*BOTH, backup(3)]), (replace(HELD, released=True), BOTH):
        with pytest.raises(MustWaitError, match="is starting over"):
            take(restored, found, backups)


def test_a_final_backup_lacks_nothing_until_a_cluster_serves_again():
    """Founders that fail before they serve change nothing."""
    ended = released(HELD, [*BOTH, backup(3, final=True)])
    claimed = take(FOUNDERS, ended)
    assert take(evolve(FOUNDERS, cluster_id="cccccccc"), claimed).ended
    assert not take(evolve(FOUNDERS, restored=SECOND.name), claimed).ended
    assert not take(OLD, ended).ended


@pytest.mark.parametrize("backups", [[], BOTH, [*BOTH, backup(3, "cccccccc", final=True)]])
def test_a_release_vouches_only_for_the_clusters_own_final_backup(backups):
    """Writes may have followed that of the cluster before."""
    assert released(HELD, backups) == replace(HELD, released=True)


def test_a_lease_of_release_0_4_0_is_read():
    """These bytes stay as they are."""
    assert decode(LEASE_0_4_0, "there") == OwnershipLease(
        "a", 3, ("s1",), ("k",), "App", 4, 5, "x.backup", 2, True, True, True
    )


def test_any_damage_to_the_lease_is_noticed():
    """It is cut off, or has a bit flipped, at each byte."""
    data = HELD.encode()
    assert decode(data, "there") == HELD
    for at in range(len(data)):
        for damaged in data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]:
            with pytest.raises(LeaseRefusedError, match="is damaged"):
                decode(damaged, "there")


def test_time_in_which_the_target_did_not_answer_makes_no_lease_stale():
    """Nor does time in which the watcher did not look."""

    def stale_from(looks, failure_at=None):
        watch = LeaseWatch(STALE_S)
        for now in looks:
            if now == failure_at:
                watch.failed()
            elif watch.is_stale("v1", now, now):
                return now
        return None

    assert stale_from(range(100)) == 30
    assert stale_from(range(100), failure_at=20) == 51
    assert stale_from([0, *range(40, 100)]) == 70


class NoAnswerError(Exception):
    """The target has failed, before or after it did what it was asked."""


class World:
    """A target, and what the processes at it must never bring about.  A process may pause at each `yield`."""

    def __init__(self, seed):
        self.random, self.now, self.is_calm = random.Random(seed), 0.0, False
        self.data, self.written_at = None, 0.0
        self.files = {}
        """Each backup, with the reign in which it got its number."""
        self.reign = 0
        """Rises with each new owner or term."""
        self.last_recorded = 0
        self.superseded = set()
        """Clusters whose ownership lease has gone to one that has served since."""
        self.owners, self.processes, self.ids = [], {}, count(1)
        self.seen = Counter()

    def listing(self):
        return backups_in(one.entry for one in self.files)

    def fails(self):
        return not self.is_calm and self.random.random() < 0.02

    def write(self, me, watch, change=None):
        """One round of the actor.  Returns the ownership lease and the listing."""
        offset = int(me.cluster_id, 16) * 1000  # no two clocks agree
        asked_at = self.now
        yield
        data = self.data
        yield
        is_stale = watch.is_stale(data and data.decode(), asked_at + offset, self.now + offset)
        found = decode(data, "there") if data else None
        backups = self.listing() if change or needs_listing(me, found) else []
        lease = claim(me, found, backups, "there", is_stale=is_stale, stale_s=STALE_S)
        lease = change(lease, backups) if change else lease
        yield
        if self.data != data:
            self.seen["lost races"] += 1
            raise NoAnswerError
        if not self.fails():
            self.put(me, found, lease)
            if not self.fails():
                return lease, backups
            self.seen["lost answers"] += 1
        watch.failed()
        raise NoAnswerError

    def put(self, me, found, lease):
        assert lease.encode() != self.data
        assert me.is_empty or me.cluster_id not in self.superseded, "an older state has the ownership lease again"
        if me.restored is not None:
            self.superseded.discard(me.cluster_id)
        if found and found.cluster_id != lease.cluster_id:
            assert found.released or self.now - self.written_at >= STALE_S, (
                "a living cluster has lost its ownership lease"
            )
            self.seen["taken by founders" if lease.restoring else "taken with data"] += 1
        elif found:
            assert lease.term >= found.term
        if not found or (found.cluster_id, found.term) != (lease.cluster_id, lease.term):
            self.reign += 1
        self.owners.append(lease.cluster_id)
        if not lease.restoring:
            self.superseded |= {*self.owners} - {lease.cluster_id}
            self.owners = [lease.cluster_id]
        assert lease.latest_number >= self.last_recorded
        self.data, self.written_at, self.last_recorded = lease.encode(), self.now, lease.latest_number

    def lead(self, cluster):
        """A leader of one term, which never learns that it was deposed."""
        me, watch = cluster["as"], LeaseWatch(STALE_S)
        while True:
            with suppress(LeaseRefusedError, NoAnswerError):
                if me.is_empty:
                    me = yield from self.restore(cluster, me, watch)
                elif self.random.random() < 0.7:
                    yield from self.write(me, watch)
                else:
                    yield from self.back_up(me, watch)
                    if self.random.random() < 0.1:
                        yield from self.write(me, watch, lambda lease, _: replace(lease, released=True))
                        return
            yield

    def restore(self, cluster, me, watch):
        _, backups = yield from self.write(me, watch)
        yield
        if cluster["as"].term != me.term:  # Raft takes no step of a deposed leader
            return me
        name, number = (backups[-1].name, backups[-1].number) if backups else ("", 0)
        yield from self.write(evolve(me, restored=name), watch)
        assert number >= self.last_recorded, "a cluster serves without the latest backup"
        self.seen["restores"] += bool(backups)
        cluster["restored"], cluster["as"] = number, evolve(cluster["as"], is_empty=False)
        return evolve(me, is_empty=False)

    def back_up(self, me, watch):
        lease, _ = yield from self.write(me, watch, numbered)
        reign, new = self.reign, backup(lease.number, me.cluster_id)
        yield
        assert all(one.number != new.number for one in self.files)
        self.seen["late uploads"] += reign < max(self.files.values(), default=0)
        self.files[new] = reign
        reigns = [self.files[one] for one in self.listing()]
        assert reigns == sorted(reigns), "an earlier owner's backup is on top of its successor's"
        yield from self.write(me, watch, lambda lease, _: recorded(lease, new))
        yield
        for old in surplus([one for one in self.listing() if one.number <= new.number], 1, me.cluster_id):
            yield
            self.files.pop(old, None)
        assert self.listing()[-1].number >= self.last_recorded, "the latest backup was pruned"

    def start(self, me):
        cluster = {"as": me}
        self.processes[self.lead(cluster)] = [cluster, self.now]
        return cluster

    def found(self, servers=None):
        number = next(self.ids)
        servers = servers or (f"{number}a", f"{number}b", f"{number}c")
        return self.start(evolve(FOUNDERS, cluster_id=f"{number:08x}", term=1, servers=servers))

    def disturb(self):
        if not self.processes:
            self.found()
        process = self.random.choice([*self.processes])
        cluster = self.processes[process][0]
        me = cluster["as"]
        match self.random.choice(["pause", "pause", "kill", "kill", "elect", "recover", "found", "plan anew"]):
            case "pause":
                self.processes[process][1] = self.now + self.random.uniform(5, 4 * STALE_S)
            case "kill":
                del self.processes[process]
            case "elect":
                cluster["as"] = evolve(me, term=me.term + 1)
                self.processes[self.lead(cluster)] = [cluster, self.now]
            case "recover":
                successor = f"{next(self.ids):08x}"
                del self.processes[process]
                self.start(evolve(me, cluster_id=successor, term=me.term + 1_000_000, servers=me.servers[:1]))
            case "plan anew" if me.is_empty:
                del self.processes[process]
                self.found((*me.servers[:2], f"{next(self.ids)}d"))
            case "found":
                self.found()

    def run(self, seconds):
        for _ in range(2 * seconds):
            self.now += 0.5
            if not self.is_calm and self.random.random() < 0.03:
                self.disturb()
            for process in self.random.sample([*self.processes], len(self.processes)):
                if self.processes[process][1] <= self.now and next(process, "ended") == "ended":
                    del self.processes[process]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seeds", [(0, 1, 2, 15), range(40)], ids=["few", "many"])
def test_no_history_puts_an_older_backup_on_top_or_keeps_founders_out(seeds):
    """Each seed has 15 minutes of trouble, and then new founders."""
    seen = Counter()
    for seed in seeds:
        world = World(seed)
        world.found()
        world.run(900)
        world.processes.clear()
        world.is_calm, latest = True, world.listing()[-1:]
        last = world.found()
        world.run(int(STALE_S) + 10)
        assert last.get("restored") == (latest[0].number if latest else 0), f"seed {seed}"
        seen += world.seen
    wanted = {"lost races", "lost answers", "taken by founders", "taken with data", "restores", "late uploads"}
    assert wanted <= seen.keys(), seen


@pytest.mark.parametrize("successor", [FOUNDERS, evolve(OLD, cluster_id="recovered", term=4)])
def test_a_named_lease_passes_only_to_that_name(successor):
    """A leader without the name keeps it.  A successor without it would pass the backups on to any other."""
    named = take(OLD, take(evolve(OLD, cluster_name="production")))
    for other in ("staging", "", "staging:test"):
        with pytest.raises(LeaseRefusedError, match="--cluster-name production to adopt"):
            take(evolve(successor, cluster_name=other), named)
    assert take(evolve(successor, cluster_name="production"), named).cluster_name == "production"
    assert take(evolve(successor, cluster_name="production:shop"), named).cluster_name == "shop"
    assert take(evolve(successor, cluster_name="shop")).cluster_name == "shop"
