"""What the entries of the log do about background work, from level 8 on and before."""

from random import Random

import pytest

from actors.raft.apply.applier import Applier, numbers_in
from actors.raft.core.entries import as_step, encode_commands
from storage.envelope import OPEN, RAW, SESSION
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.keys import prefix_span
from storage.kv.messages.protocol import etcd_result
from storage.kv.store import BackgroundWork, KeyValueStore
from storage.levels import LEVEL
from storage.sessions import SessionMachine
from transport import protocol

ADS = "replicated/c/i/ads/"
JOBS = "replicated/c/i/~queue/q/delayed/"
MINUTE_MS = 60_000
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(etcd, "VISITS_MAX", 40)
    monkeypatch.setattr("storage.kv.store.ENDED_KEYS_MAX", 10)
    monkeypatch.setattr("storage.kv.state.keyspace.EXPIRED_KEYS_MAX", 10)


def commit(prefix, count, ttl_ms, value=b"1", **fields):
    writes = {f"{prefix}{number}/": value for number in range(count)}
    return TimedCommit(writes=writes, expiries=dict.fromkeys(writes, ttl_ms), **fields)


def ad(words):
    return b'{"words":%a}' % [*range(words)]


class Log:
    """Applies one entry each millisecond."""

    def __init__(self, level=LEVEL):
        self.store = KeyValueStore()
        self.applier = Applier(SessionMachine(self.store))
        self.applier.enter(level)
        self.time_ms = 0

    def apply(self, *envelopes, work=None):
        """Returns the results that are released, by the index of their entry."""
        self.time_ms, index = self.time_ms + 1, self.applier.applied + 1
        entry = encode_commands(envelopes, self.time_ms, self.time_ms)
        self.applier.expect(index, 1, [index])
        self.applier.apply([(as_step(entry, work) if work else entry, index, 1)])
        return {key: result[1:] for key, _, result in self.applier.take_answers()}

    def run(self, command):
        return self.apply(RAW + kv.encode(command)).get(self.applier.applied)

    def write(self, prefix, count, ttl_ms=0, value=b"1"):
        self.run(commit(prefix, count, ttl_ms, value))

    def expire_ads(self, count, value):
        index = IndexDefinition([IndexPart("words", "each:plain")])
        self.run(kv.Put(index.key(ADS), index.value))
        self.write(ADS, count, ttl_ms=1, value=value)
        self.apply()

    def stored(self, prefix):
        return self.store.keyspace.stored_values.count(*prefix_span(prefix.encode()))

    def lease(self, count, ttl_ms=1_000):
        lease = kv.decode_result(self.run(kv.Grant(ttl_ms))).lease
        self.run(kv.Txn([], [kv.Put(f"{lease}/{number}", b"", lease) for number in range(count)], []))
        return lease


@pytest.mark.parametrize(("level", "removed"), [(7, 40 + 10 + 10), (8, 1)])
def test_an_ordinary_entry_takes_no_step_from_level_8_on(level, removed):
    log = Log(level)
    log.write("a", 200)
    log.write("t", 100, ttl_ms=1)
    log.run(kv.Revoke(log.lease(100)))
    log.run(etcd.DeleteRangeRequest(b"a", b"b"))
    before = len(log.store)
    log.run(kv.Delete("none"))
    assert before - len(log.store) == removed


@pytest.mark.parametrize("level", [8, 9])
@pytest.mark.parametrize("prefix", ["rows/", JOBS])
def test_writers_cannot_outrun_the_expiry_even_without_steps(level, prefix):
    log = Log(level)
    for number in range(20):
        log.write(f"{prefix}{number}-", 50, ttl_ms=1)
    assert log.stored(prefix) == 50


@pytest.mark.parametrize(("row", "cost"), [(ad(40), 41), (bytes(20_000), 11)], ids=["indexed", "large"])
def test_a_costly_row_removes_one_small_key_until_the_expiry_is_far_behind_and_moves_no_jobs(row, cost):
    log = Log()
    log.expire_ads(0, b"")
    log.write("rows/", 500, ttl_ms=2)
    log.write(JOBS, 500, ttl_ms=1)
    log.apply()
    jobs = log.stored(JOBS)
    log.write(ADS, 1, HOUR_MS, row)
    assert (500 - log.stored("rows/"), jobs - log.stored(JOBS)) == (1, 1)  # Each entry moves one job.
    log.time_ms += MINUTE_MS
    log.write(ADS, 1, HOUR_MS, row)
    assert (500 - log.stored("rows/"), jobs - log.stored(JOBS)) == (1 + cost, 2)


