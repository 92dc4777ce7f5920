"""Jobs, lookups and changes a second of this checkout, beside those of the release before.

    [USERS=4000] python -m bench.work_before [--rounds 21] [--seconds 0.4] [--before COMMIT] [--least 0.95] [WORD ...]

The method and the exit code are those of before.py. Lookups and changes are lone calls on random rows of a table
with an index. USERS is its size.
"""

from __future__ import annotations

from typing import Final

from bench.before import main
from bench.side_by_side import CheckoutSide

LOADS: Final = {
    "jobs of a function": "function 1",
    "jobs of a function, 6 at a time": "function 6",
    "jobs of a coroutine, 6 at a time": "coroutine 6",
    "jobs of a command, 6 at a time": "command 6",
    "lookups by index": "index 1",
    "lookups by key": "key 1",
    "changes by key": "change 1",
}


class _WorkSide(CheckoutSide):
    program = "work_client.py"


if __name__ == "__main__":
    main(__doc__, _WorkSide, LOADS, rounds=21, seconds=0.4)
