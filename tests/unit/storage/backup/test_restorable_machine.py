"""A backup replaces a program's own state at one entry, or not at all."""

import pytest

from actors.raft.apply.own_machine import OwnMachines
from storage.backup.staging import IDLE_MS, AbortUpload, BeginUpload, CommitUpload, UploadPart
from storage.envelope import MALFORMED, RAW, RESTORE
from tests.support.guests import Guests
from transport.protocol import encode_payload


def made(factory=Guests, level=3):
    """A machine with one guest."""
    machine = OwnMachines(factory)()
    machine.at_cluster_level(level)
    machine.apply(RAW + b"old")
    return machine


def steps(*names, upload=1, replace=True):
    """A whole restore, with one part for each name."""
    parts = [UploadPart(upload, number, encode_payload([name])) for number, name in enumerate(names)]
    return [BeginUpload(upload, "Guests", len(parts), 0), *parts, CommitUpload(upload, replace)]


def send(machine, *some):
    """The answer to the last step."""
    return [machine.apply(RESTORE + encode_payload(step)) for step in some][-1].removeprefix(RESTORE)


def test_each_step_may_be_repeated_after_a_snapshot():
    """A late copy of the whole restore does not undo a later write either."""
    machine, names = made(), [b"ann", b"", bytes(256 << 10)]
    for step in steps(*names):
        assert machine.inner.names == [b"old"]
        assert not send(machine, step)
        chunks, machine = machine.snapshot(), made()
        machine.restore(chunks)
        assert not send(machine, step)
    machine.apply(RAW + b"later")
    assert not send(machine, *steps(*names))
    assert machine.inner.names == [*names, b"later"]


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize(
    ("some", "words"),
    [
        (steps(b"ann", b"unwelcome"), b"Guests.restore rejects the backup with ValueError"),
        ([BeginUpload(1, "Shop", 0, 0)], b"another app"),
        ([*steps(b"a", b"b")[:2], CommitUpload(1, True)], b"only 1 of 2"),
        (steps(b"a", b"b")[::2], b"out of order"),
        ([*steps(b"a")[:2], AbortUpload(1), CommitUpload(1, True)], b"given up"),
        ([*steps(b"a")[:2], BeginUpload(2, "Guests", 1, 0), CommitUpload(1, True)], b"another restore"),
        (["nonsense"], b"does not decode"),
    ],
)
def test_a_refused_restore_changes_nothing_and_blocks_no_other(some, words, is_reused):
    """Also if the factory has only one object."""
    guests = Guests()
    machine = made((lambda: guests) if is_reused else Guests)
    assert words in send(machine, *some)
    assert machine.inner.names == [b"old"]
    assert not machine.is_empty()
    assert not send(machine, *steps(upload=3))
    assert machine.is_empty()


def test_a_write_meanwhile_is_not_dropped_unasked():
    """Without --replace, the acknowledged write wins."""
    machine, (*upload, commit) = made(), steps(b"ann", replace=False)
    send(machine, *upload)
    machine.apply(RAW + b"new")
    assert b"a client wrote" in send(machine, commit)
    assert machine.inner.names == [b"old", b"new"]


def test_an_abandoned_upload_is_dropped():
    """The leader wakes for it, even in a quiet cluster."""
    machine = made()
    send(machine, *steps(bytes(100_000))[:-1])
    assert machine.next_end_ms == IDLE_MS
    machine.advance(IDLE_MS)
    assert machine.next_end_ms is None
    assert sum(map(len, machine.snapshot())) < 1_000


def test_a_lack_of_memory_is_no_rejection(monkeypatch):
    """Other servers restore the backup, so this one must not go on without it."""
    monkeypatch.setattr(Guests, "restore", lambda *_: bytes(1 << 60))
    with pytest.raises(MemoryError):
        send(made(), *steps(b"ann"))


def test_level_2_knows_no_restore():
    """It answers and snapshots as 0.2.0 does."""
    machine = made(level=2)
    before = list(machine.snapshot())
    assert send(machine, *steps(b"ann")).startswith(MALFORMED)
    assert list(machine.snapshot()) == before
    assert before[0].startswith(b"QSM2")
