"""Run with pytest before each release, and commit desk.shape.json."""

from pathlib import Path

from quorate.testing import check_shape

from .desk import Desk


def test_stored_bookings_stay_readable() -> None:
    """No change of the class hides them, or breaks a rollback."""
    check_shape(Desk, Path(__file__).with_name("desk.shape.json"))
