"""A command fetches together the rows that its earlier calls have read one after another."""

from __future__ import annotations

import pytest

from quorate import Counter, Counters, Replicated, Table, command, run_command
from quorate.memory import MemoryClient
from quorate.testing import count_requests


@pytest.fixture
def door():
    """New classes, so that their methods have learned nothing. The keys "k0" to "k9" have a customer each."""

    class Customer(Replicated, name="customer"):
        is_active: bool = True
        limit: int = 100
        history: str = ""
        used: Counter
        windows: Counters[str] = Counters(ttl_s=60)

        @command
        def charge(self, key: str, is_rare: bool) -> bool:
            if not self.is_active or self.used >= self.limit or self.windows[key] >= self.limit:
                return False
            if is_rare:
                self.history += "."
            self.used.add()
            self.windows[key].add()
            return True

        @command
        def fill(self, size: int) -> None:
            self.history = "." * size

        @command
        def stop(self) -> None:
            self.is_active = False

    class Door(Replicated, name="door"):
        customers: Table[str, str]

        @command
        def charge(self, key: str, is_rare: bool = False) -> bool:
            return Customer.on(self, self.customers[key]).charge(key, is_rare)

        @command
        def fill(self, key: str, size: int) -> None:
            Customer.on(self, self.customers[key]).fill(size)

        @command
        def block(self, key: str) -> None:
            Customer.on(self, self.customers[key]).stop()

    door = Door.on(MemoryClient())
    run_command(door, lambda self: self.customers.update({f"k{n}": f"c{n}" for n in range(10)}))
    return door


def fetches_of(door, *arguments):
    """Charge, and return the number of fetches."""
    with count_requests() as count:
        assert door.charge(*arguments)
    return count.fetches


def test_each_instance_takes_one_fetch(door):
    """Every call is for another customer, with another key."""
    assert [fetches_of(door, f"k{number}") for number in range(4)] == [5, 5, 2, 2]


def test_a_row_that_is_seldom_read_is_not_fetched_ahead(door):
    """It may be large."""
    for number in range(3):
        fetches_of(door, f"k{number}")
    assert [fetches_of(door, "k5", is_rare) for is_rare in (True, False, True, False)] == [3, 2, 3, 2]


def test_a_large_row_is_not_fetched_ahead(door):
    """A call that refuses early would get it for nothing, and has no commit from which the method could learn that."""
    for number in range(4):
        door.fill(f"k{number}", 100_000)
    assert [fetches_of(door, f"k{number}", True) for number in range(4)] == [6, 6, 3, 3]


def test_a_row_that_was_fetched_ahead_is_up_to_date(door):
    """Only the keys are remembered."""
    for _ in range(3):
        fetches_of(door, "k1")
    door.block("k1")
    with count_requests():
        assert not door.charge("k1")
