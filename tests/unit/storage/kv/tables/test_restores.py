"""The store replaces one instance in steps, and no call sees a mixture."""

from io import BytesIO
from random import Random

import pytest

from commands.exports.rows import ExportRow
from commands.restore.instance_parts import PackedParts
from commands.restore.instance_patches import Patches
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.catalog_protocol import Browse
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.commit_protocol import BEING_DELETED, Commit, CommitConflict, Fetch, Fetched, TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.layout import RESTORES
from storage.kv.messages.restore_protocol import InstancePatch, PatchInstance, RestoreInstance, encode_instance_part
from storage.kv.state.stored_values import deadline_of, value_of
from storage.kv.store import BackgroundWork, KeyValueStore
from storage.kv.tables.restores import HOLD_MS, IDLE_MS
from storage.levels import INSTANCE_RESTORE_LEVEL, LEVEL

ACME, OTHER = "replicated/desk/acme/", "replicated/desk/other/"
INDEX = IndexDefinition([IndexPart("n", "plain")])
START_MS = 1_800_000_000_000


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr("storage.kv.tables.restores.STEP_KEYS_MAX", 3)
    monkeypatch.setattr("commands.restore.instance_parts.PART_ROWS_MAX", 7)
    monkeypatch.setattr("commands.restore.instance_parts._PART_ITEMS", 2)
    monkeypatch.setattr("storage.kv.state.keyspace.EXPIRED_KEYS_MAX", 2)


def new_store(level=LEVEL):
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.has_scheduler = True
    return store


class Replicas:
    """Two stores with one log. The second can start again from a snapshot."""

    def __init__(self, level=LEVEL):
        self.stores, self.time_ms = [new_store(level), new_store(level)], 0
        self.wait(1)

    @property
    def keys(self):
        return self.stores[0].keyspace

    def wait(self, passed_ms):
        self.time_ms += passed_ms
        for store in self.stores:
            store.advance(self.time_ms)
            store.advance_wall(START_MS + self.time_ms)

    def run(self, command):
        first, second = (store.apply(kv.encode(command)) for store in self.stores)
        assert first == second
        return kv.etcd_result(first) if isinstance(command, etcd.DeleteRangeRequest) else kv.decode_result(first)

    def step(self, work=BackgroundWork.RESTORE):
        for store in self.stores:
            store.take_background_step(work)

    def finish(self):
        while backlog := self.stores[0].background_work():
            self.step(backlog[0])
        assert b"".join(self.stores[0].compared_state()) == b"".join(self.stores[1].compared_state())

    def restart(self):
        store = new_store()
        store.restore(self.stores[1].snapshot())
        self.stores[1] = store

    def write(self, writes, **expiries):
        return self.run(TimedCommit(writes=writes, **expiries))

    def upload(self, rows, upload=1):
        """Returns the commit."""
        parts = PackedParts(BytesIO(), ACME, sorted(ExportRow(ACME + key, *row) for key, row in rows.items()))
        assert isinstance(self.run(RestoreInstance(ACME, upload, "begin")), kv.Changed)
        for number, data in enumerate(parts):
            for _ in range(2):
                assert isinstance(self.run(RestoreInstance(ACME, upload, "part", number, data)), kv.Changed)
        return RestoreInstance(ACME, upload, "commit", len(parts))

    def rows(self, prefix=ACME):
        pairs = self.keys.pairs(prefix_span(prefix.encode()))
        return {key.decode().removeprefix(prefix): (value_of(record), deadline_of(record)) for key, record in pairs}

    def waits(self, prefix, revision=None):
        """Whether a fetch has to wait, on each server."""
        query = kv.encode(Fetch([prefix + "t/01"], [], [], revision))
        answers = [kv.decode_result(store.read(query)) for store in self.stores]
        assert all(isinstance(answer, Fetched) or answer.revision == BEING_DELETED for answer in answers)
        return [not isinstance(answer, Fetched) for answer in answers]


def random_state(rng):
    """Rows, some of which expire, and delayed jobs. Each job has its own value."""
    rows = {}
    for table in "t", "zählung":
        for number in rng.sample(range(40), rng.randrange(30)):
            rows[f"{table}/{number:02d}"] = b'{"n":%d}' % rng.randrange(3), rng.choice((0, 0, 5, 40, 90_000))
    for _ in range(rng.randrange(8)):
        token = rng.getrandbits(40)
        rows[f"~queue/q/delayed/{token}/"] = b"%d" % token, rng.choice((1, 10, 30, 60))
    return rows


