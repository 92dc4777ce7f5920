"""All disks may be lost between two frames, so each must end at a state that the store has had."""

from random import Random

import pytest

from actors.raft.apply.changes import ChangeBatchRequest, ChangeCapture
from storage.kv.messages.keys import ALL_KEYS
from storage.kv.state.history import CHANGES_PER_CUT, Retention
from storage.kv.state.keyspace import PendingDelete
from storage.kv.store import KeyValueStore

ASKED = ChangeBatchRequest(0, 2_000, 1 << 20)


@pytest.mark.parametrize("history_bytes", [20_000, 1 << 30])
def test_each_frame_of_a_burst_is_small_and_leads_to_the_state_of_its_revision(monkeypatch, history_bytes):
    monkeypatch.setattr("storage.kv.state.history.RECENT_BYTES", 8_000)
    monkeypatch.setattr("storage.kv.state.history.CHANGES_MAX", 1_024)
    keys, tap, random, states = KeyValueStore().keyspace, ChangeCapture(float, list), Random(1), {}
    keys.history.retention = Retention(size=history_bytes)
    tap.cut(keys, ASKED)
    for revision in range(1, 300):
        for key in random.sample([b"%d" % number for number in range(50)], 3):
            if keys.stored(key) and random.random() < 0.3:
                keys.remove(revision, key)
            else:
                keys.put(revision, key, random.randbytes(200), 0)
        states[revision] = dict(keys.stored_values.pairs(*ALL_KEYS))
    state, reached = {}, 0
    for frame in tap.cut(keys, ASKED):
        state = {key: record for key, record in (state | frame.changes).items() if record}
        assert (frame.after, state) == (reached, states[frame.revision])
        assert len(frame.changes) < 20
        reached = frame.revision
    assert reached == keys.revision


@pytest.mark.parametrize(("until", "end"), [(0, 9), (3, 3), (6, 6), (9, 9)])
def test_a_recalled_frame_ends_where_the_frames_with_known_times_begin(until, end):
    keys = KeyValueStore().keyspace
    for revision in range(1, 10):
        keys.put(revision, b"%d" % revision, b"", 0)
    (frame,) = ChangeCapture(float, list).cut(
        keys, ChangeBatchRequest(2, 1 << 20, 1 << 20, is_recall=True, until=until)
    )
    assert (frame.after, frame.revision) == (2, end)
    assert list(frame.changes) == [b"%d" % revision for revision in range(3, end + 1)]


def test_no_frame_ends_within_a_large_delete_that_it_does_not_name():
    keys = KeyValueStore().keyspace
    for revision in range(1, 8):
        keys.put(revision, b"%d" % revision, bytes(2_000), 0)
        if revision == 6:
            keys.note_step(PendingDelete(b"a", b"b", 3))
    assert [frame.revision for frame in ChangeCapture(float, list).cut(keys, ASKED)] == [1, 2, 6, 7]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("deletes", [False, True])
def test_a_burst_asks_for_cuts_so_that_none_is_large(deletes):
    """A cut takes one turn of the event loop, and a server makes over 100,000 changes between two regular cuts."""
    keys, asked_for, count = KeyValueStore().keyspace, [], 5 * CHANGES_PER_CUT
    names = [b"%06d" % number for number in range(count)]
    keys.put_all([1] * count, names, [b""] * count)
    tap, sizes = ChangeCapture(float, lambda: asked_for.append(True)), []
    after = tap.cut(keys, ChangeBatchRequest(None, 1 << 20, 64 << 20))[-1].revision
    for revision, key in enumerate(names, after + 1):
        if deletes:
            keys.remove(revision, key)
        else:
            keys.put(revision, key, b"new")
        if asked_for or key is names[-1]:
            asked_for.clear()
            frames = tap.cut(keys, ChangeBatchRequest(after, 1 << 20, 64 << 20))
            after = frames[-1].revision
            sizes.append(sum(len(frame.changes) for frame in frames))
    assert sum(sizes) == count
    assert max(sizes) < 2 * CHANGES_PER_CUT
    assert len(sizes) < 8
