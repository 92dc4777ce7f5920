"""`check_state_machine` names each kind of mistake, and lets sound classes pass."""

import random
import uuid
from datetime import datetime
from time import time

import pytest

from examples.reservations import Reservations
from quorate import frozen_view
from quorate.machine_check import check_state_machine
from tests.support.guests import Guests

NAMES = [b"ann", b"bob", b"cy", b"dora", b"ed"]
SHARED = Guests()


class Tickets(Guests):
    """Stores a uuid4."""

    def apply(self, command):
        return super().apply(command.ljust(20) + uuid.uuid4().bytes)  # no query shows it


class Dice(Guests):
    """Answers at random."""

    def apply(self, command):
        return random.randbytes(8)


class Years(Guests):
    """Reads a clock too coarsely for two runs to differ."""

    def apply(self, command):
        return b"%d" % (time() // (365 * 86_400))


class Dated(Guests):
    """Does the same through datetime."""

    def apply(self, command):
        return b"%d" % datetime.now().year


class Unsorted(Guests):
    """Answers in the order of a set."""

    def read(self, query):
        return b",".join(set(self.names))


class Sorted(Guests):
    """Is sound, though its snapshot has the order of a set."""

    def read(self, query):
        return b",".join(sorted(self.names))

    def snapshot(self):
        return set(self.names)


class Forgetful(Guests):
    """Leaves names out of its snapshot."""

    def snapshot(self):
        return self.names[:3]


class Indexing(Guests):
    """Takes the chunks for a list."""

    def restore(self, chunks):
        self.names = chunks[:]


class Popping(Guests):
    """Writes in a read."""

    def read(self, query):
        return self.names.pop() if self.names else b""


class Thawed(Guests):
    """Promises a frozen view, and returns the live list."""

    @frozen_view
    def snapshot(self):
        return self.names


class Stricter(Guests):
    """Refuses a name that Guests takes."""

    def apply(self, command):
        return super().apply(command) if len(command) > 2 else b"too short"


class Reformatted(Guests):
    """Has another snapshot format than Guests."""

    def snapshot(self):
        return [b"v2", *self.names]

    def restore(self, chunks):
        self.names = list(chunks)[1:]


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    ("machine", "words"),
    [
        (Tickets, r"snapshot after command 1 \(b'ann'\).*uuid4"),
        (Dice, "result of command 1.*random"),
        (Years, "at another time"),
        (Dated, r"Dated.apply, line \d+, reads the clock"),
        (Unsorted, "another hash seed"),
        (Forgetful, "after command 4.*keep the whole state"),
        (Indexing, "Indexing.restore raised TypeError"),
        (Popping, "read must change nothing"),
        (Thawed, "return a copy"),
        (lambda: SHARED, "same object"),
    ],
)
def test_a_mistake_is_named(machine, words):
    """The line has the command and the likely cause."""
    with pytest.raises(AssertionError, match=words):
        check_state_machine(machine, NAMES, [b""])


@pytest.mark.parametrize(
    ("machine", "words"), [(Stricter, "command 3.*previous class"), (Reformatted, "the other's snapshots")]
)
def test_a_class_that_disagrees_with_the_deployed_one(machine, words):
    """Each is sound by itself."""
    check_state_machine(machine, NAMES, [b""], hash_seeds=0)
    with pytest.raises(AssertionError, match=words):
        check_state_machine(machine, NAMES, [b""], previous=Guests)


@pytest.mark.slow
def test_sound_classes_pass():
    """The order within a snapshot may depend on the hash seed, and the log's clock may be used."""
    check_state_machine(Sorted, NAMES, [b""], previous=Sorted, hash_seeds=2)
    check_state_machine(Reservations, [b"1500 A7"] * 4, [b""], hash_seeds=0)


def test_a_local_class_is_not_passed_unchecked():
    """No other process can import it."""

    class Local(Guests):
        pass

    with pytest.raises(TypeError, match="hash_seeds=0"):
        check_state_machine(Local, NAMES)