@pytest.mark.parametrize("seed", range(25))
def test_an_instance_ends_as_its_backup_whatever_expires_and_restarts_meanwhile(seed):
    rng, replicas = Random(seed), Replicas()
    present, old = random_state(rng), random_state(rng)
    for prefix in ACME, OTHER:
        writes = {prefix + key: value for key, (value, _) in present.items()} | {INDEX.key(prefix + "t/"): INDEX.value}
        replicas.write(writes, expiries={prefix + key: in_ms for key, (_, in_ms) in present.items()})
    commit = replicas.upload({key: (value, in_ms and START_MS + in_ms) for key, (value, in_ms) in old.items()})
    before, mixed = replicas.keys.revision, []
    while isinstance(replicas.run(commit), CommitConflict):
        mixed.append(replicas.keys.revision)
        assert (replicas.waits(ACME), replicas.waits(OTHER)) == ([True] * 2, [False] * 2)
        assert isinstance(replicas.write({ACME + "t/01": b"lost"}), CommitConflict)
        assert isinstance(replicas.write({OTHER + "count": 1}), kv.Changed)
        replicas.wait(rng.randrange(4))
        replicas.step(rng.choice((BackgroundWork.RESTORE, BackgroundWork.RESTORE, BackgroundWork.EXPIRY)))
        if rng.random() < 0.1:
            replicas.restart()
    assert all(replicas.waits(ACME, revision) == [True] * 2 for revision in mixed)
    assert replicas.waits(ACME) == replicas.waits(ACME, before) == [False] * 2

    replicas.wait(1_000)
    replicas.finish()
    rows = replicas.rows()
    lasting = {key: (value, in_ms and START_MS + in_ms) for key, (value, in_ms) in old.items() if in_ms in (0, 90_000)}
    assert {key: row for key, row in rows.items() if not key.startswith(("q/", "~index"))} == lasting
    jobs = sorted(value for key, (value, _) in old.items() if key.startswith("~queue"))
    assert sorted(value for value, _ in replicas.rows(ACME + "q/").values()) == jobs
    index = replicas.keys.indexes.get(INDEX.key(ACME + "t/").encode())
    assert len(index.entries) == len(replicas.rows(ACME + "t/"))
    assert replicas.rows(OTHER)["count"][0] == b"%d" % len(mixed)
    assert [*replicas.rows(RESTORES)] == ["plans/desk/acme/"]


def test_counters_only_rise_and_claims_end():
    replicas = Replicas()
    replicas.write({ACME + ".keys/t": b"90", ACME + ".keys/u": b"1", ACME + ".keys/new": b"5", ACME + "q/1": b"7"})
    claim, _ = replicas.run(Claim(ACME + "q/", 60_000, ["token"])).items["token"]
    old = {".keys/t": (b"10", 0), ".keys/u": (b"20", 0), f"~queue/q/claimed/{claim}": (b"7", 60_000)}
    replicas.run(replicas.upload(old))
    assert "being restored" in replicas.run(Claim(ACME + "q/", 60_000, renewals=[claim])).message
    replicas.finish()
    assert replicas.rows() == {
        ".keys/new": (b"5", 0),
        ".keys/t": (b"90", 0),
        ".keys/u": (b"20", 0),
        "q/1~lost": (b"7", 0),
    }
    assert replicas.run(Claim(ACME + "q/", 60_000, renewals=[claim])).lost == [claim]


def test_a_call_that_has_read_the_state_before_loses_only_if_its_rows_differ():
    replicas = Replicas()
    revision = replicas.write({ACME + "same": b"1", ACME + "changed": b"2"}).revision
    replicas.run(replicas.upload({"same": (b"1", 0), "changed": (b"1", 0)}))
    replicas.finish()
    assert isinstance(replicas.run(Commit(revision, [ACME + "changed"], writes={ACME + "a": b""})), CommitConflict)
    assert isinstance(replicas.run(Commit(revision, [ACME + "same"], writes={ACME + "a": b""})), kv.Changed)


