"""The deadline in a key's stored value: one integer of milliseconds, 0 for none. It is a stored format with three
kinds.

    kind        which keys                stored as
    wall time   all but those below       the time since 1970
    log time    claims, from level 5 on   LOG_TIME_BASE plus the log's time
    time left   such claims in a backup   1 to TIME_LEFT_MAX_MS

A claim ends by the log's time, so it outlasts an outage, as a lease does. Reads hide a key once the wall time has
passed its deadline. But a claim's deadline is above every wall time, so a claim holds until an entry of the log removes
it.

The log's time means nothing to another cluster, so a backup has the time left. Below level 5 that reads as a day of
1970, and the item returns to its queue at once.
"""

from typing import Final

from storage.kv.messages.layout import WAITING_KEY

EXPIRY_MAX_MS: Final = 100 * 366 * 86_400_000
"""The longest time until a deadline."""
LOG_TIME_BASE: Final = 1 << 61
TIME_LEFT_MAX_MS: Final = 366 * 86_400_000


def as_time_left(deadline: int, log_ms: int) -> int:
    """Convert a deadline in log time for a backup that is made at `log_ms`."""
    return min(max(1, deadline - LOG_TIME_BASE - log_ms), TIME_LEFT_MAX_MS)


def is_waiting_item(key: bytes) -> bool:
    """Whether a key is a delayed or claimed item. At its deadline it moves to its queue; other keys are deleted."""
    return WAITING_KEY.match(key) is not None


def is_claim(key: bytes) -> bool:
    """Whether a key is that of a claimed item."""
    found = WAITING_KEY.match(key)
    return found is not None and found[3] == b"claimed"
