"""A key from a URL that no row can have finds nothing or raises TooLarge, so a web request does not end with 500."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from quorate import ClientError, TooLarge, run_command, run_query
from tests.unit.quorate.replicated.sites import Plan, Site, User, put, site_of

HUGE = 10**22


def check_raises(kind, function, *args, **kwargs):
    with pytest.raises(kind) as caught:
        function(*args, **kwargs)
    assert isinstance(caught.value, ValueError)
    assert isinstance(caught.value, ClientError) == (kind is TooLarge)


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        (int, 1, HUGE),
        (int, 1, -HUGE),
        (str, "a", "\ud800"),
        (tuple[str, int], ("a", 1), ("a", HUGE)),
        (datetime, datetime(2030, 1, 1, tzinfo=UTC), datetime(1, 1, 1, tzinfo=timezone(timedelta(hours=1)))),
    ],
)
def test_lookups_find_nothing_and_writes_are_refused(kind, good, bad):
    def check(site):
        users = site.users
        users[good] = user = User("a")
        assert (bad in users, (bad, user) in users.items()) == (False, False)
        assert (users.get(bad, 7), users.pop(bad, 7), users.get_many([bad, good])) == (7, 7, {good: user})
        for lookup in users.__getitem__, users.__delitem__, users.pop:
            check_raises(KeyError, lookup, bad)
        for write in users.__setitem__, users.set, users.setdefault:
            check_raises(ValueError, write, bad, user)
        for bound in "start", "stop", "after":
            check_raises(TooLarge, users.range, **{bound: bad})
        check_raises(TooLarge, users.count, start=bad)
        check_raises(TooLarge, users.by("email").find, "a", after=bad)

    run_command(site_of(User, kind, index=["email"]).in_memory(), check)


def test_a_prefix_finds_nothing_but_a_time_without_a_zone_is_still_a_mistake():
    site = site_of(int, tuple[int, datetime]).in_memory()
    run_command(site, put, (1, datetime.now(UTC)), 1)
    assert site.ask(lambda site: ([*site.users.range(prefix=(HUGE,))], site.users.count(prefix=(HUGE,)))) == ([], 0)
    with pytest.raises(ValueError, match="needs a time zone"):
        run_query(site, lambda site: site.users.get((1, datetime.min)))


def test_values_that_an_index_cannot_hold_are_too_large():
    def check(site):
        ages, emails = site.users.by("age"), site.users.by("email")
        assert not ages.find(HUGE)
        for lookup in ages.find, ages.count, ages.range:
            check_raises(TooLarge, lookup, HUGE**2)
        check_raises(TooLarge, ages.range, after=(HUGE**2, 1))
        check_raises(TooLarge, site.users.by("plan", "age").find, (Plan.PRO, HUGE**2))
        check_raises(TooLarge, emails.find, "\ud800")
        check_raises(TooLarge, emails.range, prefix="a" * 300)

    run_query(Site.in_memory(), check)
