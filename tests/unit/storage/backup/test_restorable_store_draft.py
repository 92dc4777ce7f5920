"""A backup replaces the keys of the store at one entry, whatever clients write meanwhile."""

from random import Random
from unittest import mock

import pytest
from msgspec.structs import replace

from storage.backup import restorable_store
from storage.backup.restorable_store import RestorableStore
from storage.backup.staging import IDLE_MS, BeginUpload, BuildUpload, CommitUpload, StorePlan, UploadPart
from storage.backup.store_draft import PartContent, encode_part
from storage.envelope import MALFORMED, RAW, RESTORE
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.index_entries import IndexDefinition
from storage.kv.messages.index_entries import IndexPart as Attribute
from storage.kv.messages.keys import ALL_KEYS, prefix_span
from storage.kv.messages.protocol import Delete, Grant, Put, Revoke, decode_result, encode
from storage.kv.state import index_maps, indexes, keyspace, overdue, sorter
from storage.kv.state.keyspace import PLAUSIBLE_US
from storage.kv.state.stored_values import first_head, next_stored, value_of
from storage.kv.store import KeyValueStore
from tests.support.tiny_pages import use_tiny_pages
from transport.protocol import encode_payload

NOW = PLAUSIBLE_US.start
PLAN = StorePlan("overwrite", NOW, NOW, NOW)
RECORD = first_head(1) + b"saved"
LEASED = next_stored(None, 1, b"saved", 77)
TABLE = "replicated/shop/main/orders/"
SAVED, LIVE, LATE = (IndexDefinition([Attribute(name)]) for name in "abc")


def made(level=3):
    """An empty store."""
    machine = RestorableStore(KeyValueStore())
    machine.at_cluster_level(level)
    return machine


def run(machine, command):
    """The result of a client's command."""
    return decode_result(machine.apply(RAW + encode(command))[1:])


def send(machine, *some):
    """The answer to the last step."""
    return [machine.apply(RESTORE + encode_payload(step)) for step in some][-1].removeprefix(RESTORE)


def steps(*parts, **plan):
    """A whole restore."""
    begin = BeginUpload(1, "KeyValueStore", len(parts), 0, replace(PLAN, **plan))
    return [
        begin,
        *(UploadPart(1, number, encode_payload(part)) for number, part in enumerate(parts)),
        CommitUpload(1, False),
    ]


def content(machine):
    """Each key's record and lease."""
    keys = machine.inner.keyspace
    leases = {key: lease.id for lease in keys.leases for key in lease.keys}
    return {key: (record, leases.get(key, 0)) for key, record in keys.stored_values.freeze()}


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("mode", ["overwrite", "replace"])
@pytest.mark.parametrize("seed", range(4))
def test_the_result_follows_from_the_backup_and_the_store_at_the_commit(mode, seed):
    """A second server starts from a snapshot before each step, gets each step twice, and ends the same."""
    rng, machine = Random(seed), made()
    leases = [run(machine, Grant(60_000)).lease for _ in range(3)]
    names = [b"%04d" % number for number in range(1_500)]
    saved = {key: rng.choice([(RECORD, 0), (LEASED, 77)]) for key in sorted(rng.sample(names, 900))}
    thirds = ([*saved][at : at + 300] for at in (0, 300, 600))
    parts = [PartContent(keys, [saved[key][0] for key in keys], {77: 5_000}) for keys in thirds]
    for number, step in enumerate(steps(*parts, mode=mode)):
        for key in map(bytes.decode, rng.sample(names, 400)):
            run(machine, Delete(key) if rng.random() < 0.3 else Put(key, b"live", rng.choice([0, 0, *leases])))
            machine.advance(machine.time_ms + 1)
        if number == 2:
            run(machine, Revoke(leases.pop()))
        before, other = content(machine), made()
        other.restore(machine.snapshot())
        answer = send(machine, step)
        assert send(other, step, step) == answer
        assert [*other.compared_state()] == [*machine.compared_state()]
        assert isinstance(step, CommitUpload) or content(machine) == before

    staying = {key: one for key, one in before.items() if one[1] or mode != "replace"}
    expected = saved | staying | {key: one for key, one in saved.items() if not one[1]}
    keys = machine.inner.keyspace
    assert content(machine) == expected
    assert int(answer) == len(before.keys() - expected.keys())
    assert keys.size == keys.stored_values.size()
    assert keys.revision == keys.compacted > NOW
    machine.advance(machine.time_ms + 5_000)
    assert content(machine) == {key: one for key, one in expected.items() if one[1] != 77}


