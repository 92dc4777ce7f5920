"""What a founder keeps of its watch across restarts."""

import pytest

from actors.edge.backups.expiry import ExpiryWatch
from actors.edge.backups.lease import Claimant, OwnershipLease
from actors.edge.backups.lease_io import FILE_NAME, load_seen, save_seen

ME, LEASE_NAME = Claimant("", 0, (), (), "App", is_empty=True), OwnershipLease("a", 1, (), (), "App")


def watch(expiry, seconds, version="1"):
    return [expiry.see(ME, LEASE_NAME, version, now, now) for now in range(seconds + 1)][-1]


@pytest.mark.parametrize("between", ["nothing", "an outage", "a renewal", "damage", "another target"])
def test_the_watches_of_two_processes_add_up_if_nothing_comes_between(tmp_path, between):
    first = ExpiryWatch(30, load_seen(tmp_path, "there"))
    assert not watch(first, 20)
    if between == "an outage":
        first.failed()
    save_seen(tmp_path, first.kept)
    if between == "damage":
        (tmp_path / FILE_NAME).write_bytes(b"\xff{")
    second = ExpiryWatch(30, load_seen(tmp_path, "elsewhere" if between == "another target" else "there"))
    assert watch(second, 10, "2" if between == "a renewal" else "1") == (between == "nothing")
