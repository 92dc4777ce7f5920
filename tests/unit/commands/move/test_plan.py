"""The verification of a move finds each kind of difference, and a replay keeps the order of creation."""

import pytest
from msgspec.structs import replace

from commands.move.plan import EtcdKey, differences, replay
from tests.support.command import typed

HOLDER, WAITER = EtcdKey(b"z", 2, 9, 3, b"v", 5), EtcdKey(b"a", 4, 4, 1)


@pytest.mark.parametrize(
    ("copy", "found"),
    [
        ([replace(HOLDER, create_revision=3, mod_revision=20, version=2), WAITER], []),
        ([HOLDER], ["'a' is missing"]),
        ([HOLDER, WAITER, EtcdKey(b"b")], ["'b' is not in the source"]),
        ([replace(HOLDER, value=b""), WAITER], ["'z' has a different value or lease"]),
        ([replace(HOLDER, lease=0), WAITER], ["'z' has a different value or lease"]),
        ([replace(HOLDER, mod_revision=8), WAITER], ["'z' has a lower revision"]),
        ([replace(HOLDER, create_revision=4), WAITER], ["'a' is out of order"]),
    ],
)
def test_differences(copy, found):
    """Higher revisions in the same order are none."""
    assert list(differences({b"z": HOLDER, b"a": WAITER}, {one.key: one for one in copy})) == found


def test_a_key_that_was_made_anew_is_deleted_first():
    """Else it would keep its old place in a lock's queue."""
    steps = replay({b"a": EtcdKey(b"a", 1, 1, 1)}, [WAITER, HOLDER, EtcdKey(b"never copied")], 10)

    assert list(steps) == [(2, [EtcdKey(b"z", version=1)]), (3, [EtcdKey(b"a")]), (4, [WAITER]), (9, [HOLDER])]


@pytest.mark.parametrize("url", ["", "host", "host:port", "ftp://host:1", "host:1/v3", "root:sesame@host:1", "[:1"])
def test_a_wrong_url_is_wrong_usage(url):
    """A password in it is not repeated."""
    done = typed("move", url, url)

    assert done.code == 2
    assert "sesame" not in done.err
