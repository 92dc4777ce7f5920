"""The log's clock in a program's own state machine."""

import pytest

from examples.reservations import Reservations
from storage.sessions import SessionMachine


def test_a_restored_machine_has_the_time_of_its_snapshot():
    """A command in the same millisecond gets no `advance`, and must do what it does on the other servers."""
    machine, restored = SessionMachine(Reservations()), Reservations()
    machine.advance(5000)

    SessionMachine(restored).restore(machine.snapshot())
    restored.apply(b"100 A7")

    assert restored.next_end_ms == 5100


@pytest.mark.parametrize("ends_ms", [None, {b"A7": "soon"}])
def test_an_error_in_the_clock_s_methods_stops_no_server(ends_ms):
    """Neither an exception, nor a deadline that is no number."""
    broken = Reservations()
    machine = SessionMachine(broken)
    broken.ends_ms = ends_ms

    machine.advance(7)

    assert (machine.time_ms, machine.next_end_ms) == (7, None)
