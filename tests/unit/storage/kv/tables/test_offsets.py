"""A page at an offset is a slice of its range, at every revision, among packed rows and beside overdue rows."""

from random import Random

import pytest

from storage.kv.messages.commit_protocol import BEING_DELETED, Fetch, OffsetFetch, OffsetPage, TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.protocol import Put, decode_result, encode
from storage.kv.state import keyspace
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.support.tiny_pages import use_tiny_pages

TABLE, INDEX = "replicated/site/a/rows/", IndexDefinition([IndexPart("n")])
ENTRIES = INDEX.key(TABLE) + "/"


@pytest.fixture
def store(monkeypatch):
    use_tiny_pages(monkeypatch, hot_bytes=3_000)
    monkeypatch.setattr(keyspace, "EXPIRED_KEYS_MAX", 2)
    made = KeyValueStore()
    made.at_cluster_level(LEVEL)
    made.apply(encode(Put(INDEX.key(TABLE), INDEX.value)))
    return made


def ask(store, query):
    return decode_result(store.read(encode(query)))


@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize("steps", [20, pytest.param(60, marks=pytest.mark.slow)])
def test_a_page_is_a_slice(store, expires, steps):
    rng, had_overdue = Random(1), False
    store.advance_wall(1)
    for step in range(2, steps):
        keys = [f"{TABLE}{number:03}" for number in rng.sample(range(150), rng.choice([2, 40]))]
        writes = {key: b'{"n":%d}' % rng.randrange(9) if rng.random() < 0.7 else None for key in keys}
        expiries = {key: rng.choice([0, 1, 3]) for key in keys if expires}
        store.apply(encode(TimedCommit(store.revision, writes=dict(writes), expiries=expiries)))
        store.advance_wall(step)
        had_overdue |= store.has_overdue
        for _ in range(20):
            start, end = rng.choice([0, rng.randrange(150)]), rng.choice([999, rng.randrange(150)])
            stem, reverse = rng.choice([TABLE, f"{ENTRIES}i01"]), rng.random() < 0.5
            span = f"{stem}{start:03}", f"{stem}{end:03}"
            revision, reader = max(1, store.revision - rng.choice([0, 1, 9])), rng.choice([0, 0, 1])
            whole, _ = ask(store, Fetch([], [(*span, reverse, 999)], [], revision)).pages[0]
            offset = rng.randrange(len(whole) + 3)
            answer = ask(store, OffsetFetch([], [OffsetPage(*span, reverse, 3, offset)], [], revision, reader))
            assert answer.pages == [(whole[offset : offset + 3], len(whole) > offset + 3)]
    assert store.keyspace.stored_values.has_pages()
    assert had_overdue == expires


@pytest.mark.parametrize("prefix", [TABLE, ENTRIES, "replicated/site/"])
def test_rows_that_are_being_deleted_are_not_counted(store, prefix):
    store.keyspace.sweeps.append(keyspace.PendingDelete(TABLE.encode(), TABLE.encode() + b"5", store.revision))
    answer = ask(store, OffsetFetch([], [OffsetPage(prefix, prefix[:-1] + "0", False, 1, 7)], []))
    assert (answer.code, answer.revision) == ("compacted", BEING_DELETED)


@pytest.mark.parametrize("offset", [-1, 2**64 - 1])
def test_an_impossible_offset_is_refused(store, offset):
    assert ask(store, OffsetFetch([], [OffsetPage("a", "b", False, 1, offset)], [])).code == "bad_request"
