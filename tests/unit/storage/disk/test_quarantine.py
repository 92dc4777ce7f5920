"""The mark of a store that differs, and evidence that does not fill the disk."""

import os
from pathlib import Path

from storage.disk.quarantine import begin_quarantine, end_quarantine, evidence_in, keep_evidence, read_quarantine


def test_a_mark_that_a_crash_emptied_holds_until_it_is_removed(tmp_path):
    """The file counts even without a reason in it."""
    (tmp_path / "quarantine").touch()
    assert "differs" in read_quarantine(tmp_path)
    end_quarantine(tmp_path)
    assert read_quarantine(tmp_path) == ""


def test_the_first_and_the_latest_evidence_is_kept(tmp_path: Path) -> None:
    """A restart within one quarantine makes no second copy."""
    for number in range(5):
        begin_quarantine(tmp_path, str(number))
        os.utime(tmp_path / "quarantine", (number, number))
        keep_evidence(tmp_path)
        keep_evidence(tmp_path)
    assert [*map(read_quarantine, evidence_in(tmp_path))] == ["0", "3", "4"]