@pytest.mark.parametrize(
    ("some", "words"),
    [
        (steps(PartContent([b"b", b"a"], [RECORD] * 2)), b"impossible"),
        (steps(PartContent([b"a"], [RECORD]), PartContent([b"a"], [RECORD])), b"impossible"),
        (steps(PartContent([b""], [RECORD])), b"impossible"),
        (steps(PartContent([b"a"], [])), b"impossible"),
        (steps(PartContent([b"a"], [b"\x81"])), b"impossible"),
        (steps(PartContent([b"a"], [LEASED])), b"impossible"),
        (steps(PartContent([b"a"], [first_head(NOW + 1)])), b"impossible"),
        (steps("nonsense"), b"impossible"),
        (steps(PartContent([b"a"], [next_stored(None, 1, b"", 1)], {1: 5_000})), b"lease id"),
        (steps(first_revision=1), b"used a revision"),
        (steps(PartContent([b"a"], [RECORD]), quota=20), b"is full"),
        (steps(PartContent([b"old"], [RECORD]), mode="add"), b"exists already"),
        ([BeginUpload(1, "Guests", 0, 0)], b"another app"),
    ],
)
def test_a_refused_restore_changes_nothing(some, words):
    """Neither keys nor leases nor the revision."""
    machine = made()
    run(machine, Put("old", b"", run(machine, Grant(5_000)).lease))
    before = [*machine.inner.snapshot()]
    assert words in send(machine, *some)
    assert [*machine.inner.snapshot()] == before


def test_keys_without_revisions_are_written_as_by_a_put():
    """They come from the backup of an earlier release. An equal key is left alone."""
    machine = made()
    run(machine, Put("equal", b"saved"))
    run(machine, Put("other", b""))
    send(machine, *steps(PartContent([b"equal", b"other"], [first_head(NOW) + b"saved"] * 2), mode="replace"))
    put = next_stored(first_head(2), NOW, b"saved", wide=True)
    assert content(machine) == {b"equal": (RECORD, 0), b"other": (put, 0)}


@pytest.mark.parametrize("mode", ["overwrite", "replace"])
@pytest.mark.parametrize("level_7_from", [0, 3, 5, None])
def test_no_counter_of_new_keys_goes_back_from_level_7_on(mode, level_7_from, monkeypatch):
    """A second server starts from a snapshot before each step. Programs take new blocks during the upload."""
    monkeypatch.setattr(restorable_store, "PART_KEYS_MAX", 2)
    saved = {"behind": b"90", "damaged": b"5", "raised": b"50", "used": b"9"}
    live = {"behind": b"32", "damaged": b"many", "new": b"32", "raised": b"32", "used": b"64"}

    def counter(table):
        return f"replicated/shop/main/.keys/{table}"

    machine, level = made(6), 6
    for table, value in live.items():
        run(machine, Put(counter(table), value))
    part = PartContent(
        [counter(table).encode() for table in saved], [first_head(1) + value for value in saved.values()]
    )
    *upload, _ = steps(part, PartContent(), PartContent(), PartContent(), mode=mode)
    for number, step in enumerate([*upload, CommitUpload(1, True)]):
        if number == level_7_from:
            machine.at_cluster_level(level := 7)
        if number == 4:
            run(machine, Put(counter("raised"), b"288"))
        other = made(level)
        other.restore(machine.snapshot())
        assert send(other, step) == send(machine, step)
        assert [*other.compared_state()] == [*machine.compared_state()]

    kept = {"new": b"32", "raised": b"288", "used": b"64"} if level == 7 else {}
    expected = (live if mode == "overwrite" else {}) | saved | kept
    assert {key.decode(): value_of(record) for key, (record, _) in content(machine).items()} == {
        counter(table): value for table, value in expected.items()
    }