def test_a_killed_command_changes_nothing_and_leaves_nothing():
    replicas = Replicas()
    replicas.write({ACME + "a": b"1"})
    commit = replicas.upload({"a": (b"0", 0)})
    replicas.run(RestoreInstance(ACME, 1, "hold"))
    assert isinstance(replicas.write({ACME + "a": b"2"}), CommitConflict)
    assert replicas.run(Claim(ACME + "q/", 60_000, ["token"])).drained
    replicas.wait(HOLD_MS)
    replicas.write({ACME + "a": b"2"})
    replicas.wait(IDLE_MS)
    replicas.finish()
    assert replicas.run(commit).code == "not_found"
    assert replicas.rows("") == {ACME + "a": (b"2", 0)}


def test_a_new_upload_replaces_an_unfinished_one_but_waits_for_a_committed_one():
    replicas = Replicas()
    first, second = replicas.upload({"a": (b"1", 0)}, 1), replicas.upload({"b": (b"2", 0)}, 2)
    assert replicas.run(first).code == "not_found"
    replicas.run(second)
    assert isinstance(replicas.run(RestoreInstance(ACME, 3, "begin")), CommitConflict)
    assert isinstance(replicas.run(RestoreInstance(ACME, 2, "abort")), CommitConflict)
    replicas.finish()
    replicas.write({ACME + "later": b"3"})
    assert isinstance(replicas.run(second), kv.Changed)
    replicas.finish()
    assert replicas.rows() == {"b": (b"2", 0), "later": (b"3", 0)}


def test_a_restore_and_a_large_delete_wait_for_each_other(monkeypatch):
    monkeypatch.setattr(etcd, "VISITS_MAX", 4)
    replicas, rows = Replicas(), {f"t/{number:02d}": (b"1", 0) for number in range(20)}
    replicas.write({ACME + key: value for key, (value, _) in rows.items()})
    delete, commit = etcd.DeleteRangeRequest(*prefix_span(ACME.encode())), replicas.upload(rows)
    replicas.run(delete)
    assert isinstance(replicas.run(commit), CommitConflict)
    assert BackgroundWork.RESTORE not in replicas.stores[0].background_work()
    replicas.finish()
    replicas.run(commit)
    replicas.step()
    assert replicas.run(delete).next == delete.key
    replicas.finish()
    assert replicas.rows() == rows


@pytest.mark.parametrize(
    "command",
    [
        RestoreInstance("replicated/desk/", 1, "begin"),
        RestoreInstance(ACME + "t/", 1, "begin"),
        RestoreInstance(ACME, 1, "part", 0, b"no part"),
        RestoreInstance(ACME, 1, "part", 1),
        RestoreInstance(ACME, 1, "commit", 0),
        RestoreInstance(ACME, 1, "commit", 1),
    ],
)
def test_a_bad_step_changes_nothing(command):
    replicas = Replicas()
    revision = replicas.run(RestoreInstance(ACME, 1, "begin")).revision
    assert replicas.run(command).code == "bad_request"
    assert replicas.keys.revision == revision


def test_the_status_page_lists_no_class_for_a_restore():
    replicas = Replicas()
    replicas.write({ACME + "a": b"1"})
    replicas.upload({"a": (b"0", 0)})
    catalog = kv.decode_result(
        replicas.stores[0].read(kv.encode(Browse(of="names", prefix="replicated/", within=[""])))
    )
    assert len(catalog.groups) == 1


def test_a_lower_level_does_not_know_the_command():
    assert Replicas(INSTANCE_RESTORE_LEVEL - 1).run(RestoreInstance(ACME, 1, "begin")).code == "bad_request"


# --- patches ----------------------------------------------------------------------------------------------------------


class Patching:
    """Restores ACME with patches of its tables "a" and "t". `meanwhile` is called before each of the client's reads."""

    def __init__(self, replicas, rows, meanwhile=lambda: None):
        self.replicas, self.sent = replicas, 0
        self.backup = PackedParts(BytesIO(), ACME, sorted(ExportRow(ACME + key, *row) for key, row in rows.items()))
        self.patches = Patches(lambda query: meanwhile() or replicas.stores[0].read(query), ACME, "at", self.backup)
        self.step("begin")
        self.send(self.patches.of_differences())
        self.send(self.backup.of_waiting_items())

    def step(self, step, **fields):
        return self.replicas.run(PatchInstance(ACME, 1, step, **fields))

    def send(self, parts):
        for data in parts:
            assert isinstance(self.step("part", number=self.sent, data=data), kv.Changed)
            self.sent += 1

    def hold(self):
        held_at = self.step("hold").revision
        self.send(self.patches.of_changes(until=held_at))
        return held_at

    def commit(self, held_at):
        return self.step("commit", number=self.sent, held_at=held_at)