@pytest.mark.parametrize("row", [ad(40), bytes(80_000)], ids=["indexed", "large"])
@pytest.mark.parametrize("commands", [1, 100])
@pytest.mark.parametrize(("cheap", "level", "most"), [(JOBS, 8, 101), (JOBS, 9, 1), ("rows/", 9, 4)])
def test_cheap_commands_do_not_pay_for_costly_rows_from_level_9_on(cheap, level, most, commands, row):
    log = Log(level)
    log.expire_ads(120, row)
    before = log.stored(ADS)
    log.apply(*(RAW + kv.encode(commit(f"{cheap}{one}-", 100 // commands, HOUR_MS)) for one in range(commands)))
    assert log.stored(cheap) == 100
    assert most - 2 <= before - log.stored(ADS) <= most


@pytest.mark.parametrize(("words", "rows"), [(1, 1), (9, 1), (10, 1), (20, 1), (1, 15)])
def test_far_behind_writers_remove_as_many_rows_and_index_entries_as_they_add(words, rows):
    log = Log()
    log.expire_ads(400, ad(10))
    log.time_ms += MINUTE_MS
    before, commands = log.stored(ADS), 150 * (1 + 10) // ((1 + words) * rows)
    log.apply(*(RAW + kv.encode(commit(f"{ADS}new/{one}-", rows, HOUR_MS, ad(words))) for one in range(commands)))
    assert before + commands * rows - log.stored(ADS) == pytest.approx(150, rel=0.25)


def test_a_mixture_of_cheap_and_costly_writers_cannot_outrun_the_expiry_even_without_steps():
    log, random, rows_each_turn, turn_ms = Log(), Random(0), 30, MINUTE_MS // 3
    log.expire_ads(0, b"")
    for turn in range(80):
        log.time_ms += turn_ms
        tables = enumerate(random.choices([ADS, "rows/"], k=rows_each_turn))
        log.apply(*(RAW + kv.encode(commit(f"{table}{turn}-{row}-", 1, 1, ad(10))) for row, table in tables))
    assert log.stored(ADS) + log.stored("rows/") <= rows_each_turn * (MINUTE_MS // turn_ms + 2)


def test_a_write_that_keeps_a_deadline_pays_but_a_lost_commit_and_lasting_rows_do_not():
    log = Log()
    log.write(f"{ADS}new/", 20, HOUR_MS)
    log.expire_ads(100, ad(10))
    before, update = log.stored(ADS), commit(f"{ADS}new/", 20, HOUR_MS, ad(10), present=["missing"])
    log.apply(RAW + kv.encode(update), RAW + kv.encode(commit("lasting/", 500, 0)))
    assert before - log.stored(ADS) == 1  # Each entry removes one row.
    log.run(TimedCommit(writes=update.writes))
    assert before - log.stored(ADS) == 2 + 20


@pytest.mark.parametrize("backlog", ["rows/", "replicated/c/i/~queue/other/delayed/"])
def test_jobs_join_their_queue_on_time_during_a_mass_expiry(backlog):
    log = Log()
    log.write("replicated/c/i/~queue/q/delayed/", 4, ttl_ms=3)
    log.write(backlog, 100, ttl_ms=1)
    log.apply()
    log.apply()
    assert log.store.has_overdue
    assert log.store.keyspace.count((b"replicated/c/i/q/", b"replicated/c/i/q0")) == 4


def test_a_stream_of_jobs_does_not_stop_a_delete_during_a_mass_expiry():
    log = Log()
    log.write("a", 50)
    log.run(etcd.DeleteRangeRequest(b"a", b"b"))
    log.write("rows/", 100, ttl_ms=1)
    log.write("replicated/c/i/~queue/q/delayed/", 2, ttl_ms=1)
    log.apply(work=BackgroundWork.DELETE)
    assert not log.store.keyspace.sweeps


def test_a_lock_ends_before_a_large_lease_that_has_ended_earlier():
    log = Log()
    large, lock = log.lease(100), log.lease(1, ttl_ms=2_000)
    for work in (None, BackgroundWork.LEASES):
        log.time_ms += 1_000
        log.apply(work=work)
    assert [bool(log.store.keyspace.leases.get(one)) for one in (large, lock)] == [True, False]


def test_a_revoke_waits_only_for_its_own_lease():
    log = Log()
    for lease in (log.lease(100), log.lease(15)):
        assert log.run(kv.Revoke(lease)) is None
    smaller = log.applier.applied
    assert [*log.apply(work=BackgroundWork.LEASES)] == [smaller]


def test_a_repeated_command_does_not_wait_for_the_end_of_a_large_lease():
    log = Log()
    session = log.apply(OPEN + bytes(8))[1]
    commands = protocol.SessionCommands(session=session, first=1, acknowledged=1, commands=[kv.put("key", b"")])
    envelope = SESSION + protocol.encode_commands(commands)
    log.run(kv.Revoke(log.lease(100)))
    log.apply(envelope)
    log.applier.recall_at(log.applier.applied, 99, numbers_in(envelope), envelope)
    assert [answer[:2] for answer in log.applier.take_answers()] == [(99, "ok")]


def test_loading_keys_does_not_cancel_a_large_delete():
    log = Log()
    log.write("a", 50)
    log.run(etcd.DeleteRangeRequest(b"a", b"b"))
    revision = log.store.revision
    key = etcd.KeyValue(key=b"a9", create_revision=1, mod_revision=1, version=1)
    with pytest.raises(etcd.EtcdError, match="a large delete is in progress"):
        etcd_result(log.run(etcd.LoadRequest(after=revision, revision=revision + 1, kvs=[key])))
    etcd_result(log.run(etcd.LoadRequest(after=revision, revision=revision + 1, kvs=[])))
    log.apply(work=BackgroundWork.DELETE)
    assert len(log.store) == 0


def test_a_transaction_is_refused_if_the_store_could_not_finish_its_delete(monkeypatch):
    """Items that are due would return to the queue of the deleted instance."""
    monkeypatch.setattr("storage.kv.etcd.etcd_commands.SWEEPS_MAX", 0)
    log = Log()
    log.write("replicated/c/i/~queue/q/delayed/", 30, ttl_ms=1)
    monkeypatch.setattr(etcd, "VISITS_MAX", 100)
    delete = etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(b"replicated/c/i/", b"replicated/c/i0"))
    with pytest.raises(etcd.EtcdError, match="too many large deletes"):
        etcd_result(log.run(etcd.TxnRequest(success=[delete])))
    assert len(log.store) == 30
