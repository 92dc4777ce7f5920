"""`export --deleted-since` on logs as clusters write them."""

import json
import random

import pytest

from storage.backup.chain import moment_text
from storage.kv.state.keyspace import PendingDelete
from storage.kv.state.stored_values import first_head, next_stored, with_deadline
from tests.support.command import typed
from tests.support.shipped import START, Shipped

SHOP = "replicated/shop/default/"


@pytest.fixture
def log(tmp_path):
    log = Shipped(tmp_path, rows={"a": "1", "b": "1", "c": "1"})
    log.base()
    return log


def write(log, **values):
    """Unlike `log.write`, it keeps the revision at which a key was created."""
    before = dict.fromkeys(log.rows, first_head(1))
    records = {key: one and next_stored(before.get(key), log.revision + 1, one.encode()) for key, one in values.items()}
    log.frame({key.encode(): record for key, record in records.items()})
    log.rows = {key: value for key, value in (log.rows | values).items() if value}


def attempt(log, since=START, *more):
    return typed("export", "-", "--from", str(log.folder), "--deleted-since", moment_text(since), *more)


def deleted(*arguments):
    done = attempt(*arguments)
    assert done.code == 0, done
    return {row["key"]: str(row["value"]) for row in map(json.loads, done.out.splitlines())}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(4))
def test_each_span_of_a_log_with_restores_and_successors_has_its_deleted_rows(tmp_path, seed):
    rng, log, deletions = random.Random(seed), Shipped(tmp_path), []
    log.take_over("first")
    for step in range(30):
        before, luck = log.rows, rng.random()
        if luck < 0.1:
            log.rows = dict.fromkeys(rng.sample("abcdefgh", 4), str(step))
            log.frame({}, rng.choice([-1, 50]), kind="break")
        elif luck < 0.2:
            log.take_over(f"heir{step}")
        else:
            write(log, **{key: rng.choice([None, str(step)]) for key in rng.sample("abcdefgh", 3)})
        if not 0.1 <= luck < 0.85:
            log.base()
        deletions += [(log.now, key, value) for key, value in before.items() if key not in log.rows]
    log.merge(1, 12)
    log.merge(13, 25)
    for span in [(-5, 40), *(sorted(rng.sample(range(32), 2)) for _ in range(6))]:
        since, until = (START + one + 0.5 for one in span)
        wanted = {key: value for at, key, value in deletions if since < at <= until}
        assert deleted(log, since, "--at", moment_text(until)) == wanted


def test_expired_rows_locks_jobs_and_dropped_indexes_stay_out(log):
    record, job = first_head(2) + b"1", "0" * 24
    others = [f"mail/{job}", f"~queue/mail/claimed/t/{job}", "~turns", "~index/users/team"]
    changes = {(SHOP + key).encode(): record for key in others} | {b"lock": next_stored(None, 2, b"1", 7)}
    changes |= {key: with_deadline(record, int(START + s) * 1000) for key, s in [(b"over", 2), (b"early", 99)]}
    log.frame(changes)
    log.frame(dict.fromkeys(changes))
    assert json.loads(attempt(log).out) == {"key": "early", "value": 1, "expires": moment_text(START + 99)}


def test_a_large_delete_counts_whole_at_its_start(log):
    rows = {f"{SHOP}users/{n}": "1" for n in range(3)}
    first, second, third = map(str.encode, rows)
    write(log, **rows)
    log.frame({first: None}, sweeps=[PendingDelete(second, b"s", log.revision)])
    assert deleted(log) == rows
    log.frame({second: None, third: first_head(log.revision + 1) + b"2"})
    assert (deleted(log), deleted(log, START + 2)) == (rows, {})
    assert "no value" not in attempt(log).err + attempt(log, START + 2).err


def test_within_one_shipment_a_replaced_row_is_found_and_a_brief_one_is_named(log):
    log.frame({b"a": first_head(3) + b"2", f"{SHOP}users/brief".encode(): None}, 2)
    assert deleted(log) == {"a": "1"}
    assert f"1 row that existed only between two shipments of changes, such as {SHOP}users/brief" in attempt(log).err


def test_a_break_is_named_and_crossed_once_its_base_is_there(log):
    write(log, a=None)
    del log.rows["b"]
    log.frame({}, kind="break")
    assert (deleted(log), "there is no later backup" in attempt(log).err) == ({"a": "1"}, True)
    log.base()
    assert deleted(log) == {"a": "1", "b": "1"}
    assert f"{moment_text(START + 1)} are unknown until {moment_text(START + 2)}" in attempt(log).err


def test_a_damaged_segment_stops_the_export_unless_a_base_follows(log):
    for key in "abc":
        write(log, **{key: None})
    log.path(2).write_bytes(b"damage")
    assert deleted(log, START, *attempt(log).error.split()[-2:]) == {"a": "1"}
    log.base()
    assert ([*deleted(log)], "2 is damaged" in attempt(log).err) == (["a", "b", "c"], True)


def test_the_late_base_of_a_replaced_owner_does_not_hide_its_successor(log):
    write(log, d="1")
    old = Shipped(log.folder, number=1, revision=9, now=log.now, rows=log.rows | {"unshipped": "1"})
    log.take_over("heir")
    write(log, a=None)
    old.base()
    assert (deleted(log), deleted(log, START + 1)) == ({"a": "1"}, {"a": "1", "unshipped": "1"})


def test_bases_without_a_log_are_compared(tmp_path):
    for at, rows in enumerate([{"a": "1", "c": "1"}, {"b": "2", "c": "2"}, {"c": "3"}]):
        (log := Shipped(tmp_path, revision=at + 1, now=START + at, rows=rows)).base(log_from=0, has_heads=False)
    assert (deleted(log), attempt(log).err.count("not shipped")) == ({"a": "1", "b": "2"}, 1)


def test_a_span_that_cannot_be_read_is_refused(log):
    assert f"try --deleted-since {moment_text(START + 1)}" in attempt(log, START - 5).error
    assert "an earlier time than --at" in attempt(log, START, "--at", moment_text(START - 1)).err
    assert "needs --from" in typed("export", "-", "--deleted-since=now", "--from", str(log.base())).err
