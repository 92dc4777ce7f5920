"""An autoscaler leaves hundreds of failed members behind.  They must not crowd out the few that live."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from actors.gossip.join import RECENT_MAX
from actors.gossip.members import MemberTable
from actors.gossip.messages import Join
from tests.unit.actors.gossip.core_harness import DEAD, Lone, record, sent
from transport.limits import LinkLimits


def after_replacements(count: int) -> Lone:
    """A newcomer that is told of so many failed members.  `gone0` was the last to fail."""
    lone = Lone("a", "b")
    lone.hear(*(record(f"gone{n}", liveness=DEAD, accusers=("a", "b"), age_s=60 + n) for n in reversed(range(count))))
    return lone


def asked(lone: Lone, seconds: float) -> Counter[str]:
    """How often each member is looked for in this time."""
    return Counter(address.removesuffix(":1") for address, _ in sent(lone.wait(seconds), Join))


def test_looking_for_them_leaves_links_for_the_living() -> None:
    """Each address that is tried takes a link until that is idle."""
    limits = LinkLimits()
    attempts = asked(after_replacements(300), limits.idle_s)
    assert len(attempts) < limits.links_max / 2
    assert all(attempts[f"gone{n}"] > 5 for n in range(RECENT_MAX))


def test_a_member_that_fails_now_is_looked_for_at_once() -> None:
    """Also at an address that it took over from one that failed long ago."""
    lone = after_replacements(300)
    lone.wait(30)
    lone.hear(record("heir", address="gone299:1"))
    lone.hear(record("heir", address="gone299:1", liveness=DEAD, accusers=("a", "b")))
    lone.hear(record("a", liveness=DEAD, accusers=("b", "c")))
    assert {"a", "gone299"} <= asked(lone, 0.1).keys()


@pytest.mark.slow
def test_none_is_given_up() -> None:
    """One of them may only be cut off."""
    assert len(asked(after_replacements(30), 1200)) == 30


def test_the_living_are_found_among_them() -> None:
    """Otherwise a leave is told to nobody, and a probe has no relay."""
    roster = MemberTable(record("me"), random.Random(1))
    for member in (record("a"), record("b"), *(record(f"gone{n}", liveness=DEAD) for n in range(300))):
        roster.put(member, 0.0)
    assert all(len(roster.choose(3, lambda one: one.is_live)) == 2 for _ in range(20))
