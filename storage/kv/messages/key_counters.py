"""The counters and key ranges from which `Table.add` takes new keys, as far as a restore has to know them.

quorate/replicated/tables/new_keys.py hands the keys out. A restore must give no key out twice, so it never lowers a
counter. It also leaves the backup's key ranges out, because their processes have since used more keys of them.

If writes are lost, nobody knows how far a counter had got. But other systems may know the keys of the lost rows, so the
counter jumps ahead to avoid them. For example, a counter of 5,000 jumps to 1,005,500.
"""

from typing import Final

GAP_MIN: Final = 1_000_000
"""A counter jumps by so many keys, and by a tenth of its value. The keys stay short enough to show to a customer."""

_JUMPS_BELOW: Final = 2**52
"""A counter from this value on has too few keys left to jump."""


def counter_value(stored: bytes) -> int | None:
    """The number in a table's counter; None if it holds anything else."""
    digits = stored.strip()
    return int(digits) if digits.isdigit() and len(digits) <= 20 else None


def is_ahead(counter: bytes, other: bytes | None) -> bool:
    """Whether a counter is higher than another. A missing or damaged counter counts as 0."""
    return (counter_value(counter) or 0) > (counter_value(other or b"") or 0)


def after_gap(counter: bytes) -> bytes:
    """A counter that is above the keys of lost writes. A damaged one, or one that has few keys left, stays as it is."""
    value = counter_value(counter)
    return counter if value is None or value >= _JUMPS_BELOW else b"%d" % (value + value // 10 + GAP_MIN)