def steps_until_open(replicas):
    steps = 0
    while replicas.stores[0].background_work():
        replicas.step()
        steps += 1
    return steps


@pytest.mark.parametrize("round_", range(30))
def test_patches_give_the_state_of_the_backup(round_, seed, monkeypatch):
    """Calls change rows during the comparison and after it. Consumers take jobs even during the hold."""
    monkeypatch.setattr("commands.restore.instance_patches.PART_ROWS_MAX", 4)
    monkeypatch.setattr("storage.kv.etcd.etcd_commands.LIST_LIMIT_MAX", 6)
    rng, replicas = Random(seed + round_), Replicas()
    keys = [f"{field}{number:02}" for field in ("a/", "n", "q/", "t/") for number in range(25)]
    backup = {key: (b"old", rng.choice((0, 0, START_MS + 10**6))) for key in rng.sample(keys, 70)}
    replicas.run(replicas.upload(backup, upload=2))
    replicas.finish()

    def change():
        for key in rng.sample(keys, rng.randrange(3)):
            writes = {ACME + key: rng.choice((b"old", b"new", None))}
            replicas.write(writes, expiries=dict.fromkeys(writes, rng.choice((0, 10**5))))

    for _ in range(round_):
        change()
    lease = replicas.run(kv.Grant(10**6)).lease
    leased = rng.choice([*backup])
    replicas.run(kv.Put(ACME + leased, b"old", lease))
    patching = Patching(replicas, backup, change)
    change()
    if round_ % 5 == 0:
        patching.patches.is_following = False
    held_at = patching.hold()
    replicas.run(Claim(ACME + "q/", 10_000, ["token"]))
    assert isinstance(patching.commit(held_at), CommitConflict)
    replicas.step()
    replicas.restart()
    replicas.finish()
    assert replicas.rows() == backup
    assert not replicas.keys.leases.of_key


def test_the_instance_is_closed_for_a_time_that_depends_on_what_differs(monkeypatch):
    monkeypatch.setattr("storage.kv.tables.restores.STEP_KEYS_MAX", 1_000)
    replicas, backup = Replicas(), {f"t/{number:04}": (b"old", 0) for number in range(4_000)}
    replicas.write({ACME + key: b"new" if key.endswith("00") else b"old" for key in backup})
    patching = Patching(replicas, backup)
    patching.commit(patching.hold())
    assert (steps_until_open(replicas), replicas.rows()) == (2, backup)


def test_patches_are_not_committed_after_their_hold_has_ended():
    """A call has changed a row that they leave alone."""
    replicas, backup = Replicas(), {"t/1": (b"old", 0)}
    replicas.write({ACME + "t/1": b"old"})
    patching = Patching(replicas, backup)
    held_at = patching.hold()
    replicas.wait(HOLD_MS)
    replicas.write({ACME + "t/1": b"new"})
    assert patching.commit(held_at).code == "conflict"
    later = patching.hold()
    assert patching.commit(held_at).code == "conflict"
    patching.commit(later)
    replicas.finish()
    assert replicas.rows() == backup


def test_the_tables_are_replaced_whole_if_the_history_is_too_short(monkeypatch):
    replicas, backup = Replicas(), {"t/1": (b"old", 0)}
    replicas.write({ACME + "t/1": b"old"})
    patching = Patching(replicas, backup)
    replicas.write({ACME + "t/1": b"new", ACME + "t/2": b"new"})
    monkeypatch.setattr(replicas.stores[0], "_changes_in", lambda _: kv.Failed("compacted", "too short", 9))
    patching.hold()
    assert not patching.patches.is_following
    patching.commit(0)
    replicas.finish()
    assert replicas.rows() == backup


def test_a_patch_needs_its_own_command_and_ranges_in_order():
    replicas = Replicas()
    replicas.run(RestoreInstance(ACME, 1, "begin"))
    in_order, reverse = (InstancePatch([], b"", [(b"a", b"b"), (b"c", b"d")][::step]) for step in (1, -1))
    assert replicas.run(RestoreInstance(ACME, 1, "part", 0, encode_instance_part(in_order))).code == "bad_request"
    assert replicas.run(PatchInstance(ACME, 1, "part", 0, encode_instance_part(reverse))).code == "bad_request"