def test_an_abandoned_restore_is_dropped_and_level_2_knows_none():
    """The leader learns when to append the entry that drops it."""
    machine, (*upload, commit) = made(), steps(PartContent([b"a"], [RECORD]))
    send(machine, *upload)
    assert machine.next_end_ms == IDLE_MS
    machine.advance(IDLE_MS)
    assert b"run it again" in send(machine, commit)
    assert send(made(2), *upload).startswith(MALFORMED)


def order(rng):
    """A row for all three indexes."""
    return b'{"a":%d,"b":%d,"c":%d}' % (*rng.sample(range(50), 3),)


def orders(rng):
    """A part with a table and the definition of its index."""
    rows = {f"{TABLE}{number:03}": order(rng) for number in range(400)} | {SAVED.key(TABLE): SAVED.value}
    return PartContent([key.encode() for key in rows], [first_head(1) + value for value in rows.values()])


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("level", [6, 7])
@pytest.mark.parametrize("mode", ["overwrite", "replace"])
def test_indexes_are_ready_at_the_commit_whatever_is_written_and_whenever_a_server_starts(mode, level, monkeypatch):
    """The store's own index is half built meanwhile. One that is defined late must not hold up the commit."""
    monkeypatch.setattr(indexes, "STEP_ROWS_MAX", 100)
    rng, machine = Random(1), made(level)
    lease = run(machine, Grant(60_000)).lease
    for number in range(300, 600):
        run(machine, Put(f"{TABLE}{number}", order(rng)))
    run(machine, Put(LIVE.key(TABLE), LIVE.value))
    *upload, commit = steps(orders(rng), mode=mode)
    count, servers = send(machine, *upload, BuildUpload(1)), [machine]
    run(machine, Put(LATE.key(TABLE), LATE.value, lease))
    for _ in range(int(count)):
        servers.append(made(level))
        servers[-1].restore(machine.snapshot())
        keys = [f"{TABLE}{number}" for number in rng.sample(range(300, 700), 40)]
        writes = [Delete(key) if rng.random() < 0.3 else Put(key, order(rng), rng.choice([0, lease])) for key in keys]
        for server in servers:
            for write in writes:
                run(server, write)
            assert send(server, BuildUpload(1)) == count

    assert len({send(server, commit) for server in servers}) == 1 < int(count)
    rows = {key: record for key, (record, _) in content(machine).items() if key.startswith(TABLE.encode())}
    for server in servers:
        kept = server.inner.keyspace.indexes
        assert [*kept.building] == [LATE.key(TABLE).encode()]
        for definition in [SAVED] if mode == "replace" else [SAVED, LIVE]:
            index = kept.get(definition.key(TABLE).encode())
            assert [*dict(index.entries.freeze())] == sorted(dict(index.sort_keys(rows.items())))
        assert [*server.compared_state()] == [*machine.compared_state()]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_pages_and_restarts_change_nothing_while_rows_expire_amid_a_build_and_a_restore(seed, monkeypatch):
    monkeypatch.setattr(indexes, "AT_ONCE_ROWS", 5)
    monkeypatch.setattr(indexes, "STEP_ROWS_MAX", 40)
    monkeypatch.setattr(sorter, "RUN_BYTES", 2_000)
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 2)

    def story(restarts):
        rng, machine = Random(seed), made(6)
        *upload, commit = steps(orders(rng), mode=("overwrite", "replace")[seed % 2])
        plan = [None] * 4 + upload + [BuildUpload(1)] * rng.randrange(1, 15) + [commit] + [None] * 15
        defined_at = {rng.randrange(len(plan) - 12): definition for definition in (LIVE, LATE)}
        for now, step in enumerate(plan):
            machine.advance(now)
            machine.advance_wall(NOW // 1000 + now)
            keys = [f"{TABLE}{number}" for number in rng.sample(range(300, 500), 30)]
            writes = {key: order(rng) for key in keys[:24]} | dict.fromkeys(keys[24:])
            yield run(machine, TimedCommit(writes=writes, expiries={key: rng.randrange(1, 9) for key in keys[:12]}))
            if definition := defined_at.get(now):
                run(machine, Put(definition.key(TABLE), definition.value))
            yield step and send(machine, step)
            if now in restarts:
                machine, snapshot = made(6), machine.snapshot()
                machine.restore(snapshot)
            yield [*machine.compared_state()]
            store = machine.inner.keyspace
            for key, entries in store.indexes.frozen()[0].maps():
                places = dict(store.indexes.get(key).sort_keys(store.pairs(prefix_span(TABLE.encode()))))
                shown = overdue.view_of(entries, store.overdue_ms)
                assert ([*dict(shown.pairs(*ALL_KEYS))], shown.count(*ALL_KEYS)) == (sorted(places), len(places))
        assert store.overdue_ms
        assert (SAVED.key(TABLE).encode(), None) in store.indexes.rows()

    plain = [*story(())]
    use_tiny_pages(monkeypatch)
    assert [*story(range(seed % 3, 100, 3))] == plain


def test_the_announced_steps_leave_the_commit_nothing_to_build_and_no_part_is_kept(monkeypatch):
    monkeypatch.setattr(indexes, "STEP_ROWS_MAX", 20)
    machine, (*upload, commit) = made(6), steps(orders(Random(1)))
    count = int(send(machine, *upload, BuildUpload(1)))
    send(machine, *[BuildUpload(1)] * (count - 1))
    assert not any(machine._staging.upload.parts)

    monkeypatch.delattr(indexes.TableIndex, "merge")
    assert send(machine, commit) == b"0"
    assert machine.inner.keyspace.indexes.rows() == [(SAVED.key(TABLE).encode(), None)]


def test_compressed_parts_and_builds_wait_for_level_6():
    part = orders(Random(1))
    (begin, plain, commit), packed = steps(part), encode_part(part, 6)
    huge = encode_part(PartContent([b"a"], [RECORD + bytes(5 << 20)]), 6)
    assert send(made(6), begin, UploadPart(1, 0, packed), commit) == b"0"
    for level, data in (5, packed), (6, packed[:-9]), (6, packed[:4]), (6, huge):
        assert b"impossible" in send(made(level), begin, UploadPart(1, 0, data))
    assert send(made(6), begin, BuildUpload(1)) == send(made(6), begin, commit) != b"0"

    old = made(5)
    assert send(old, begin, plain, BuildUpload(1)).startswith(MALFORMED)
    snapshot = b"".join(old.snapshot())
    assert snapshot[8:].startswith(encode_payload([{}, [begin, IDLE_MS, False, []], 1]))
    assert plain.data in snapshot


def instances(count, rng):
    """The keys of small instances with two indexes each."""
    pairs = {}
    for number in range(count):
        table = f"replicated/shop/{number:04}/orders/"
        pairs |= {f"{table}{row}": order(rng) for row in range(3)}
        pairs |= {one.key(table): one.value for one in (SAVED, LIVE)}
    return dict(sorted(pairs.items()))


def part_of(pairs):
    return PartContent([key.encode() for key in pairs], [first_head(1) + value for value in pairs.values()])


def test_no_step_of_a_restore_looks_at_all_indexes(monkeypatch):
    machine, (*upload, commit) = made(7), steps(part_of(instances(500, Random(1))))
    send(machine, *upload)
    made_indexes = mock.Mock(side_effect=indexes.TableIndex)
    monkeypatch.setattr(indexes, "TableIndex", made_indexes)
    sent, needed, most = 0, 1, 0

    while sent < needed:
        made_indexes.reset_mock()
        sent, needed = sent + 1, int(send(machine, BuildUpload(1)))
        most = max(most, made_indexes.call_count)
    made_indexes.reset_mock()
    send(machine, commit)

    assert (most, made_indexes.call_count) == (2 * restorable_store.SURVEYED_KEYS_MAX, 0)
    assert [next_row for _, next_row in machine.inner.keyspace.indexes.rows()] == [None] * 1_000


def test_a_commit_after_too_few_builds_leaves_the_indexes_for_later():
    """The command of 0.6.0 goes by the first answer alone."""
    machine, (*upload, commit) = made(7), steps(part_of(instances(200, Random(1))))
    count = int(send(machine, *upload, BuildUpload(1)))

    assert send(machine, *[BuildUpload(1)] * (count - 1), commit) == b"0"
    assert len(machine.inner.keyspace.indexes.building) == 400


@pytest.mark.parametrize("seed", range(6))
def test_servers_agree_on_the_indexes_however_definitions_change_amid_a_restore(seed, monkeypatch):
    """The cluster may also rise to level 7 meanwhile, and tables have more definitions than places."""
    monkeypatch.setattr(restorable_store, "SURVEYED_KEYS_MAX", 3)
    monkeypatch.setattr(indexes, "INDEXES_MAX", 2)
    monkeypatch.setattr(index_maps, "OPEN_MAX", 2)
    rng, level = Random(seed), 6 + bool(seed)
    servers = [made(level)]
    lease = run(servers[0], Grant(60_000)).lease
    *upload, commit = steps(part_of(instances(8, rng)), mode=("overwrite", "replace")[seed % 2])
    sent, needed = 1, int(send(servers[0], *upload, BuildUpload(1)))
    while sent < max(needed, 5):
        servers.append(made(7))
        servers[-1].restore(servers[0].snapshot())
        writes = []
        for _ in range(8):
            table, definition = f"replicated/shop/{rng.randrange(10):04}/orders/", rng.choice((SAVED, LIVE, LATE))
            key, value = rng.choice(((definition.key(table), definition.value), (f"{table}1", order(rng))))
            writes.append(Delete(key) if rng.random() < 0.3 else Put(key, value, rng.choice([0, lease])))
        for server in servers:
            server.at_cluster_level(7)
            for write in writes:
                run(server, write)
        (answer,) = {send(server, BuildUpload(1)) for server in servers}
        sent, needed = sent + 1, int(answer)

    assert len({send(server, commit) for server in servers}) == 1
    assert len({b"".join(server.compared_state()) for server in servers}) == 1
    keys = servers[0].inner.keyspace
    ready = {key for key, next_row in keys.indexes.rows() if next_row is None}
    assert ready
    assert {*dict(keys.indexes.rows())} == {*dict(indexes.Indexes.found_in(keys.stored_values, 7).rows())}
    for index in map(keys.indexes.get, ready):
        assert [*dict(index.entries.freeze())] == sorted(dict(index.sort_keys(keys.pairs(prefix_span(index.table)))))


@pytest.mark.parametrize(("first_level", "last_level"), [(6, 6), (6, 7), (7, 7)])
def test_a_restore_builds_the_indexes_of_the_level_at_its_first_build(first_level, last_level, monkeypatch):
    """At level 6 it takes as many steps as a server that does not know the index. The level may rise meanwhile."""
    monkeypatch.setattr(indexes, "STEP_ROWS_MAX", 50)
    caseless = IndexDefinition([Attribute("a", "caseless")])

    def begun(definition):
        pairs = {f"{TABLE}{number}": b'{"a":"x"}' for number in range(100, 400)} | {caseless.key(TABLE): definition}
        part = PartContent([key.encode() for key in pairs], [first_head(1) + value for value in pairs.values()])
        machine, (*upload, commit) = made(first_level), steps(part)
        return machine, int(send(machine, *upload, BuildUpload(1))), commit

    machine, count, commit = begun(caseless.value)
    assert (count == begun(b"unknown")[1]) == (first_level == 6)
    machine.at_cluster_level(last_level)
    other = made(last_level)
    other.restore(machine.snapshot())
    for server in (machine, other):
        send(server, *[BuildUpload(1)] * count, commit)
        index = server.inner.keyspace.indexes.get(caseless.key(TABLE).encode())
        assert (index is not None, bool(index and index.next_row is None)) == (last_level == 7, first_level == 7)
    assert [*other.compared_state()] == [*machine.compared_state()]
