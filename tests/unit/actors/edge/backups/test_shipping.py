"""The rules of shipping that whole servers meet only after damage or a long pause."""

from actors.edge.backups.shipping import SILENCE_S, ConfirmOwnership, FindLogEnd, LogEnd, Shipping
from actors.raft.apply.changes import ChangeBatch
from storage.backup.segments import ChangeSet

BACKLOG_BYTES = 100_000


def write(core, now, value=b"x", **how):
    after = core.revision or 0
    change_set = ChangeSet(now, after, after + 1, {b"key": value})
    core.cut(
        now, ChangeBatch(True, True, "ours", 1, leads=True, at=now, revision=after + 1, change_sets=[change_set], **how)
    )


def leader():
    """It has shipped revision 1 in segment 7."""
    core = Shipping(1.0, BACKLOG_BYTES)
    write(core, 0)
    core.found(0, LogEnd(7, "ours", 1, 1))
    return core


def test_a_copy_in_doubt_ships_nothing_and_a_base_follows_its_repair():
    core = leader()
    write(core, 1, doubt="it differs", differences=1)
    core.hurry()
    assert core.step(1) is None
    assert "in doubt" in core.tail(1, 2).why_not
    write(core, 2, differences=1)
    assert isinstance(core.step(2), ConfirmOwnership)
    core.confirmed()
    segment = core.step(2)
    assert [change_set.kind for change_set in segment.change_sets] == ["break"]
    core.stored(2, segment)
    core.base_uploaded(segment.number)
    assert core.tail(5).unshipped_s == 4
    core.base_uploaded(segment.number + 1)
    assert core.tail(5).unshipped_s == 0


def test_a_put_after_a_long_silence_does_not_count_if_a_successor_is_further():
    core, now = leader(), SILENCE_S + 1
    write(core, now)
    core.stored(now, core.step(now))
    assert core.step(now) == FindLogEnd(7)
    core.found(now, LogEnd(900, "theirs", 1, 50))
    assert not core.has_shipped(2)
    assert isinstance(core.step(now), ConfirmOwnership)


def test_a_failed_put_is_repeated_unchanged():
    core = leader()
    write(core, 1)
    first = core.step(1)
    core.failed(1, "no answer")
    write(core, 2)
    assert core.step(2) == first


def test_a_long_outage_takes_bounded_memory_and_keeps_the_age_of_its_first_write():
    core = leader()
    for now in range(1, 1000):
        write(core, now, bytes(now * 150))
        assert core.backlog.size <= BACKLOG_BYTES
    assert core.tail(1001).unshipped_s == 1000


def test_a_sealed_cluster_asks_for_a_base_and_leaves_the_lease_alone():
    core = leader()
    core.force_gap("the ownership lease was missing")
    write(core, 1, is_sealed=True)
    assert core.step(1) is None
    assert core.tail(1, 2).needs_base


def test_a_log_that_was_ahead_is_not_continued_once_the_store_has_caught_up_by_other_changes():
    core = Shipping(1.0, BACKLOG_BYTES)
    for now in range(3):
        write(core, now)
    core.found(2, LogEnd(7, "ours", 1, 2))
    assert isinstance(core.step(2), ConfirmOwnership)


def test_a_follower_that_has_shipped_ahead_of_its_leader_causes_no_gap():
    core, ahead = leader(), LogEnd(8, "ours", 1, 2)
    core.found(1, ahead)
    assert isinstance(core.step(1), ConfirmOwnership)
    write(core, 1)  # confirming makes the leader catch up
    assert not core.confirmed()
    assert core.step(1) == FindLogEnd(8)
    core.found(1, ahead)
    write(core, 2)
    assert [(change_set.kind, change_set.after) for change_set in core.step(2).change_sets] == [("changes", 2)]
