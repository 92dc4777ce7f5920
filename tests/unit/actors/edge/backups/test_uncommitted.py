"""A survivor adds its uncommitted writes to the target's log only where they continue the same history."""

import pytest
from msgspec.structs import replace

from actors.edge.backups.shipping import LogEnd
from actors.edge.backups.uncommitted import NoSegment, is_restored, next_segment
from actors.raft.apply.changes import LastWrite, Preview
from storage.backup.segments import ChangeSet, Uncommitted

PREVIEW = Preview("old", 3, 50, LastWrite(3, 14), [ChangeSet(0.0, 10, 12), ChangeSet(0.0, 12, 14)])
END = LogEnd(7, "old", 3, 10)


@pytest.mark.parametrize("end", [END, END._replace(revision=11), END._replace(term=4)])
def test_each_frame_is_shipped_once_and_names_the_last_committed_revision(end):
    first = next_segment(end, PREVIEW)
    second = next_segment(LogEnd.of(first), PREVIEW)

    assert (first.number, second.number) == (8, 9)
    assert LogEnd.of(second).uncommitted == Uncommitted(end.revision, 14, 3)
    assert next_segment(LogEnd.of(second), PREVIEW) is NoSegment.NOTHING_LEFT


@pytest.mark.parametrize(
    ("fields", "outcome"),
    [
        ({"revision": 14}, NoSegment.NOTHING_LEFT),
        ({"term": 4, "entry": 49, "revision": 11}, NoSegment.NOTHING_LEFT),
        ({"revision": 11, "uncommitted": Uncommitted(10, 11, 4)}, NoSegment.NOTHING_LEFT),
        ({"revision": 20, "uncommitted": Uncommitted(10, 20, 2)}, NoSegment.DOES_NOT_FIT),
        ({"term": 4, "revision": 11}, NoSegment.DOES_NOT_FIT),
        ({"revision": 9}, NoSegment.DOES_NOT_FIT),
        ({"cluster_id": "new"}, NoSegment.DOES_NOT_FIT),
    ],
)
def test_two_histories_are_never_mixed(fields, outcome):
    assert next_segment(END._replace(**fields), PREVIEW) == outcome


def test_an_uncommitted_restore_needs_a_person():
    assert (
        next_segment(END, replace(PREVIEW, change_sets=[ChangeSet(0.0, 10, 14, kind="break")]))
        == NoSegment.DOES_NOT_FIT
    )


@pytest.mark.parametrize(
    ("term", "revision", "is_kept"), [(2, 10, True), (3, 14, True), (3, 15, False), (4, 11, False)]
)
def test_an_uncommitted_revision_stands_only_for_the_writes_of_its_term(term, revision, is_kept):
    assert is_restored(LastWrite(term, revision), 10, Uncommitted(10, 14, 3)) == is_kept
