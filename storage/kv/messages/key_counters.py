"""The counters and blocks from which `Table.add` takes new keys, as far as a restore has to know them.

The format is described in quorate/replicated/tables/new_keys.py. A restore must give no key out twice, so it never
lowers a counter. It also leaves the backup's blocks out, because their processes have since used more keys of them.
"""


def counter_value(stored: bytes) -> int | None:
    """The number in a table's counter; None if it holds anything else."""
    digits = stored.strip()
    return int(digits) if digits.isdigit() and len(digits) <= 20 else None


def is_ahead(counter: bytes, other: bytes | None) -> bool:
    """Whether a counter is higher than another. A missing or damaged counter counts as 0."""
    return (counter_value(counter) or 0) > (counter_value(other or b"") or 0)
